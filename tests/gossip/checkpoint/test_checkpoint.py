"""A checkpoint holds everything, restores anywhere, and refuses what is not its own (gossip/checkpoint.py)."""

import functools
import os
import resource
import signal

import pytest
import torch

import gossip
import graphs
from gossip import Network, checkpoint, lockstep
from gossip.state import tree
from tests.fuzz import checkpoint as fuzzed
from tests.support import in_threads, variants
from tests.support.placed import needed

N, D = 6, 5
RING = graphs.static(graphs.metropolis(graphs.ring(N)))
ADAM = functools.partial(torch.optim.Adam, lr=0.01)
MOMENTUM = functools.partial(torch.optim.SGD, lr=0.05, momentum=0.9)
TARGETS = torch.linspace(-1, 1, N * D, dtype=torch.float64).view(N, D)


def run(algorithm, net, state, start, stop):
    for _, last in lockstep(algorithm, lambda x, step: x - TARGETS[net.workers] + 0.01 * step, net, state, stop, start):
        state = last
    return state


def begun(algorithm, placement=None, transport=None, d=D):
    net = Network(RING, placement, transport, seed=1)
    return net, algorithm.init(torch.zeros(len(net.workers), d, dtype=torch.float64), net)


def written(algorithm, path, rounds=3):
    net, state = begun(algorithm)
    state = run(algorithm, net, state, 0, rounds)
    checkpoint.write(path, checkpoint.capture_table(state, net, rounds))
    return net, state


def test_resume_on_different_graph_raises_for_choco_and_warns_for_dpsgd(tmp_path):
    path, other = tmp_path / "c.pt", graphs.static(graphs.metropolis(graphs.star(N)))
    for algorithm in (gossip.Choco(compressor=gossip.TopK(0.5)), gossip.DPSGD()):
        written(algorithm, path)
        table = checkpoint.read(path)
        checkpoint.compare_graphs(table, graphs.static(graphs.metropolis(graphs.ring(N))), algorithm)  # equal weights
        if isinstance(algorithm, gossip.Choco):
            with pytest.raises(ValueError, match=r"another graph.*state of Choco depends.*same topology"):
                checkpoint.compare_graphs(table, other, algorithm)
        else:
            with pytest.warns(UserWarning, match=r"made on another graph or with other weights"):
                checkpoint.compare_graphs(table, other, algorithm)


@pytest.mark.filterwarnings("error")
def test_other_draws_of_a_random_schedule_do_not_count_as_another_graph_in_an_older_checkpoint():
    pairs, table = graphs.matchings(graphs.complete(16)), {"schedule": "d219fa8cccc3196b"}  # as 0.20.0 drew them
    checkpoint.compare_graphs(table | {"migrated_from": 19}, pairs, gossip.DPSGD())
    for saved, schedule in (table, pairs), (table | {"migrated_from": 19}, RING):
        with pytest.warns(UserWarning, match="another graph"):
            checkpoint.compare_graphs(saved, schedule, gossip.DPSGD())


ALGORITHMS = {
    "dpsgd": gossip.DPSGD(ADAM),
    "choco": gossip.Choco(MOMENTUM, gossip.RandK(0.4), 0.2),
    "sgp": gossip.SGP(ADAM),
    "tracking": gossip.GradientTracking(MOMENTUM),
}


@pytest.mark.parametrize("name", ALGORITHMS)
@pytest.mark.parametrize("blocks", [[range(N)], [[0, 1, 2], [3, 4, 5]], [[5, 0], [3], [4, 1, 2]]], ids=len)
def test_checkpoint_saves_and_restores_independently_of_placement(name, blocks, tmp_path):
    algorithm = ALGORITHMS[name]
    net, state = written(algorithm, tmp_path / "whole.pt")
    whole = checkpoint.read(tmp_path / "whole.pt")
    end = tree.leaves(run(algorithm, net, state, 3, 6))

    def rank(placement, transport):
        net, state = begun(algorithm, placement, transport)
        state = run(algorithm, net, state, 0, 3)
        table = checkpoint.capture_table(state, net, 3)
        net, state = begun(algorithm, placement, transport)
        assert checkpoint.restore(whole, state, net) == 3
        state = run(algorithm, net, state, 3, 6)
        return table, checkpoint.capture_table(state, net, 6), transport and transport.handed

    results = in_threads(blocks, rank)
    for table, last, _ in results:
        assert table["leaves"].keys() == whole["leaves"].keys()
        for key, leaf in whole["leaves"].items():
            assert torch.allclose(table["leaves"][key], leaf, rtol=0, atol=1e-13), key
        for key, leaf in end.items():
            assert torch.allclose(last["leaves"][key], leaf, rtol=0, atol=1e-12), key
        counted = {}
        for t in (last, checkpoint.capture_table(state, net, 6)):
            codes, counts = t["meter"]["codes"], t["meter"]["counts"]
            counted[id(t)] = dict(zip(codes.tolist(), counts.T.tolist()))
        assert len({str(sorted(c.items())) for c in counted.values()}) == 1


def test_wire_bytes_are_not_double_counted_after_restore(tmp_path):
    algorithm = ALGORITHMS["dpsgd"]
    blocks = [[0, 1, 2], [3, 4, 5]]

    def rank(placement, transport, rounds=4):
        net, state = begun(algorithm, placement, transport)
        state = run(algorithm, net, state, 0, 2)
        table = checkpoint.capture_table(state, net, 2)
        net, state = begun(algorithm, placement, transport)
        checkpoint.restore(table, state, net)
        run(algorithm, net, state, 2, rounds)
        return net.meter.wire_bytes, transport.handed

    results = in_threads(blocks, rank)
    assert sum(counted for counted, _ in results) == sum(handed for _, handed in results)


@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_file_holds_tensors_and_plain_types_only(name, tmp_path):
    """torch's safe mode reads it; every tensor of the state is there, the optimizer's too."""
    net, state = written(ALGORITHMS[name], tmp_path / "a" / "b.pt")  # makes the folder
    table = torch.load(tmp_path / "a" / "b.pt", weights_only=True)
    assert table == table | {"n": N, "round": 3, "version": checkpoint.VERSION}
    leaves = tree.leaves(state)
    assert table["leaves"].keys() == leaves.keys()
    assert any(key.startswith("opt.") for key in leaves)
    assert all(torch.equal(table["leaves"][key], leaf) for key, leaf in leaves.items())
    before = {key: leaf.clone() for key, leaf in table["leaves"].items()}
    copied = checkpoint.capture_table(state, net, 3)
    run(ALGORITHMS[name], net, state, 3, 5)
    assert all(torch.equal(copied["leaves"][key], leaf) for key, leaf in before.items()), (
        "the table is a view of the state"
    )


def test_crash_while_writing_keeps_previous_checkpoint(tmp_path, monkeypatch):
    path = tmp_path / "c.pt"
    written(ALGORITHMS["dpsgd"], path, rounds=2)
    whole = path.read_bytes()

    def half(table, file):
        file.write(b"half")
        raise OSError("disk full")

    monkeypatch.setattr(torch, "save", half)
    with pytest.raises(OSError, match="disk full"):
        written(ALGORITHMS["dpsgd"], path)
    assert path.read_bytes() == whole
    monkeypatch.undo()
    replaced = []
    monkeypatch.setattr(os, "fsync", lambda fd: replaced.append(path.read_bytes() == whole))
    written(ALGORITHMS["dpsgd"], path)
    assert replaced == [True], "the old file stands until the new one is on disk"
    assert checkpoint.read(path)["round"] == 3
    assert sorted(p.name for p in tmp_path.iterdir()) == ["c.pt"]


def test_full_disk_raises_and_keeps_previous_checkpoint(tmp_path):
    path, wide = tmp_path / "c.pt", {"version": checkpoint.VERSION, "x": torch.ones(100_000)}
    checkpoint.write(path, wide)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (50_000, limits[1]))
    try:
        with pytest.raises(OSError, match=r"checkpoint .*c\.pt could not be written \(.*File too large.*is unchanged"):
            checkpoint.write(path, wide)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)
    assert torch.equal(checkpoint.read(path)["x"], wide["x"])
    with pytest.raises(OSError, match=r"could not be written \(.*the folder is writable"):
        checkpoint.write(path / "below" / "d.pt", wide)
    assert [p.name for p in tmp_path.iterdir()] == ["c.pt"]


def test_checksum_detects_flipped_bit(tmp_path):
    path = tmp_path / "é ☃" / "c.pt"
    checkpoint.write(path, {"version": checkpoint.VERSION, "x": torch.ones(1000)})
    content = bytearray(path.read_bytes())
    content[content.index(torch.ones(1000).numpy().tobytes()) + 2] ^= 1
    path.write_bytes(content)
    with pytest.raises(
        ValueError, match=r"c\.pt cannot be read as a checkpoint \(the checksum of its part .* is wrong"
    ):
        checkpoint.read(path)


# -- refusals ------------------------------------------------------------------------------------------------------------


def test_missing_checkpoint_error_names_the_path(tmp_path):
    with pytest.raises(FileNotFoundError, match="no checkpoint at .*nothing.pt"):
        checkpoint.read(tmp_path / "nothing.pt")


@pytest.mark.parametrize(
    ("content", "says"),
    [
        ({"version": 0}, r"d\.pt is a checkpoint of version 0.*reads versions 1 to 21"),
        ({"weights": torch.zeros(1)}, r"d\.pt is a file of torch.save, but not a gossip checkpoint"),
        ([1, 2], "not a gossip checkpoint"),
    ],
    ids=["old", "foreign", "list"],
)
def test_another_version_or_a_foreign_file_is_refused(content, says, tmp_path):
    torch.save(content, tmp_path / "d.pt")
    with pytest.raises(ValueError, match=says):
        checkpoint.read(tmp_path / "d.pt")


def test_read_does_not_execute_pickled_code(tmp_path):
    torch.save({"version": checkpoint.VERSION, "evil": os.system}, tmp_path / "e.pt")
    with pytest.raises(Exception, match="[Ww]eights.only"):
        checkpoint.read(tmp_path / "e.pt")


def test_restore_rejects_different_worker_count(tmp_path):
    written(ALGORITHMS["dpsgd"], tmp_path / "f.pt")
    for n in (4, 9):
        net = Network(graphs.static(graphs.metropolis(graphs.ring(n))))
        state = ALGORITHMS["dpsgd"].init(torch.zeros(n, D, dtype=torch.float64), net)
        with pytest.raises(ValueError, match=rf"holds n=6 workers and this run has n={n}. Resume with the same n"):
            checkpoint.restore(checkpoint.read(tmp_path / "f.pt"), state, net)


def restored(saved, wanted, path, d=D):
    written(saved, path)
    net, state = begun(wanted, d=d)
    before = {k: v.clone() for k, v in tree.leaves(state).items()}
    try:
        checkpoint.restore(checkpoint.read(path), state, net)
    except ValueError:
        assert all(torch.equal(v, before[k]) for k, v in tree.leaves(state).items()), (
            "a refused restore changed the state"
        )
        raise


@pytest.mark.parametrize("cls", variants.ALGORITHMS)
def test_every_algorithm_resumes_with_half_the_workers(cls):
    """DECOR's keys, of which a worker has one for each neighbour, did not fit."""
    algorithm, b = cls(**needed(cls)), torch.arange(8.0)[:, None]
    makers = (graphs.ring, graphs.relay_tree, graphs.one_peer_exponential, graphs.complete)
    make = next(m for m in makers if all(variants.accepts(algorithm, graphs.as_schedule(m(n))) for n in (8, 4)))
    net, half = (Network(graphs.as_schedule(make(n))) for n in (8, 4))
    *_, (_, state) = lockstep(algorithm, lambda x, step: x - b, net, algorithm.init(torch.zeros(8, 20), net), 5)
    with pytest.warns(UserWarning, match="of n=8 workers is resumed by n=4"):
        table = checkpoint.reshard(checkpoint.capture_table(state, net, 5), algorithm, half.schedule)
    state = algorithm.init(torch.zeros(4, 20), half)
    assert checkpoint.restore(table, state, half) == 5
    *_, (_, state) = lockstep(algorithm, lambda x, step: x - b[:4], half, state, 9, 5)
    assert algorithm.params(state).isfinite().all()


@pytest.mark.parametrize(
    ("saved", "wanted", "leaf"),
    [("dpsgd", "choco", "hat"), ("choco", "dpsgd", "hat"), ("tracking", "dpsgd", "y"), ("sgp", "tracking", "y")],
)
def test_restore_rejects_different_algorithm(saved, wanted, leaf, tmp_path):
    algorithms = {k: type(a)() for k, a in ALGORITHMS.items()}
    with pytest.raises(ValueError, match=rf"{leaf}.*Resume with the same algorithm"):
        restored(algorithms[saved], algorithms[wanted], tmp_path / "g.pt")


def test_legacy_choco_checkpoint_loads():
    """It has one more leaf, the scratch space for x − x̂."""
    algorithm, net = gossip.Choco(), Network(graphs.as_schedule(graphs.ring(4)))
    state = algorithm.init(torch.rand(4, 5), net)
    table = checkpoint.capture_table(state, net, 3)
    table["leaves"]["r"] = torch.ones(4, 5)
    again = algorithm.init(torch.zeros(4, 5), net)
    assert checkpoint.restore(table, again, net) == 3
    assert torch.equal(again.x, state.x)


def test_restore_rejects_different_model_size(tmp_path):
    with pytest.raises(
        ValueError,
        match=r"rows of shape \(5,\) for x, and this run needs float64 rows of shape \(7,\). Resume with the same",
    ):
        restored(gossip.DPSGD(), gossip.DPSGD(), tmp_path / "h.pt", d=7)


@pytest.mark.parametrize(("saved", "wanted"), [(ADAM, MOMENTUM), (MOMENTUM, ADAM)])
def test_restore_rejects_different_optimizer(saved, wanted, tmp_path):
    with pytest.raises(ValueError, match="Resume with the same optimizer"):
        restored(gossip.DPSGD(saved), gossip.DPSGD(wanted), tmp_path / "i.pt")


def test_restore_rejects_added_or_removed_scheduler(tmp_path):
    ticking = gossip.scheduled(MOMENTUM, functools.partial(torch.optim.lr_scheduler.StepLR, step_size=2))
    for saved, wanted in ((ticking, MOMENTUM), (MOMENTUM, ticking)):
        with pytest.raises(ValueError, match="scheduler"):
            restored(gossip.DPSGD(saved), gossip.DPSGD(wanted), tmp_path / "j.pt")


@pytest.mark.parametrize(
    ("field", "change", "told"),
    [
        ("n", lambda n: 8, "n is 8, and was 6"),
        ("round", lambda n: -1, "round is -1, and was 3"),
        ("leaves.x", lambda x: x[:5], r"leaves.x is float64 \(5, 5\) \w+, and was float64 \(6, 5\) \w+"),
        ("leaves.x", lambda x: x * torch.nan, "leaves.x is float64"),
        ("leaves.opt.momentum_buffer", None, r"momentum_buffer is missing, and was float64 \(6, 5\)"),
        ("meter.counts", lambda c: -c, "meter.counts is int64"),
        ("plain.opt.group.lr", lambda lr: "fast", "plain.opt.group.lr is 'fast', and was 0.05"),
    ],
)
def test_modified_checkpoint_error_names_the_field(field, change, told, tmp_path):
    written(gossip.DPSGD(MOMENTUM), tmp_path / "c.pt")
    whole = torch.load(tmp_path / "c.pt", weights_only=True)
    parts = field.split(".", 2 if "leaves.opt" in field else -1) if "leaves" not in field else field.split(".", 1)
    inside = whole
    for part in parts[:-1]:
        inside = inside[part]
    if change is None:
        del inside[parts[-1]]
    else:
        inside[parts[-1]] = change(inside[parts[-1]])
    torch.save(whole, tmp_path / "c.pt")
    with pytest.raises(gossip.CheckpointError, match=f"was changed after it was saved: .*{told}"):
        checkpoint.read(tmp_path / "c.pt")
    if field != "plain.opt.group.lr":
        checkpoint.write(tmp_path / "c.pt", {k: v for k, v in whole.items() if k != "seal"})
        net, state = begun(gossip.DPSGD(MOMENTUM))
        with pytest.raises(gossip.CheckpointError, match=parts[-1].rpartition(".")[2] if field[0] != "m" else "meter"):
            checkpoint.restore(checkpoint.read(tmp_path / "c.pt"), state, net)


def test_keep_retains_previous_checkpoints(tmp_path):
    for k in range(5):
        checkpoint.write(tmp_path / "run.pt", {"version": checkpoint.VERSION, "round": k}, keep=2)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["run.1.pt", "run.2.pt", "run.pt"]
    assert [checkpoint.read(tmp_path / f"run{k}.pt")["round"] for k in ("", ".1", ".2")] == [4, 3, 2]


def test_fuzzed_checkpoints_are_rejected_or_load_unchanged():
    assert fuzzed.fuzz(200, seed=1) == []
