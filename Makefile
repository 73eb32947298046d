# A python3.11 may be a shim that has no interpreter behind it, so the choice is made by running it.
PYTHON ?= $(shell for p in python3.11 python3; do $$p -c '' 2>/dev/null && echo $$p && break; done)
PYTHON313 ?= $(shell for p in python3.13 $${PYENV_ROOT:-$$HOME/.pyenv}/versions/3.13*/bin/python3.13; do \
  $$p -c '' 2>/dev/null && echo $$p && break; done)
# JAX 0.10 is the last line for Python 3.11.
PINS := constraints/py$(if $(filter 3.11,$(shell $(PYTHON) -c \
  'import sys; print("%d.%d" % sys.version_info[:2])')),311,313).txt

BIN := .venv/bin
# tests/selection.py defines the tiers. SHARD=2/6 runs the second sixth of the files. JOBS=1 uses one core.
JOBS := 2
PYTEST := -m pytest -n $(JOBS) --max-worker-restart=0 --dist=loadfile --doctest-modules --durations=30 \
  $(if $(SHARD),--shard=$(SHARD))
# The cases that `test-slow` and `test-gpu` run, and those that `core-newest` runs
SLOW_CASES := not quick
NEWEST_CASES := not slow or newest
ALL := tests jax_dsgd experiments configs
# What depends on JAX's own interfaces. The core runs on the JAX that the library alone gets, apart from
# the cases with the marker `flax`. Those and the other files run on the newest JAX that Flax allows.
WITH_FLAX := tests/runtime/global_batch_test.py tests/runtime/wrapped_step_test.py tests/runtime/audit_test.py tests/runtime/after_update_test.py
CORE := $(WITH_FLAX) tests/runtime/meaning_test.py tests/runtime/objective_test.py tests/runtime/coupled_test.py tests/runtime/kernels_test.py \
  tests/runtime/hooks_test.py tests/runtime/workers_test.py tests/collectives tests/checkpoint tests/system/multihost_test.py \
  tests/laws/methods_test.py::test_the_vote_refuses_decay_that_it_cannot_separate jax_dsgd/_internal/optimizers/introspection.py \
  tests/laws/optimizers_test.py tests/transforms/guesses_test.py::test_audit_neither_finds_nor_counts_a_frozen_base \
  tests/laws/derivatives_test.py tests/laws/sites_test.py tests/laws/settings_test.py tests/project/pages_test.py \
  tests/laws/transforms_test.py::test_a_state_made_inside_shard_map_fits_a_scan
NEWEST := tests/project/colabs_test.py tests/project/programs_test.py tests/project/one_jit_programs_test.py \
  tests/system/accelerators_test.py tests/trainer/models/language/attention_test.py tests/runtime/synchronized_test.py
# Python compiles the few modules that are imported, which shortens the installs.
PIP := -m pip install -qq --disable-pip-version-check --no-compile
# Tests start many processes, each of which would compile the sources again.
unexport PYTHONDONTWRITEBYTECODE
# glibc keeps freed memory, which saves about a tenth of the tests' time in page faults.
test test-ci test-methods test-slow test-gpu core-newest: export GLIBC_TUNABLES ?= glibc.malloc.trim_threshold=1073741824:glibc.malloc.mmap_threshold=33554432:glibc.malloc.hugetlb=1

.PHONY: install environments train test test-ci test-ci-cpu test-slow test-slow-cpu test-gpu test-methods test-all stale durations \
  docs lint format types core-newest newest-alone newest-with-flax notebooks installs wheel clean

# The .pth file lets `python -m experiments.rerun` run in every folder.
install: .venv/installed

.venv/installed: setup.cfg $(PINS)
	@echo "install: $(PYTHON) makes .venv, pinned by $(PINS)"
	@$(PYTHON) -m venv --clear .venv
	@$(BIN)/python $(PIP) -c $(PINS) -e '.[lm,wandb,test,lint,async,colab]'
	@echo '$(CURDIR)' > "$$($(BIN)/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/experiments.pth"
	@touch $@

environments: .venv/docs .venv-cuda/installed $(if $(PYTHON313),.venv313/cuda/installed .venv313/newest/installed)

train: install
	$(BIN)/jax-dsgd sweep --config=methods --workdir=runs/methods

test: install
	$(BIN)/python $(PYTEST) $(ALL) -m quick

# What `.ci/run` adds to `make test`
test-ci: SLOW_CASES := ci and not quick
test-ci: test-gpu test-ci-cpu

test-slow: test-gpu test-slow-cpu

# All cases of the six methods, for a change of a recipe
test-methods: SLOW_CASES := methods
test-methods: test-gpu test-ci-cpu

# The notebooks run on Python 3.13, as in Colab, if there is one: see core-newest.
test-slow-cpu: .venv-torch/installed .venv-tunix/installed
test-ci-cpu test-slow-cpu: install
	$(BIN)/python $(PYTEST) $(ALL) -m '$(SLOW_CASES)' $(if $(PYTHON313),--ignore=tests/project/colabs_test.py)

# Compiles for GPUs without one. The plugin stays out of .venv, where JAX would look for a driver.
test-gpu: .venv-cuda/installed
	PYTHONPATH=$(CURDIR)/.venv-cuda $(BIN)/python $(PYTEST) tests/gpu -m '$(SLOW_CASES)'

test-all:
	$(MAKE) --keep-going test test-slow core-newest NEWEST_CASES='$(NEWEST_CASES) or notebook'

# Before a release: fails if a run that the manual's advice rests on is stale, or if a stored cost exceeds its limit.
stale: install
	$(BIN)/python -m experiments.stale --required
	$(BIN)/python -m pytest tests/experiments/release_test.py

# Stores which files are long, from the output of a run: make durations LOG=ci.log
durations: install
	$(BIN)/python -m tests.durations $(or $(LOG),$(error LOG must name the output of a run))

# Installs the CUDA plugin for the JAX of the Python $(1), into the folder of the target.
define install_cuda
	@echo "test-gpu: pip makes $(@D) from constraints/cuda.txt"
	@rm -rf $(@D)
	@$(1) $(PIP) --no-deps --target $(@D) -c constraints/cuda.txt $$($(1) .ci/cuda.py)
	@touch $@
endef

.venv-cuda/installed: constraints/cuda.txt .venv/installed
	$(call install_cuda,$(BIN)/python)

.venv313/cuda/installed: constraints/cuda.txt .venv313/installed
	$(call install_cuda,.venv313/bin/python)

# On PYTHONPATH, it takes the place of the JAX of .venv313.
.venv313/newest/installed: constraints/newest.txt .venv313/installed
	@echo "core-newest: pip makes $(@D) from constraints/newest.txt"
	@rm -rf $(@D)
	@.venv313/bin/python $(PIP) --no-deps --target $(@D) -r constraints/newest.txt
	@touch $@

# transformers and peft check our exports. They need another version of tokenizers than the pins.
# torchax runs there too, with the library from this folder.
.venv-torch/installed: constraints/torch.txt constraints/templates.txt
	@echo "test-slow: $(PYTHON) makes .venv-torch from constraints/torch.txt"
	@$(PYTHON) -m venv --clear .venv-torch
	@.venv-torch/bin/python $(PIP) -r constraints/torch.txt
	@.venv-torch/bin/python $(PIP) --no-deps -r constraints/templates.txt
	@touch $@

# Tunix has many dependencies. It also takes the library from this folder.
.venv-tunix/installed: constraints/tunix.txt
	@echo "test-slow: $(PYTHON) makes .venv-tunix from constraints/tunix.txt"
	@$(PYTHON) -m venv --clear .venv-tunix
	@.venv-tunix/bin/python $(PIP) -r constraints/tunix.txt
	@touch $@

docs: .venv/docs
	@rm -rf docs/_build
	$(BIN)/python -m sphinx -q -W --keep-going -d docs/_build/doctrees docs docs/_build/html
	@echo "docs: open docs/_build/html/index.html"

.venv/docs: .venv/installed
	@$(BIN)/python $(PIP) -c $(PINS) -e '.[docs]'
	@touch $@

lint: install
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

format: install
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

types: install
	$(BIN)/pyright

# The notebooks, the core of the library and the trainer's steps, on the newest JAX that each allows
ifeq ($(PYTHON313),)
core-newest notebooks:
	@echo "$@: skipped, no working python3.13 here"
else
core-newest: newest-alone newest-with-flax

newest-alone: .venv313/newest/installed
	PYTHONPATH=$(CURDIR)/.venv313/newest .venv313/bin/python $(PYTEST) $(CORE) -m '($(NEWEST_CASES)) and not flax'

newest-with-flax: .venv313/cuda/installed
	.venv313/bin/python $(PYTEST) $(WITH_FLAX) -m flax
	.venv313/bin/python $(PYTEST) $(NEWEST) -m '$(NEWEST_CASES)'
	PYTHONPATH=$(CURDIR)/.venv313/cuda .venv313/bin/python $(PYTEST) -n0 tests/gpu -m newest

# Runs the notebooks and stores their outputs. NOTEBOOKS=02_compression makes one.
notebooks: .venv313/installed
	.venv313/bin/python colabs/build.py $(NOTEBOOKS)
endif

# It has what the library needs, but not the library: tests take that from here,
# and notebooks from a wheel. pip builds a copy, since the install of .venv may write jax_dsgd.egg-info meanwhile.
.venv313/installed: setup.cfg constraints/py313.txt
	@echo "core-newest: $(PYTHON313) makes .venv313, pinned by constraints/py313.txt"
	@$(PYTHON313) -m venv --clear .venv313
	@mkdir .venv313/source
	@cp -R jax_dsgd configs setup.cfg pyproject.toml README.md LICENSE .venv313/source
	@.venv313/bin/python $(PIP) -c constraints/py313.txt './.venv313/source[lm,test,colab,async]'
	@rm -rf .venv313/source
	@.venv313/bin/python -m pip uninstall -qq -y jax-dsgd
	@touch $@

# Without pins, as users install it. The results change with the package index, so `.ci/run` leaves it out.
VERSIONS ?= newest lowest
installs:
	$(if $(filter newest,$(VERSIONS)),$(or $(PYTHON313),$(PYTHON)) .ci/installs.py newest)
	$(if $(filter lowest,$(VERSIONS)),$(PYTHON) .ci/installs.py lowest)

# For the first cell of a notebook in Colab. It needs only pip, which fetches the build tools itself.
wheel:
	rm -rf build dist
	$(PYTHON) -m pip wheel -qq --disable-pip-version-check --no-deps -w dist .
	rm -rf build

clean:
	rm -rf .venv .venv313 .venv-torch .venv-tunix .venv-cuda .pytest_cache .ruff_cache build dist *.egg-info
	rm -rf docs/_build docs/algorithms docs/experiments docs/notebooks docs/reference
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
