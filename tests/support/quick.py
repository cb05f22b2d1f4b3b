"""The option --no-processes of `make test-quick`: a test is skipped at the moment when it would start a process.

So no test needs a mark for it, and no process is ever started. `make test` and `make test-integration` run the skipped tests.
"""

import multiprocessing.process
import sys

import pytest

# The audit events of Python's ways to start a process. A fork server raises none, as it forks in another process.
PROCESS_EVENTS = frozenset({"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.spawn", "os.system"})


def skip_test(*_):
    pytest.skip("starts a process")


class NoProcesses:
    """A plugin of pytest. It acts only during a test and its fixtures: xdist and the compiler of the kernels start before."""

    def __init__(self):
        self.in_test = False
        sys.addaudithook(self.audit)

    def audit(self, event, arguments):
        if event in PROCESS_EVENTS and self.in_test:
            skip_test()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(multiprocessing.process.BaseProcess, "start", skip_test)
            patch.setattr(self, "in_test", True)
            return (yield)
