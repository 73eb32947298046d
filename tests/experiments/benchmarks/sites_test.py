"""The tables of the benchmarks of sites, and what they read from the driver's log."""

import os

import pytest

from experiments.benchmarks import (
  sites,
  sites_faults,
  sites_speeds,
  transfers,
)


def test_the_tables_have_the_stored_layout(recorded):
  names = 'faults members lost_steps spread catch_ups test_loss share resumes upload'.split()
  done = {
    'sites': {'seconds': 3.0, 'bytes': 110.0, 'ledger': 100.0},
    'mesh': {'seconds': 2.0, 'bytes': 105.0},
    'faults': dict.fromkeys(names, 1.0) | {'download': 80.0},
    'undisturbed': {
      'test_loss': 1.0,
      'entries': 10,
      'steps': 600 * sites.PERIOD,
    },
  }
  for table in sites.tables(done):
    table.show()
  rounds, faults = recorded('sites_rounds'), recorded('sites_faults_unequal')
  assert rounds.rows[0][1:] == [3.0, 1.5, 110.0, 1.1]
  assert faults.cell("A joiner's download, in models", 'Value') == '2.00'


def test_a_step_back_over_a_logged_round_counts_as_lost():
  faults = sites_faults.Faults(None, None, None)
  faults.read('step 40/800  loss 2')
  faults.read('step 43: the members are the sites [0, 2]')
  assert faults.result['lost_steps'] == 0
  faults.read('step 36: the members are the sites [0]')
  assert faults.result['lost_steps'] == 4


def test_the_text_goes_bad_only_in_the_marked_process(tmp_path):
  data = sites_faults.text(sequence_length=8, folder=str(tmp_path))
  (tmp_path / '1').write_text('reader')
  assert data.inputs[:2].max() < data.outputs
  (tmp_path / str(os.getpid())).write_text('NaN')
  assert data.inputs[:2].min() >= data.outputs


def test_transfers_are_multiples_of_the_model(recorded):
  case = dict.fromkeys(
    ('round', 'checkpoint_pause', 'join_pause', 'first_round'), 1.0
  )
  case |= {
    'model': 10,
    'checkpoint': 30,
    'join': 22.5,
    'driver': 40,
    'site': 100,
  }
  transfers.table({'distilgpt2:2': case}).show()
  record = recorded('sites_transfers')
  assert record.cell(record.rows[0][0], 'Joiner') == 2.25


@pytest.mark.slow
def test_unequal_sites_are_paired_with_equal_ones():
  (row,) = sites_speeds.loss_table([0], ['smoke'], steps=8).rows
  _, equal, cost = row.values()
  assert 0 < abs(cost[0]) < 0.1 * equal[0]
