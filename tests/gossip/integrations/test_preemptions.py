"""Under real torchrun, each framework saves on a signal, and its resumed run loses no step."""

import multiprocessing
import warnings

import pytest

from tests.gossip.integrations import preemptions
from tests.support import import_for_good, launch, made_once, values
from tests.support.accelerator import failure

pytestmark = pytest.mark.integration
QUICK = ["trainer/local", "accelerate/adpsgd", "slurm/choco"]


def check_all(rank, size, store, cases, folder, signals):
    multiprocessing.current_process().daemon = False  # a daemon may have no children
    with warnings.catch_warnings(action="ignore"):
        import_for_good(*preemptions.IMPORTS)
        return {case: failure(preemptions.check, case, folder / case, signals, 0) for case in cases}


def find_failures(cases, folder, signals):
    return values(launch(check_all, 1, folder, cases, folder, signals, timeout=900))[0]


@pytest.mark.parametrize("case", QUICK)
def test_run_survives_a_signal(case, tmp_path_factory):
    failures = made_once(tmp_path_factory, __name__, lambda: find_failures(QUICK, tmp_path_factory.mktemp("runs"), 1))
    assert not failures[case], failures[case]


@pytest.mark.slow
@pytest.mark.parametrize("case", preemptions.CASES)
def test_run_survives_ten_signals(case, tmp_path):
    failures = find_failures([case], tmp_path, 10)
    assert not failures[case], failures[case]
