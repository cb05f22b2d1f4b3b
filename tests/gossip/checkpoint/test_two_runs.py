"""Two runs save to one path, as a job does that was submitted twice. It always holds the whole checkpoint of one of them."""

import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import gossip
import graphs
from gossip import checkpoint
from gossip.checkpoint import draft
from tests.support import PATIENCE

OPERATIONS = ("fsync", "replace", "link", "unlink")


def save(path, number, **options):
    net = gossip.Network(graphs.as_schedule(graphs.ring(3)))
    state = gossip.DPSGD().init(torch.full((3, 50), float(number)), net)
    checkpoint.save(path, checkpoint.capture_part(state, net, number), **options)


def number_in(path):
    table = checkpoint.read(path)
    assert (table["leaves"]["x"] == table["round"]).all()
    return table["round"]


def unsupported(*args, **kwargs):
    raise OSError(errno.ENOSYS, "not supported")


def interrupt(patch, moment, other):
    """Call `other` before the operation on a file with this number; the list that is returned gets an entry then."""
    calls, happened = [], []

    def counted(operation):
        def call(*args, **kwargs):
            calls.append(operation)
            if len(calls) == moment + 1:
                happened.append(other())
            return operation(*args, **kwargs)

        return call

    for name in OPERATIONS:
        patch.setattr(os, name, counted(getattr(os, name)))
    return happened


@pytest.mark.integration
@pytest.mark.parametrize("system", ["ordinary", "without links", "without locks"])
@pytest.mark.parametrize(("first", "second"), [(False, False), (True, True), (True, False), (False, True)])
@pytest.mark.parametrize("keep", [0, 2])
def test_interleaved_saves_leave_a_valid_checkpoint(tmp_path, monkeypatch, system, first, second, keep):
    if system == "without links":
        monkeypatch.setattr(os, "link", unsupported)
    if system == "without locks":
        monkeypatch.setattr(draft.fcntl, "flock", unsupported)
    for moment in range(100):
        path = tmp_path / str(moment) / "run.pt"
        save(path, 1, keep=keep, sharded=first)
        with pytest.MonkeyPatch.context() as patch:
            happened = interrupt(patch, moment, lambda path=path: save(path, 3, keep=keep, sharded=second))
            try:
                save(path, 2, keep=keep, sharded=first)
            except OSError:  # the other run has taken its draft for abandoned
                assert system != "ordinary"
                assert number_in(path) == 3
        if not happened:
            break
        assert number_in(path) in (2, 3)
        assert all(number_in(former) in (1, 2, 3) for former in path.parent.glob("run.?.pt"))
        assert not list(path.parent.rglob("*.part"))
    assert 2 <= moment < 99


@pytest.mark.parametrize("sharded", [False, True])
def test_simultaneous_saves_all_succeed_and_leave_nothing_over(tmp_path, sharded):
    path, together = tmp_path / "run.pt", threading.Barrier(3, timeout=PATIENCE)

    def run(number):
        together.wait()
        save(path, number, keep=1, sharded=sharded)

    with ThreadPoolExecutor(3) as pool:
        for _ in range(8):
            list(pool.map(run, (1, 2, 3)))
            assert number_in(path) in (1, 2, 3)
    save(path, 4, keep=1, sharded=sharded)
    assert len([file for file in tmp_path.rglob("*") if file.is_file()]) == (4 if sharded else 2)


def test_interleaved_exports_leave_a_valid_file(tmp_path, monkeypatch):
    models = {number: torch.nn.Linear(49, 1) for number in (1, 2)}
    for number in models:
        save(tmp_path / f"{number}.pt", number)

    def export(number):
        return gossip.export(tmp_path / f"{number}.pt", tmp_path / "model.pt", model=models[number])

    happened = interrupt(monkeypatch, 0, lambda: export(2))
    export(1)
    assert happened
    assert (torch.load(tmp_path / "model.pt")["weight"] == 1).all()


def test_lightning_save_is_atomic_across_filesystems(tmp_path, monkeypatch):
    pytest.importorskip("lightning")
    from gossip.integrations.lightning import GossipStrategy

    def save_as(number):
        GossipStrategy(gossip.DPSGD(), graphs.ring).save_checkpoint({"number": number}, tmp_path / "last.ckpt")

    def across_disks(source, target):
        raise OSError(errno.EXDEV, "cross-device link")

    monkeypatch.setattr(os, "rename", across_disks)
    save_as(1)
    with (tmp_path / "last.ckpt").open("rb") as former:
        save_as(2)
        assert torch.load(former) == {"number": 1}, "it was overwritten in place"
    assert torch.load(tmp_path / "last.ckpt") == {"number": 2}


def test_the_unfinished_file_of_an_earlier_release_is_removed(tmp_path):
    (tmp_path / "run.pt.part").write_bytes(b"PK")
    save(tmp_path / "run.pt", 1)
    assert [file.name for file in tmp_path.iterdir()] == ["run.pt"]
