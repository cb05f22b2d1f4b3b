"""Settings for all tests. Hypothesis has no deadline, as first imports are slow, and draws the same examples in every run."""

import gc
import logging
import os
import pickle
import sys
from multiprocessing import forkserver, resource_tracker
from pathlib import Path

import pytest
from _pytest.doctest import DoctestModule
from hydra._internal import defaults_list
from hydra._internal.config_repository import ConfigRepository
from hypothesis import settings

from tests.support.preloaded import PRELOADED

EXAMPLES = int(os.environ.get("GOSSIP_EXAMPLES", 25))  # for each property; `make test-all` uses more
settings.register_profile("suite", deadline=None, max_examples=EXAMPLES, derandomize=True)
settings.register_profile("few", settings.get_profile("suite"), max_examples=max(5, EXAMPLES // 4))
settings.load_profile("suite")
SERVER = "GOSSIP_TESTS_FORK_SERVER"  # has the address of the fork server, for the workers of xdist

collect_ignore = ["benchmarks", "fuzz"]  # programs, not tests: each process would spend time on their imports

gc.disable()  # during collection, in which nearly all objects stay alive


def pytest_configure(config):
    """Start one fork server for all workers of xdist. Its imports take 5 s, during which the workers collect the tests."""
    server = forkserver._forkserver
    if SERVER in os.environ:
        server._forkserver_address, server._forkserver_alive_fd = os.environ[SERVER], os.pipe()[1]
        server.ensure_running = forkserver.ensure_running = resource_tracker.ensure_running
    elif config.getoption("numprocesses", None) and not hasattr(server, "_forkserver_authkey"):  # Python 3.14 has a key
        forkserver.set_forkserver_preload(PRELOADED)
        outputs, null = [os.dup(1), os.dup(2)], os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, 1)  # otherwise, the output of processes that tests start would be in the report
        os.dup2(null, 2)
        forkserver.ensure_running()
        for number, file in enumerate(outputs, 1):
            os.dup2(file, number)
            os.close(file)
        os.close(null)
        os.environ[SERVER] = server._forkserver_address


@pytest.hookimpl(optionalhook=True)
def pytest_handlecrashitem(crashitem, report, sched, repeated=set()):  # noqa: B006  for the whole run
    """Repeat a test whose process has hung or died, once. Its stacks are in the output; a test that fails is never repeated."""
    if crashitem not in repeated:
        repeated.add(crashitem)
        print(f"\n{report.longrepr}. It is repeated.", file=sys.stderr)
        report.outcome = "repeated"
        sched.mark_test_pending(crashitem)


def pytest_report_teststatus(report):
    return ("repeated", "R", "REPEATED") if report.outcome == "repeated" else None


@pytest.hookimpl(wrapper=True)
def pytest_collect_file():
    """No doctests are looked for in the tests themselves, as they have none."""
    return [found for found in (yield) if not isinstance(found, DoctestModule)]


def pytest_collection_finish():
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)  # more frequent collections took 6 % of the time
    gc.enable()
    # In each test, pytest adds its handlers six times to every logger that does not propagate. Torch has forty such loggers.
    for logger in logging.Logger.manager.loggerDict.values():
        if isinstance(logger, logging.Logger):
            logger.propagate = True


def _load_once(load, loaded={}):  # noqa: B006  a cache
    """`load_config` of Hydra, which reads thirty files for a config: each of ours is read once in a process."""

    def load_config(self, config_path):
        folders = tuple(source.path for source in self.sources)
        if not set(folders) <= OURS:
            return load(self, config_path)  # a test may change its own files
        if (folders, config_path) not in loaded:
            loaded[folders, config_path] = pickle.dumps(load(self, config_path))
        return pickle.loads(loaded[folders, config_path])

    return load_config


def _map_if_used(create):
    """`_create_interpolation_map` of Hydra only for a file whose list of defaults has an interpolation: none of ours has one."""
    return lambda overrides, defaults, *rest: (
        create(overrides, defaults, *rest) if any(entry.is_interpolation() for entry in defaults) else None
    )


OURS = {"hydra.conf", str(Path(__file__).parents[1] / "experiments" / "conf"), ""}  # "" is the schema's, in Python
ConfigRepository.load_config = _load_once(ConfigRepository.load_config)
defaults_list._create_interpolation_map = _map_if_used(defaults_list._create_interpolation_map)
