name: Weekly

on:
  schedule:
    - cron: '17 4 * * 1'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all-tests:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: |
            3.13
            3.11
          cache: pip
          cache-dependency-path: constraints/*.txt
      - run: make test-all SHARD=${{ matrix.shard }}/6

  # Tells whether a table has moved since the release in its caption, by one cell of each.
  # Those that need other data sets or root are skipped.
  stored-results:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: '3.11'
          cache: pip
          cache-dependency-path: constraints/*.txt
      - run: sudo apt-get update && sudo apt-get install -y dataset-fashion-mnist
      - run: make install .venv-cuda/installed .venv-torch/installed
      - run: .venv/bin/python -m pip install -c constraints/py311.txt -e '.[aot]'
      - run: |
          curl -fsSL --create-dirs --output-dir data/mnist --remote-name-all \
            'https://ossci-datasets.s3.amazonaws.com/mnist/{train,t10k}-{images-idx3,labels-idx1}-ubyte.gz'
          curl -fsSL --output-dir data --remote-name-all \
            'https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary/{a9a,heart_scale}'
      - run: .venv/bin/python -m experiments.recheck --data=data

  unpinned:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ['3.11', '3.12', '3.13']
        versions: [newest]
        include:
          - python: '3.11'
            versions: lowest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: make installs PYTHON=python PYTHON313= VERSIONS=${{ matrix.versions }}
