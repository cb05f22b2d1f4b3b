"""The processes of a DataLoader defer SIGTERM while their parent does, and their own subprocesses do not."""

import contextlib
import os
import signal
import subprocess
import sys
import warnings

import pytest
import torch
from torch.utils.data import DataLoader
from torch.utils.data._utils import signal_handling

import gossip
import graphs
from gossip.membership.loaders import shield_loaders
from tests.support import PATIENCE, launch, values

pytestmark = pytest.mark.integration


class Decoder(torch.utils.data.Dataset):
    """Each sample is the exit status of a subprocess, and of a forked child, that were terminated."""

    def __len__(self):
        return 1

    def __getitem__(self, index):
        with subprocess.Popen(["sleep", str(PATIENCE / 2)]) as process:
            process.terminate()
        child = os.fork()
        if child == 0:
            signal.raise_signal(signal.SIGTERM)
            os._exit(0)
        return process.returncode, os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


class ProcessIds(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(os.getpid, None)


def load(dataset):
    torch.multiprocessing.current_process().daemon = False  # so that it may have a loader
    warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads
    return iter(DataLoader(dataset, None, num_workers=1, multiprocessing_context="fork"))


def wrap(store):
    gossip.connect(0, 1, store)
    return gossip.wrap(torch.optim.SGD([torch.nn.Parameter(torch.zeros(3))]), gossip.DPSGD(), graphs.complete(1))


def terminate_subprocesses(rank, n, store):
    optimizer = wrap(store)
    before = list(load(Decoder()))
    optimizer.preempted()
    return before + list(load(Decoder()))


def test_subprocesses_of_a_dataset_end_on_terminate(tmp_path):
    assert values(launch(terminate_subprocesses, 1, tmp_path)) == [[[-signal.SIGTERM] * 2] * 2]


def preempt_loader(rank, n, store):
    optimizer = wrap(store)
    batches = load(ProcessIds())
    optimizer.preempted()
    loader = next(batches)
    os.kill(loader, signal.SIGTERM)
    signal.raise_signal(signal.SIGTERM)
    answers = {next(batches) for _ in range(50)}
    gossip.disconnect()
    return answers == {loader}


def test_loader_survives_sigterm_while_its_parent_defers_it(tmp_path):
    assert values(launch(preempt_loader, 1, tmp_path)) == [True]


def terminate_loader(rank, n, store):
    wrap(store)
    batches = load(ProcessIds())
    with pytest.raises(RuntimeError, match="DataLoader worker"):  # noqa: PT012
        os.kill(next(batches), signal.SIGTERM)
        for _ in batches:
            pass


def test_loader_ends_on_sigterm_if_the_loop_never_asks_for_preemption(tmp_path):
    values(launch(terminate_loader, 1, tmp_path))


@pytest.mark.parametrize("missing", ["module", "function"])
def test_shield_does_nothing_if_torch_lacks_the_hook(missing, monkeypatch):
    if missing == "module":
        monkeypatch.setitem(sys.modules, signal_handling.__name__, None)
    else:
        monkeypatch.delattr(signal_handling, "_set_worker_signal_handlers")
    before = dict(vars(signal_handling))
    with contextlib.ExitStack() as undo:
        shield_loaders(undo)
        assert vars(signal_handling) == before
