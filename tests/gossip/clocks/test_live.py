"""The live clock: sums conserved to rounding while everybody moves, at any speed, with pauses, deaths and returns."""

import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
import torch
import torch.distributed as dist

import gossip
import graphs
from gossip.clocks.live.checks import edges_of
from gossip.clocks.live.clock import Live
from gossip.clocks.live.edge import Edge
from gossip.clocks.live.pair import refuse_unless_pairwise
from gossip.clocks.live.protocol import MODEL, STATUSES
from tests.support import PATIENCE, launch, script, slow_unless, until, values
from tests.support.live_threads import Pairs, chat_in_step, start, step_and_exchange, together
from tests.support.pace import Pace


def chat(worker, steps, seconds=0.0):
    """Step with zero gradients and exchange if that is possible, until all workers together have stepped often enough."""
    while worker.total < steps:
        with worker.hold():
            worker.stepped()
        worker.exchange()
        time.sleep(seconds)


@pytest.mark.parametrize(
    ("topology", "compressor"),
    [
        (graphs.star(4), None),
        (graphs.complete(4), gossip.TopK(0.4)),
        slow_unless(False, graphs.complete(4), None),
        slow_unless(False, graphs.star(4), gossip.Sign()),
    ],
    ids=["star", "complete, top-k", "complete", "star, signs"],
)
def test_live_gossip_conserves_sum_and_approaches_consensus(topology, compressor):
    def act(worker):
        chat_in_step(worker, 100)
        return worker.finish(rounds=0)

    algorithm = gossip.DPSGD() if compressor is None else gossip.Choco(compressor=compressor)
    reports, x = together(topology, act, algorithm=algorithm)
    before = start(topology.n)
    assert torch.allclose(x.sum(0), before.sum(0), rtol=0, atol=1e-12)
    assert gossip.consensus_distance(x) < 0.5 * gossip.consensus_distance(before)
    assert sum(r["exchanges"] for r in reports) == sum(r["answers"] for r in reports) > 20
    assert all(r["lost"] == {} for r in reports)
    bits = 7 * 64 if compressor is None else compressor(before[:1], torch.zeros(1, dtype=torch.int64)).bits
    assert sum(r["bits"] for r in reports) == bits * 2 * sum(r["exchanges"] for r in reports)


def test_exchange_uses_snapshots_despite_concurrent_updates():
    """x_i and x_j move while the answer is on its way; each still gets half the difference of the snapshots 0 and 8."""
    asked = threading.Event()

    def act(worker):
        if worker.rank == 0:
            with worker.hold() as x:  # the thread that would apply the answer has to wait
                worker.exchange()
                x.add_(100.0)
            asked.set()
        else:
            asked.wait(PATIENCE)
            worker._wait_for(lambda: worker.answers == 1, PATIENCE)
            with worker.hold() as x:
                x.sub_(50.0)
        return worker.finish(rounds=0)

    _, x = together(graphs.path(2), act, x=torch.tensor([[0.0], [8.0]], dtype=torch.float64))
    assert x.tolist() == [[104.0], [-46.0]]


def test_finish_runs_gossip_rounds_to_near_consensus():
    _, x = together(graphs.ring(5), lambda worker: worker.finish())
    before = start(5)
    assert torch.allclose(x.sum(0), before.sum(0), rtol=0, atol=1e-12)
    assert 0 < gossip.consensus_distance(x) < 1.1e-4 * gossip.consensus_distance(before)
    _, x = together(graphs.ring(5), lambda worker: worker.finish(rounds=3))
    W = graphs.metropolis(graphs.ring(5)).to_dense()
    assert torch.allclose(x, W @ W @ W @ before, rtol=0, atol=1e-12)


def test_dropped_exchanges_conserve_the_sum():
    def act(worker):
        chat_in_step(worker, 200)
        return worker.finish(rounds=0)

    reports, x = together(graphs.ring(4), act, drop=0.5)
    assert torch.allclose(x.sum(0), start(4).sum(0), rtol=0, atol=1e-12)
    lost, kept = (sum(r[name] for r in reports) for name in ("dropped", "exchanges"))
    assert 0.3 < lost / (lost + kept) < 0.7


@pytest.mark.parametrize("stall", ["holds its model", "is silent"])
def test_stalled_neighbour_does_not_block_exchange_with_another(stall, monkeypatch):
    monkeypatch.setattr("gossip.clocks.live.liveness.compute_heartbeat_interval", lambda timeout: 0.02)
    monkeypatch.setattr(Live, "_overdue_after", PATIENCE if stall == "holds its model" else 0.1)
    served = threading.Event()

    def act(worker):
        if worker.rank == 1:
            if stall == "is silent":
                worker._heartbeat.stop()
            with worker.hold():
                worker.barrier.wait()
                assert served.wait(PATIENCE)
        else:
            worker.barrier.wait()
        if worker.rank == 0:
            worker.cut = lambda: frozenset({(0, 2)})
            assert worker.exchange()
            worker.edges[1].begun -= PATIENCE
            worker.cut = frozenset
            until(lambda: worker.edges[2].number or worker.exchange())
            served.set()
        return worker.finish(rounds=0)

    reports, _ = together(graphs.star(3), act)
    assert [report["answers"] for report in reports] == [0, 1, 1]


def test_a_link_that_is_cut_carries_nothing():
    def act(worker):
        chat(worker, 200)
        return worker.finish(rounds=0)

    x = torch.tensor([[0.0], [0.0], [3.0]], dtype=torch.float64)
    reports, x = together(graphs.path(3), act, x=x, cut=lambda: frozenset({(1, 2)}))
    assert x.tolist() == [[0.0], [0.0], [3.0]]
    assert reports[2]["exchanges"] == reports[2]["answers"] == 0


def test_finish_waits_for_slow_workers_and_reports_step_shares():
    def act(worker):
        for _ in range(10 * (worker.rank + 1)):
            with worker.hold():
                worker.stepped()
            worker.exchange()
            time.sleep(0.002)
        return worker.finish(rounds=0)

    reports, _ = together(graphs.path(4), act)
    assert [r["steps"] for r in reports] == [10, 20, 30, 40]
    assert all(r["share"] == [0.1, 0.2, 0.3, 0.4] for r in reports)
    assert all(r["staleness/gradient/max"] >= r["staleness/gradient/mean"] >= 0 for r in reports)


def test_reweighting_scale_is_inverse_to_step_count_and_capped():
    worker = object.__new__(Live)
    worker.rank, worker.step_counts = 1, torch.tensor([10, 30, 20])
    assert worker.scale() == pytest.approx(20 / 30)
    worker.step_counts = torch.tensor([1000, 1, 999])
    assert worker.scale() == 8.0  # 666 without the bound
    worker.step_counts = torch.tensor([0, 0, 0])
    assert worker.scale() == 1.0


def connected(rank, size, folder):
    return Live(gossip.DPSGD(), start(size)[rank : rank + 1], graphs.complete(size), rank, str(folder / "live"))


def assert_conserved(rows):
    total = start(len(rows)).sum(0)
    assert float((torch.cat(rows).sum(0) - total).abs().max() / total.abs().max()) < 1e-6


def with_a_slow_one(rank, size, store, folder, exchanges):
    """A step of worker 0 lasts until the others have taken twenty, so the run cannot end if they wait for it."""
    worker = connected(rank, size, folder)
    while worker.total < exchanges:
        step_and_exchange(worker)
        if rank == 0:
            goal = min(worker.total + 20, exchanges)
            until(lambda goal=goal: worker.total >= goal)
    return worker.finish(rounds=0), worker.x


def with_a_signal(rank, size, store, folder, number, seconds=0.0):
    """Worker 3 signals itself amid its exchanges. The others then take 200 steps each, and continue it `seconds` later."""
    worker = connected(rank, size, folder)
    (folder / f"{rank}.new").write_text(str(os.getpid()))
    (folder / f"{rank}.new").rename(folder / f"{rank}.pid")
    until(lambda: len(list(folder.glob("*.pid"))) == size)
    pid = int((folder / "3.pid").read_text())
    for _ in range(20):
        step_and_exchange(worker)
    if rank == 3:
        os.kill(pid, number)
        return worker.finish(rounds=0), worker.x
    if number == signal.SIGSTOP:
        until(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    for _ in range(200):
        step_and_exchange(worker)
    (folder / f"{rank}.done").touch()
    if (rank, number) == (0, signal.SIGSTOP):
        until(lambda: len(list(folder.glob("*.done"))) == size - 1)
        time.sleep(seconds)
        os.kill(pid, signal.SIGCONT)
    return worker.finish(rounds=10 if number == signal.SIGKILL else 0), worker.x


@pytest.mark.integration
@pytest.mark.parametrize("exchanges", [400, pytest.param(10_000, marks=pytest.mark.slow)])
def test_processes_of_any_speed_conserve_the_sum(tmp_path, exchanges):
    reports, rows = zip(*values(launch(with_a_slow_one, 4, tmp_path, tmp_path, exchanges)))
    assert_conserved(rows)
    done = sum(r["exchanges"] for r in reports)
    assert done == sum(r["answers"] for r in reports) >= 0.6 * exchanges  # two that begin at once are one
    assert reports[0]["steps"] <= exchanges / 20 + 1
    assert gossip.consensus_distance(torch.cat(rows)) < 1e-12


@pytest.mark.integration
@pytest.mark.parametrize("seconds", [0.0, pytest.param(5.0, marks=pytest.mark.slow)])
def test_paused_worker_does_not_block_the_others(tmp_path, seconds):
    reports, rows = zip(*values(launch(with_a_signal, 4, tmp_path, tmp_path, signal.SIGSTOP, seconds)))
    assert_conserved(rows)
    assert all(r["lost"] == {} for r in reports)
    assert sum(r["exchanges"] for r in reports[:3]) > 300


@pytest.mark.slow  # tests/experiments/runners/test_faults.py has a death in a live run, and the next test
def test_survivors_reach_consensus_after_worker_death(tmp_path):
    outcomes = launch(with_a_signal, 4, tmp_path, tmp_path, signal.SIGKILL)
    assert outcomes[3].exitcode == -signal.SIGKILL
    survivors = values(outcomes[:3])
    assert all(list(report["lost"]) == [3] for report, _ in survivors)
    x = torch.cat([row for _, row in survivors])
    assert gossip.consensus_distance(x) < 1e-6  # 600 exchanges and 10 rounds among three
    assert bool((x.abs() < start(4).abs().max()).all())


def restarted(rank, size, store, folder):
    """Worker 2 kills itself and comes back as the process of rank 3, from far away."""
    torch.set_num_threads(1)
    place, back = str(Path(folder, "live")), rank == 3
    until(lambda: not back or Path(folder, "2.pid").exists())
    x = torch.tensor([[(0.0, 3.0, 9.0, 1e6)[rank]]], dtype=torch.float64)
    options = {"returning": frozenset({2}), "restarts": int(back)}
    worker = Live(gossip.DPSGD(), x, graphs.ring(3), rank - back, place, **options)
    with worker.hold():
        taken = float(worker.x)
    if rank == 2:
        until(lambda: len(list(Path(folder).glob("*.ready"))) == 2)
        Path(folder, "2.pid").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    Path(folder, f"{rank}.ready").touch()
    until(Path(folder, "3.ready").exists)  # else the others might finish before it is back
    for _ in range(200):
        step_and_exchange(worker)
    return worker.finish(), worker.x, taken


@pytest.mark.integration
def test_restarted_worker_rejoins_with_a_neighbours_model(tmp_path):
    outcomes = launch(restarted, 4, tmp_path, str(tmp_path))
    assert outcomes.pop(2).exitcode == -signal.SIGKILL
    said = values(outcomes)
    assert said[2][2] < 10  # a neighbour's, not its own
    rows = torch.cat([row for _, row, _ in said])
    assert gossip.consensus_distance(rows) < 1e-3
    assert all(r["lost"] == {} for r, _, _ in said)
    assert said[2][0]["exchanges"] + said[2][0]["answers"] > 10


def wrapped(rank, size, store, pace, choco, reweight):
    """Least squares whose workers disagree: worker i pulls its model to b_i = i."""
    torch.set_num_threads(1)
    transport = gossip.connect(rank, size, store)
    torch.manual_seed(rank)
    model = torch.nn.Linear(1, 2).double()
    inner = torch.optim.SGD(model.parameters(), lr=0.03)
    algorithm = gossip.Choco(compressor=gossip.TopK(0.5), gamma=0.7) if choco else gossip.DPSGD()
    options = {"transport": transport, "clock": "live", "reweight": reweight}
    optimizer = gossip.wrap(inner, algorithm, graphs.complete(size), **options)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10**9)
    target = torch.full((1, 2), float(rank), dtype=torch.float64)
    ones = torch.ones(1, 1, dtype=torch.float64)
    while optimizer.total < 530:
        optimizer.zero_grad()
        loss = (model(ones) - target).square().sum() / 4
        loss.backward()
        optimizer.step()
        scheduler.step()
        pace.stepped(optimizer.live)
    pace.leave(rank)
    saved = optimizer.state_dict()
    report = optimizer.finish()
    with pytest.raises(RuntimeError, match=r"step\(\) was called after finish\(\)"):
        optimizer.step()
    distance = optimizer.consensus_distance()
    reached = float(model(ones).detach().mean())
    optimizer.load_state_dict(saved)
    assert torch.equal(optimizer.live.algorithm.params(optimizer.live.state), saved["live"]["leaves"]["x"])
    assert optimizer.param_groups[0]["lr"] == 0.03
    gossip.disconnect()
    return reached, distance, report


@pytest.mark.parametrize("choco", [pytest.param(False, marks=pytest.mark.slow), True], ids=["dense", "top-k"])
def test_wrap_trains_live_and_ends_with_one_model(tmp_path, choco):
    outcomes = values(launch(wrapped, 3, tmp_path, Pace((1, 1, 1)), choco, False))
    assert all(distance < 1e-20 for _, distance, _ in outcomes)
    reached = {x for x, _, _ in outcomes}
    assert max(reached) - min(reached) < 1e-12
    expected = sum(i * share for i, share in enumerate(outcomes[0][2]["share"]))  # 1 if all step equally often
    assert abs(reached.pop() - expected) < 0.3
    assert all(r["averaged"] and sum(r["share"]) == pytest.approx(1) for _, _, r in outcomes)


LOOP = """
import os, sys, time, torch, torch._dynamo, gossip, graphs
trouble, folder = sys.argv[1:]
child = os.fork()
rank = int(child == 0)
said = os.open(f"{folder}/said {rank}", os.O_CREAT | os.O_WRONLY)
os.dup2(said, 1)
os.dup2(said, 2)
transport = gossip.connect(rank, 2, f"file://{folder}/store")
model = torch.nn.Linear(1, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
optimizer = gossip.wrap(optimizer, gossip.DPSGD(), graphs.path(2), clock="live", transport=transport)
for step in range(40):
    model(torch.full((1, 1), float(rank))).square().sum().backward()
    optimizer.step()
    time.sleep(0.005)
    if trouble == "a mistake" and rank == 1 and step == 10:
        raise ValueError("a mistake in the loop")
if trouble == "a mistake":
    print("lost", list(optimizer.finish()["lost"]))
gossip.disconnect()
print("model", model.weight.flatten().tolist(), optimizer.live.all_finished)
if child:
    print("exit code", os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.integration
@pytest.mark.parametrize("trouble", [pytest.param("none", marks=pytest.mark.slow), "a mistake"])
def test_scripts_exit_with_correct_code_without_abort(tmp_path, trouble):
    """In an interpreter of its own, and one forked from it, whose finalization aborts while a thread waits for a message."""
    exitcode, _ = script(LOOP, tmp_path, trouble, str(tmp_path))
    one, two = ((tmp_path / f"said {rank}").read_text() for rank in range(2))
    assert (exitcode, one.splitlines()[-1]) == (0, f"exit code {int(trouble == 'a mistake')}"), (one, two)
    assert "terminate" not in one + two
    if trouble == "none":
        assert one.splitlines()[0] == two.strip()  # the average
        assert "True" in one
    else:
        assert "ValueError: a mistake in the loop" in two
        assert one.startswith("Rank 0 lost rank 1")
        assert "lost [1]" in one.splitlines()
        assert "False" in one


def unfinished(rank, size, store):
    torch.set_num_threads(1)
    transport = gossip.connect(rank, size, store)
    model = torch.nn.Linear(1, 2)
    with torch.no_grad():
        model.bias.fill_(rank)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    gossip.wrap(inner, gossip.DPSGD(), graphs.ring(size), clock="live", transport=transport, broadcast=False)
    time.sleep(0.2 * rank)
    gossip.disconnect()
    return model.bias.tolist(), [thread.name for thread in threading.enumerate() if "gossip with" in thread.name]


@pytest.mark.integration
def test_disconnect_finishes_unreferenced_live_run(tmp_path):
    assert values(launch(unfinished, 3, tmp_path)) == [([1.0, 1.0], [])] * 3


def automatic(rank, size, store):
    """γ by the probe, of a compressor that needs the layout of the model."""
    torch.set_num_threads(1)
    transport = gossip.connect(rank, size, store)
    torch.manual_seed(rank)
    model = torch.nn.Linear(8, 10)
    algorithm = gossip.Choco(compressor=gossip.PerLayer(gossip.TopK(0.7)), gamma="auto")
    options = {"transport": transport, "clock": "live", "broadcast": False}
    optimizer = gossip.wrap(
        torch.optim.SGD(model.parameters(), lr=0.0), algorithm, graphs.path(size), model=model, **options
    )
    before = optimizer.consensus_distance()
    while optimizer.live.exchanges + optimizer.live.answers < 100:
        optimizer.step()
        time.sleep(0.001)
    after = optimizer.consensus_distance()
    report = optimizer.finish()
    assert optimizer.finish()["averaged"] == report["averaged"]
    with optimizer.average_model():
        assert torch.equal(model.weight.detach().flatten(), optimizer.live.x[0, :80])
    algorithm = optimizer.live.algorithm
    layout = algorithm.compressor.layout
    gossip.disconnect()
    return algorithm.step, after / before, layout is not None


@pytest.mark.integration
def test_live_run_resolves_auto_gamma_and_binds_layout(tmp_path):
    for gamma, shrunk, bound in values(launch(automatic, 2, tmp_path)):
        assert 0.05 < gamma <= 1
        assert shrunk < 0.1
        assert bound


@pytest.mark.slow
def test_reweighting_reduces_bias_towards_fast_workers(tmp_path):
    """Worker 0 steps most often, so that D-PSGD ends near Σ share_i b_i; with `reweight` nearer to the mean 1."""
    biased = values(launch(wrapped, 3, tmp_path, Pace((1, 3, 3)), False, False))[0]
    mended = values(launch(wrapped, 3, tmp_path, Pace((1, 3, 3)), False, True))[0]
    share = biased[2]["share"]
    expected = sum(i * s for i, s in enumerate(share))
    assert share[0] > 0.5
    assert abs(biased[0] - expected) < 0.3
    assert abs(mended[0] - 1) < 0.5 * abs(biased[0] - 1)


def test_live_clock_rejects_incompatible_algorithms_and_options():
    with pytest.raises(gossip.Incompatible, match="AllReduce averages over all workers"):
        refuse_unless_pairwise(gossip.AllReduce())
    with pytest.raises(gossip.Incompatible, match="GradientTracking has no overlapped form"):
        refuse_unless_pairwise(gossip.GradientTracking())
    with pytest.raises(gossip.Incompatible, match="matrix that is static"):
        edges_of(graphs.one_peer_exponential(4))
    with pytest.raises(gossip.Incompatible, match="directed topology"):
        Live(gossip.DPSGD(), torch.zeros(1, 2), graphs.exponential(8), 0, "nowhere")
    with pytest.raises(gossip.Incompatible, match="2 components"):
        Live(gossip.DPSGD(), torch.zeros(1, 2), graphs.from_edges([(0, 1), (2, 3)]), 0, "nowhere")
    with pytest.raises(ValueError, match=r"drop must be .*got 1\.5"):
        Live(gossip.DPSGD(), torch.zeros(1, 2), graphs.ring(3), 0, "nowhere", drop=1.5)
    with pytest.raises(ValueError, match="rank must be .* 0…2"):
        Live(gossip.DPSGD(), torch.zeros(1, 2), graphs.ring(3), 3, "nowhere")
    model = torch.nn.Linear(1, 1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(ValueError, match="clock='sundial'"):
        gossip.wrap(inner, gossip.DPSGD(), graphs.ring(3), clock="sundial")
    with pytest.raises(ValueError, match="cannot be used with reweight=True"):
        gossip.wrap(inner, gossip.DPSGD(), graphs.ring(3), reweight=True, interval=1.0)
    with pytest.raises(gossip.Incompatible, match="always overlap"):
        gossip.wrap(inner, gossip.DPSGD(), graphs.ring(3), clock="live", overlap=True)


def test_edges_of_recovers_topology_from_mixing_matrix():
    topology = edges_of(graphs.static(graphs.metropolis(graphs.star(5))))
    assert torch.equal(topology.edge_index, graphs.star(5).edge_index)


# -- any algorithm, by its own maps --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "algorithm",
    [
        slow_unless(False, gossip.Choco(compressor=gossip.TopK(0.4), gamma=0.5)),  # the first test above has it, too
        slow_unless(False, gossip.DeepSqueeze(compressor=gossip.QSGD(levels=7), gamma=0.5)),
        slow_unless(False, gossip.MoniquaSGD(theta=8.0)),
        slow_unless(False, gossip.SGP()),
        Pairs(),
    ],
    ids=lambda algorithm: type(algorithm).__name__,
)
def test_every_algorithm_with_an_overlapped_form_runs_live(algorithm):
    def act(worker):
        chat_in_step(worker, 100)
        return worker.finish(rounds=0)

    reports, x = together(graphs.ring(4), act, algorithm=algorithm)
    before = start(4)
    assert torch.allclose(x.sum(0), before.sum(0), rtol=0, atol=1e-12)
    assert gossip.consensus_distance(x) < 0.2 * gossip.consensus_distance(before)
    assert sum(r["exchanges"] for r in reports) > 20


def test_choco_keeps_a_public_copy_for_each_edge():
    """x̂ at one end is what the other end has summed up of it."""
    copies = {}

    def act(worker):
        chat_in_step(worker, 100)
        report = worker.finish(rounds=0)
        copies[worker.rank] = {peer: (edge.memory["hat"], edge.memory["lag"]) for peer, edge in worker.edges.items()}
        return report

    together(graphs.ring(3), act, algorithm=gossip.Choco(compressor=gossip.TopK(0.4), gamma=0.5))
    for i, j in [(0, 1), (1, 2), (2, 0)]:
        (hat_i, lag_i), (hat_j, lag_j) = copies[i][j], copies[j][i]
        assert hat_i.abs().max() > 0
        assert torch.allclose(lag_i, (hat_j - hat_i) / 2, rtol=0, atol=1e-12)
        assert torch.allclose(lag_j, -lag_i, rtol=0, atol=1e-12)


def test_a_worker_whose_model_is_not_finite_sends_nothing_and_is_named():
    def act(worker):
        if worker.rank == 1:
            with worker.hold() as x:
                x.fill_(torch.nan)
            with pytest.raises(ValueError, match=r"Rank 1 \(worker 1\) at step 0 has NaN"):
                worker.exchange()
            worker.leave()
            return None
        return worker.finish(rounds=0)

    (report, _), x = together(graphs.path(2), act)
    assert x[0].isfinite().all()
    assert list(report["lost"]) == [1]


FORGED = {
    "another sender": "sent a header that says that it comes from worker 2",
    "an unknown kind": "sent a header that has the unknown kind 77",
    "2^50 steps": f"sent a header that claims {2**50} steps of worker 2",
    "steps below zero": "sent a header that claims -1 steps of worker 2",
    "an unknown state": "sent a header that gives worker 2 the unknown state -5",
    "a restart that was not announced": "sent a header that gives worker 2 the unknown state 3",
    "a jump": "sent its message of exchange 1000000",
    "a longer body": "announced a message of 121 bytes",
}


@pytest.mark.parametrize(("wrong", "as_note"), [*((wrong, False) for wrong in FORGED), ("2^50 steps", True)])
def test_invalid_header_closes_only_the_affected_edge(wrong, as_note):
    """Worker 1 of a path of three speaks nonsense to 0 once; these part, and 1 and 2 go on."""

    def act(worker):
        chat(worker, 30, 0.001)
        if worker.rank == 1:
            with worker.lock:
                forge(worker, worker.edges[0])
            worker._wait_for(lambda: 0 in worker.lost, PATIENCE)
        elif worker.rank == 0:
            worker._wait_for(lambda: 1 in worker.lost, PATIENCE)
        met = worker.exchanges + worker.answers
        chat(worker, worker.total + 100, 0.002)
        report = worker.finish(rounds=0)
        return report, worker.step_counts.tolist(), report["exchanges"] + report["answers"] - met

    def forge(worker, edge):
        body = torch.zeros(64 + 7 * 8, dtype=torch.uint8)
        header = worker.progress.make_header(MODEL, 10**6, len(body))
        place, value = {
            "another sender": (1, 2),
            "an unknown kind": (0, 77),
            "2^50 steps": (3 + 2, 2**50),
            "steps below zero": (3 + 2, -1),
            "an unknown state": (3 + 3 + 2, -5),
            "a restart that was not announced": (3 + 3 + 2, STATUSES),
            "a jump": (2, 10**6),
            "a longer body": (-3, 121),
        }[wrong]
        header[place] = value
        if as_note:
            edge.send_note(header)
        else:
            edge.send(header, body)

    said, x = together(graphs.path(3), act)
    reports, known, exchanges = zip(*said)
    assert f"worker 1 {FORGED[wrong]}" in reports[0]["lost"][1]
    assert [list(report["lost"]) for report in reports] == [[1], [0], []]
    assert max(map(max, known)) < 1000  # nothing of it was believed
    assert exchanges[0] == 0
    assert exchanges[2] > 0
    assert x.isfinite().all()


def test_nonfinite_worker_is_excluded_from_final_mixing():
    def act(worker):
        chat(worker, 30, 0.001)
        if worker.rank != 1:
            return worker.finish()
        with worker.hold() as x:
            x.fill_(torch.inf)
        with pytest.raises(ValueError, match=r"Rank 1 \(worker 1\) at step \d+ has NaN"):
            worker.finish()
        return worker.finish()

    reports, x = together(graphs.ring(3), act)
    assert x[[0, 2]].isfinite().all()
    assert torch.allclose(x[0], x[2])
    assert [list(reports[i]["lost"]) for i in (0, 2)] == [[1], [1]]
    assert not any(report["averaged"] for report in reports)


def test_failed_send_leaves_no_pending_exchange():
    """The worker leaves the step out, and goes on with all neighbours."""
    mended = threading.Event()  # no message may arrive before, as its answer would be refused in a thread

    def act(worker):
        before = worker.x.clone()
        if worker.rank == 1:
            with worker.hold() as x:
                x.fill_(torch.nan)
            with pytest.raises(ValueError, match="Rank 1"):
                worker.exchange()
            with worker.hold() as x:
                x.copy_(before)
            mended.set()
        assert mended.wait(PATIENCE)
        chat(worker, 100, 0.001)
        return worker.finish(rounds=0)

    reports, x = together(graphs.path(2), act)
    assert torch.allclose(x.sum(0), start(2).sum(0), rtol=0, atol=1e-12)
    assert sum(r["exchanges"] for r in reports) == sum(r["answers"] for r in reports) > 0
    assert all(r["lost"] == {} for r in reports)


def test_late_neighbour_does_not_block_other_connections(monkeypatch):
    """The edges of a worker share the connection to the store, and each waits there for its neighbour."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    host = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    stores = [dist.TCPStore("127.0.0.1", host.port, is_master=False) for _ in range(3)]
    net: Any = SimpleNamespace(forget=lambda: None)

    def connect(own, peer):
        edge = Edge(own, peer, net, {})
        edge.connect(dist.PrefixStore("live", stores[own]), "0-0", PATIENCE)
        return edge  # else its connection is closed

    with ThreadPoolExecutor(3) as pool:
        waits = pool.submit(connect, 0, 1)
        met = [*pool.map(connect, (0, 2), (2, 0))]
        assert not waits.done()
        met += [connect(1, 0), waits.result()]
    for sender, receiver in (met[:2], met[2:]):
        sender.send(torch.tensor([sender.peer]))
        receiver.receive(arrived := torch.tensor([-1]))
        assert arrived == sender.peer
