"""Streamed, sharded and background checkpoints hold the same state, and a kill at any moment leaves a whole one."""

import gc
import itertools
import os
import shutil
import threading
from pathlib import Path

import pytest
import torch
from torch import nn

import gossip
import graphs
from gossip import checkpoint
from gossip.checkpoint import lazy, storage, transfer
from gossip.checkpoint.schema import compute_seal
from tests.support import PATIENCE, launch, values
from tests.support.checkpoints import CHOCO, INPUTS, WAYS, start, train


def _every_way_resumes(transport, folder):
    rank = transport.rank
    own = folder / f"host {rank}"  # no rank sees the files of another one
    model, optimizer = start(transport, overlap=True)
    train(model, optimizer, inputs=INPUTS + rank)
    with optimizer.average_model():
        average = {key: value.clone() for key, value in model.state_dict().items()}
    for place, (way, options) in itertools.product((folder, own, own, own), WAYS.items()):
        gossip.save(place / f"{way}.pt", optimizer, keep=1, rank=torch.full((rank,), rank), **options)
    expected = train(model, optimizer, inputs=INPUTS + rank)
    for way in (*WAYS, "sharded.1"):
        model, optimizer = start(transport, overlap=True)
        assert gossip.load(own / f"{way}.pt", optimizer)["rank"].tolist() == [rank] * rank
        torch.testing.assert_close(train(model, optimizer, inputs=INPUTS + rank), expected, rtol=0, atol=0)
    assert len(list((own / "sharded.pt.shards").iterdir())) == 2
    for way in WAYS if rank == 0 else ():
        torch.testing.assert_close(gossip.export(folder / f"{way}.pt"), average)
        table = checkpoint.read(folder / f"{way}.pt")
        for worker in table["workers"]:  # the flags come back as extras, and are all that differs
            assert {flag: worker["extra"].pop(flag) for flag in WAYS[way]} == WAYS[way]
        assert compute_seal(table) == torch.load(folder / "single.pt", mmap=True)["seal"]
    if rank == 1:
        shutil.rmtree(own / "sharded.pt.shards")
    with pytest.raises(gossip.CheckpointError, match=r"its part .*rank-1-.* is missing"):
        gossip.load(own / "sharded.pt", optimizer)
    with pytest.warns(match="average model") if rank == 0 else torch.no_grad():
        gossip.load(folder / "sharded.pt", optimizer, average=True)
    torch.testing.assert_close(dict(model.state_dict()), average)


def _training_continues_while_a_thread_writes(transport, folder):
    (model, optimizer), path = start(transport), folder / "slow.pt"
    train(model, optimizer)
    saved, trained, write = compute_seal(optimizer.state_dict()), threading.Event(), storage.write
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(storage, "write", lambda *args: trained.wait(PATIENCE) and write(*args))
        pending = gossip.save(path, optimizer, **WAYS["background"])
        train(model, optimizer)
        assert not pending.done()
        trained.set()
        pending.result()
        if transport.rank == 2:
            patch.setattr(storage, "write", lambda file, *args: write(path / "below a file", *args))
        gossip.save(path, optimizer, **WAYS["background"])
        with pytest.raises(OSError, match="could not be written"):
            gossip.save(path, optimizer)
    gossip.load(path, optimizer)
    assert compute_seal(optimizer.state_dict()) == saved


def _live_workers_resume_at_their_own_steps(transport, folder):
    for way, options in WAYS.items():
        model, optimizer = start(transport, gossip.DPSGD(), clock="live")
        train(model, optimizer, 1 + transport.rank)
        gossip.save(folder / f"live {way}.pt", optimizer, **options)
        optimizer.finish()
        model, optimizer = start(transport, gossip.DPSGD(), clock="live")
        gossip.load(folder / f"live {way}.pt", optimizer)
        assert (optimizer.steps, optimizer.total) == (1 + transport.rank, 6)
        optimizer.finish()
        torch.testing.assert_close(model.a[0].weight, gossip.export(folder / f"live {way}.pt")["a.0.weight"])


def _dcp_keeps_the_workers_apart(transport, folder):
    import torch.distributed.checkpoint as dcp

    from gossip.integrations.dcp import GossipState

    model, optimizer = start(transport, overlap=True)
    train(model, optimizer, inputs=INPUTS + transport.rank)
    dcp.save({"gossip": GossipState(optimizer)}, checkpoint_id=folder / "dcp")
    pending = dcp.async_save({"gossip": GossipState(optimizer)}, checkpoint_id=folder / "async")
    expected = train(model, optimizer, inputs=torch.randn_like(INPUTS))
    pending.result()
    for name in ("dcp", "async"):
        model, optimizer = start(transport, overlap=True)
        dcp.load({"gossip": GossipState(optimizer)}, checkpoint_id=folder / name)
        torch.testing.assert_close(train(model, optimizer, inputs=torch.randn_like(INPUTS)), expected, rtol=0, atol=0)


def _at_each_rank(rank, size, store, check, folder):
    lazy.CHUNK = transfer.CHUNK = 1000  # so that tensors and rows cross the borders of chunks
    torch.manual_seed(rank)
    check(gossip.connect(rank, size, store), folder)
    if rank == 0:
        gc.collect()  # of a transport that the others still have
    gossip.disconnect()


@pytest.mark.integration
@pytest.mark.parametrize(
    "check",
    [
        _every_way_resumes,
        _training_continues_while_a_thread_writes,
        _live_workers_resume_at_their_own_steps,
        _dcp_keeps_the_workers_apart,
    ],
)
def test_save_modes_work_across_three_processes(check, tmp_path):
    values(launch(_at_each_rank, 3, tmp_path, check, tmp_path))


def _two_workers_of_two_shards(transport, folder):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
    outer, inputs = gossip.connect(group=mesh["outer"].get_group()), torch.randn(5, 3)

    def sharded():
        model = fully_shard(nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 1)), mesh=mesh["inner"])
        return model, gossip.wrap(
            torch.optim.Adam(model.parameters()), CHOCO, graphs.path(2), model=model, transport=outer
        )

    def whole(weights):
        return {key: value.full_tensor() for key, value in weights.items()}

    (model, optimizer), shard = sharded(), transport.rank % 2
    train(model, optimizer, inputs=inputs)
    with optimizer.average_model():
        average = whole(model.state_dict())
    gossip.save(folder / f"{shard}.pt", optimizer)
    gossip.save(folder / "run.pt", optimizer, **WAYS["background"])
    expected = whole(train(model, optimizer, inputs=inputs))
    model, optimizer = sharded()
    gossip.load(folder / "run.pt", optimizer)
    torch.testing.assert_close(whole(train(model, optimizer, inputs=inputs)), expected, rtol=0, atol=0)
    torch.testing.assert_close(gossip.export(folder / "run.pt"), average)
    torch.testing.assert_close(gossip.export([folder / "0.pt", folder / "1.pt"]), average)
    with pytest.raises(gossip.CheckpointError, match="only some shards of 0.weight"):
        gossip.export(folder / "0.pt")
    transport.barrier()
    if shard:
        gossip.save(folder / "1.pt", optimizer)
    with pytest.raises(gossip.CheckpointError, match=r"saved at the steps \[3, 6, 3, 6\]"):
        gossip.load(folder / f"{shard}.pt", optimizer)


@pytest.mark.integration
def test_fsdp2_workers_share_one_checkpoint(tmp_path):
    values(launch(_at_each_rank, 4, tmp_path, _two_workers_of_two_shards, tmp_path))


def _evaluated_shards_with_two_optimizers_and_a_teacher(transport, folder):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("outer", "inner"))
    outer = gossip.connect(group=mesh["outer"].get_group())

    def build():
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(3, 3) for _ in range(4)))
        model[2:].requires_grad_(False)  # a teacher, and a frozen layer
        return model

    def run(steps, path, evaluates_first=False):
        model = fully_shard(build(), mesh=mesh["inner"])
        plain = [
            torch.optim.Adam(layer.named_parameters(prefix=str(i))) for i, layer in enumerate([model[0], model[1]])
        ]
        teacher = model[2].weight
        if evaluates_first:
            with torch.no_grad():
                model(torch.ones(2, 3))
        optimizers = [gossip.wrap(each, CHOCO, graphs.complete(1), model=model, transport=outer) for each in plain]
        gossip.load(path, optimizers, optional=True)
        for _ in range(steps):
            model.zero_grad()
            model(torch.ones(2, 3)).sum().backward()
            for optimizer in optimizers:
                optimizer.step()
            teacher.data.mul_(0.5)
        with torch.no_grad():
            model(torch.ones(2, 3))  # the model now shows whole parameters in place of the shards
        gossip.save(path, optimizers, sharded=True)
        model.reshard()
        return {key: value.full_tensor() for key, value in model.state_dict().items()}

    expected = run(2, folder / "unbroken.pt")
    run(1, folder / "run.pt", evaluates_first=True)
    torch.testing.assert_close(run(1, folder / "run.pt"), expected, rtol=0, atol=0)
    torch.testing.assert_close(dict(gossip.export(folder / "run.pt", model=build())), expected, rtol=0, atol=0)


@pytest.mark.integration
def test_fsdp2_resumes_from_a_save_that_follows_an_evaluation(tmp_path):
    values(launch(_at_each_rank, 2, tmp_path, _evaluated_shards_with_two_optimizers_and_a_teacher, tmp_path))


@pytest.mark.parametrize("way", WAYS)
def test_a_kill_at_any_moment_leaves_a_whole_checkpoint(way, tmp_path):
    """The folder is copied before each operation on a file: each copy is what a kill then would have left."""
    net, folder, copies = gossip.Network(graphs.as_schedule(graphs.ring(3))), tmp_path / "run", []

    def save(folder, round):
        state = gossip.DPSGD().init(torch.full((3, 5), float(round)), net)
        checkpoint.save(folder / "run.pt", checkpoint.capture_part(state, net, round), keep=1, **WAYS[way])
        checkpoint.wait()

    def after_a_copy(operation):
        def call(*args, **kwargs):
            copies.append(Path(shutil.copytree(folder, tmp_path / str(len(copies)))))
            return operation(*args, **kwargs)

        return call

    save(folder, 1)
    save(folder, 2)
    with pytest.MonkeyPatch.context() as patch:
        for name in ("fsync", "replace", "link", "unlink"):
            patch.setattr(os, name, after_a_copy(getattr(os, name)))
        save(folder, 3)
    rounds = []
    for copy in copies:
        table = checkpoint.read(copy / "run.pt")
        assert (table["leaves"]["x"] == table["round"]).all()
        rounds.append(table["round"])
        save(copy, 4)
        assert len(list(copy.rglob("*"))) == len(list(folder.rglob("*"))), "the next save removes what was left over"
    assert rounds == sorted(rounds)
    assert set(rounds) == {2, 3}


def test_a_file_is_written_and_read_in_chunks(tmp_path, monkeypatch):
    monkeypatch.setattr(lazy, "CHUNK", 64)
    x, sizes, path = torch.rand(4, 100), [], tmp_path / "run.pt"
    source = lazy.LazyTensor.of(x)
    watched = lazy.LazyTensor.at(lambda a, b: sizes.append(b - a) or source.read(a, b), 0, x.shape, x.stride(), x.dtype)
    checkpoint.write(path, {"version": checkpoint.VERSION, "leaves": {"x": watched}})
    assert (max(sizes), sum(sizes)) == (64, x.nbytes)
    rows = checkpoint.read(path, lazy=True)["leaves"]["x"]
    assert torch.equal(rows[[3, 1]], x[[3, 1]])
    path.write_bytes(path.read_bytes().replace(x[2].numpy().tobytes(), bytes(400)) + b" ")
    with pytest.raises(gossip.CheckpointError, match="changed while it was read"):
        rows[[2]]
    with pytest.raises(gossip.CheckpointError, match="changed after it was saved: leaves.x"):
        checkpoint.read(path, lazy=True)


def _dies_in_a_save(rank, size, store, path):
    transport = gossip.connect(rank, size, store)
    model, optimizer = start(transport, gossip.DPSGD(), on_loss="continue")
    train(model, optimizer)
    if rank == 2:
        gossip.Transport.relay_ = lambda *_: os._exit(9)  # when rank 0 has written the rows before it
    gossip.save(path, optimizer, rank=rank)
    train(model, optimizer)
    gossip.disconnect()


@pytest.mark.integration
def test_survivors_retry_save_if_worker_dies_mid_write(tmp_path):
    *survivors, dead = launch(_dies_in_a_save, 3, tmp_path, tmp_path / "run.pt")
    values(survivors)
    assert dead.exitcode == 9
    assert [worker["extra"]["rank"] for worker in checkpoint.read(tmp_path / "run.pt")["workers"]] == [0, 1]
