"""The option --no-processes of `make test-quick`."""

import multiprocessing
import os
import subprocess

import pytest

from tests.support import launch, quick, values


def attempts(rank, size, store):
    """What each way to start a process raises. It runs in a process of its own, as an audit hook cannot be removed."""
    starts = [
        lambda: subprocess.run(["true"], check=True),
        lambda: os.system("true"),
        lambda: os.fork() or os._exit(0),
        lambda: multiprocessing.get_context("forkserver").Process(target=int).start(),
    ]
    during_test = quick.NoProcesses().pytest_runtest_protocol()
    next(during_test)
    reasons = [pytest.raises(pytest.skip.Exception, start).value.msg for start in starts]
    during_test.close()
    return reasons, os.system("true")


@pytest.mark.integration
def test_no_processes_intercepts_every_process_start_and_is_reversible(tmp_path):
    assert values(launch(attempts, 1, tmp_path)) == [(["starts a process"] * 4, 0)]
