"""Laws of every clock: nothing crosses a cut link in any phase, and gossip alone brings workers closer in any unit of time."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import gossip
import graphs
from experiments.config.options import make_config
from experiments.jobs import job
from gossip.clocks.live import _link
from gossip.clocks.simulated_live.ending import run_final_rounds
from gossip.faults import Cut, Drop, Kill
from tests.support import PATIENCE, simulated_live, until
from tests.support.live_threads import start, together

CLOCKS = {
    "lockstep": {},
    "overlap": {"overlap": True},
    "asynchronous": {"clock": gossip.Asynchronous()},
    "asynchronous without waiting": {"clock": gossip.Asynchronous(wait=False)},
    "live": {"clock": "live"},
}
CUT = Cut((1, 2), 0, 10**6)  # the middle of a path of four


def no_gradient(x, workers, steps):
    return 0 * x


def sum_halves(x):
    return x.view(2, 2, -1).sum(1)


@pytest.mark.parametrize("clock", CLOCKS)
@pytest.mark.parametrize("more", [(), (Kill(2, 2, back=4),)], ids=["alone", "with a restart"])
def test_nothing_crosses_a_cut_in_a_simulation(clock, more):
    x0 = torch.tensor([[1.0], [3.0], [0.0], [0.0], [0.0]])
    ring = graphs.ring(5)
    options = {"x0": x0, "faults": (CUT, Cut((0, 4), 0, 10**6), *more), **CLOCKS[clock]}
    if "asynchronous" in clock:
        with pytest.raises(gossip.Incompatible, match="Use clock=live"):
            list(gossip.simulate(no_gradient, gossip.DPSGD(), ring, 8, **options))
        return
    *_, last = gossip.simulate(no_gradient, gossip.DPSGD(), ring, 8, **options)
    assert last.x.flatten().tolist() == pytest.approx([2, 2, 0, 0, 0])


@pytest.mark.parametrize("clock", ["lockstep", "live"])
def test_worker_that_returns_behind_cuts_is_noted(clock, caplog):
    options = {"x0": torch.zeros(1), "faults": (CUT, Kill(2, 2, back=4)), **CLOCKS[clock]}
    list(gossip.simulate(no_gradient, gossip.DPSGD(), graphs.path(3), 6, **options))
    assert caplog.text.count("Worker 2 returns while its links are cut") == 1


@pytest.mark.parametrize("method", ["algorithm=dpsgd", "algorithm=adpsgd clock=live", "algorithm=choco clock=live"])
def test_nothing_crosses_a_cut_until_the_command_ends(method, tmp_path):
    words = (
        f"{method} task=digits init=independent optimizer.lr=0 dtype=float64 topology=path n=4 rounds=4 cost=wan "
        "faults=cut faults.link=[1,2] faults.round=0 faults.until=1000 track=off progress=false"
    ).split()
    first, *_, last = job.run(make_config(words), tmp_path, keep=True, overrides=words)
    torch.testing.assert_close(sum_halves(last), sum_halves(first))
    assert gossip.consensus_distance(last) < gossip.consensus_distance(first)


@pytest.mark.parametrize("knowing", [range(4), [2]], ids=["all know of it", "one end knows of it"])
def test_nothing_crosses_a_cut_until_real_workers_end(knowing):
    def act(worker):
        if worker.rank in knowing:
            worker.cut = lambda: frozenset({CUT.link})
            worker.exchange()
        return worker.finish()

    reports, x = together(graphs.path(4), act)
    torch.testing.assert_close(x, sum_halves(start(4)).repeat_interleave(2, 0) / 2)
    assert [report["lost"] for report in reports] == [{}] * 4


def test_restarted_real_worker_gets_no_model_across_a_cut(monkeypatch):
    donors = []
    make_handover = gossip.Live._make_handover
    monkeypatch.setattr(
        gossip.Live, "_make_handover", lambda live, peer: donors.append(live.rank) or make_handover(live, peer)
    )
    graph, x, store = graphs.path(3), start(3), torch.distributed.HashStore()
    store.set("restarts/1", "1")

    def work(rank):
        options = {"cut": lambda: frozenset({CUT.link}), "returning": frozenset({1}), "restarts": int(rank == 1)}
        worker = gossip.Live(gossip.DPSGD(), x[[rank]], graph, rank, store, **options)
        worker.finish(rounds=0)
        return worker.x

    with ThreadPoolExecutor(3) as pool:
        assert torch.equal(torch.cat(list(pool.map(work, range(3)))), x[[0, 0, 2]])
    assert donors == [0]


@pytest.mark.parametrize("drop", [0.0, 0.6])
def test_real_and_simulated_final_rounds_suffer_the_same_faults(drop):
    def act(worker):
        if worker.rank == 4:
            worker.barrier.wait()
            return worker.leave()
        worker.barrier.wait()
        until(lambda: worker.progress.lost)
        return worker.finish()

    graph, before = graphs.complete(5), start(5, 20_000)
    reports, x = together(graph, act, before, drop=drop, cut=lambda: frozenset({CUT.link}))
    run = simulated_live.start(gossip.DPSGD(), graph, (CUT, Drop(drop)), no_gradient, before, final_rounds=None)
    run.queue.set_absent(frozenset({4}))
    torch.testing.assert_close(x, run_final_rounds(run))
    assert [report["final rounds"] for report in reports[:4]] == [run.final_rounds] * 4 == [7] * 4  # 2⁻⁷ < 1 %
    bits = sum(report["bits"] for report in reports[:4])
    assert bits == run.net.meter.bits.sum()
    assert (bits == 7 * 10 * 8 * before[0].nbytes) == (drop == 0)


def make_links(kind, unit, n):
    if kind == "narrow":
        return gossip.Links(nic=8 / unit)
    latency = torch.full((n, n), 10.0 * unit, dtype=torch.float64)
    if kind == "near and far":  # so that a quick first exchange misleads
        latency[: n // 2, : n // 2] = latency[n // 2 :, n // 2 :] = unit / 8
    return gossip.Links(latency=latency)


@pytest.mark.parametrize("clock", CLOCKS)
@pytest.mark.parametrize("links", ["far", "narrow", "near and far"])
def test_gossip_ends_closer_to_agreement_whatever_the_unit_of_time(clock, links):
    x0 = start(12)
    ends = []
    for unit in (2.0**-10, 1.0, 2.0**10):  # powers of two round alike
        cost = gossip.Cost(gossip.work.Constant(unit), make_links(links, unit, 12))
        *_, last = gossip.simulate(
            no_gradient, gossip.DPSGD(), graphs.complete(12), 40, x0=x0, cost=cost, **CLOCKS[clock]
        )
        ends.append(last.consensus / float(gossip.consensus_distance(x0)))
    assert ends[0] < 1
    assert ends == pytest.approx([ends[0]] * 3)


def test_real_workers_on_slow_links_begin_one_exchange_and_end_closer_to_agreement(monkeypatch):
    has_arrived = threading.Event()
    receive = _link.Link.receive

    def receive_late(link, lane, *arguments):
        assert lane == _link.NOTES or has_arrived.wait(PATIENCE)
        receive(link, lane, *arguments)

    monkeypatch.setattr(_link.Link, "receive", receive_late)
    monkeypatch.setattr(gossip.Live, "_overdue_after", PATIENCE)  # a busy machine may delay the heartbeats

    def act(worker):
        begun = 0
        for _ in range(3):
            begun += worker.exchange()
            for edge in worker.edges.values():
                edge.begun -= 2 * PATIENCE
        worker.barrier.wait()
        has_arrived.set()
        worker.finish(rounds=0)
        return begun

    begun, x = together(graphs.complete(4), act)
    assert begun == (1,) * 4
    assert gossip.consensus_distance(x) < gossip.consensus_distance(start(4))
