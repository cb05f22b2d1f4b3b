"""The live clock in simulated time does what real workers do."""

import logging
import math
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import pytest
import torch

import gossip
import graphs
from gossip.clocks.live import rules
from gossip.clocks.simulated_live.ending import price_ending, run_final_rounds
from gossip.faults import Cut, Drop, Kill, Pause
from gossip.work import Constant
from tests.support import until
from tests.support.simulated_live import SLOW_LINKS, START, TARGETS, D, gradient, start

MOMENTUM = partial(torch.optim.SGD, lr=0.05, momentum=0.5)


class Scratch(NamedTuple):
    x: torch.Tensor
    sent: torch.Tensor
    opt: Any


@dataclass(frozen=True)
class Own(gossip.DPSGD):
    """It keeps its message in the state without declaring that, and reads the number of the exchange."""

    mixes = ()

    def init(self, x, net):
        return Scratch(x, torch.zeros_like(x), gossip.LocalOptimizer(self.optimizer, x))

    def send(self, state, net):
        net.send(state.sent.copy_(state.x))

    def receive(self, state, net):
        (theirs,) = net.receive_each()
        state.x.add_((theirs[:, 0] - state.sent) * net.weights / (1 + net.round % 3))
        return state


ALGORITHMS = {
    "adpsgd": gossip.ADPSGD(MOMENTUM),
    "rounded": gossip.ADPSGD(MOMENTUM, message_dtype="bfloat16"),
    "sgp": gossip.SGP(MOMENTUM),
    "damsgrad": gossip.DAMSGrad(),
    "choco rand-k": gossip.Choco(MOMENTUM, gossip.RandK(0.3), 0.3),
    "choco signs": gossip.Choco(MOMENTUM, gossip.Sign(bucket=16), 0.5),
    "choco threshold": gossip.Choco(MOMENTUM, gossip.Threshold(0.1), 0.5),
    "deepsqueeze": gossip.DeepSqueeze(MOMENTUM, gossip.TopK(0.5), 0.1),
    "moniqua": gossip.MoniquaSGD(MOMENTUM, theta=30.0),
    "own": Own(MOMENTUM),
}


def simulate(algorithm, graph, rounds, task=gradient, x0=START, **options):
    return list(gossip.simulate(task, algorithm, graph, rounds, x0=x0, clock="live", **options))


def count_as_large(monkeypatch, size):
    """From this size on, messages need a handshake and are answered in turn."""
    monkeypatch.setattr(rules, "SMALL", size)
    monkeypatch.setattr(rules, "FRAME_BYTES", size)
    monkeypatch.setattr(rules, "EAGER_BYTES", size)


@pytest.mark.parametrize("name", ALGORITHMS)
def test_real_workers_that_step_in_the_same_order_reach_the_same_models_with_the_same_bits(name, tmp_path):
    algorithm, graph, seconds = ALGORITHMS[name], graphs.ring(4), (1.0, 1.1312, 1.7141, 2.9173)
    [*_, last] = simulate(algorithm, graph, 6, cost=gossip.Cost(Constant(seconds)), seed=3, faults=Drop(0.2))

    def connect(rank):
        options = {"seed": 3, "drop": 0.2, "common_start": True}
        return gossip.Live(algorithm, START[None].clone(), graph, rank, str(tmp_path / "store"), **options)

    with ThreadPoolExecutor(4) as pool:
        workers = list(pool.map(connect, range(4)))
        snapshots = [START[None].clone() for _ in workers]
        for _, rank in sorted((step * each, rank) for rank, each in enumerate(seconds) for step in range(1, 25))[:24]:
            g = snapshots[rank] - TARGETS[rank]
            workers[rank].step(lambda x, g=g: g, snapshots[rank])
            workers[rank].exchange()
            until(lambda: all(edge.free for worker in workers for edge in worker.edges.values()))
        reports = list(pool.map(lambda worker: worker.finish(rounds=0), workers))
    torch.testing.assert_close(last.x, torch.cat([worker.x for worker in workers]), rtol=0, atol=1e-12)
    assert last.bits == sum(report["bits"] for report in reports)


def test_message_holds_the_model_as_it_was_sent_and_crossed_requests_are_one_exchange():
    cost = gossip.Cost(links=gossip.Links(latency=10.5))

    def pull(x, workers, steps):
        return -(workers == 0).to(x)[:, None]

    records = simulate(
        gossip.ADPSGD(partial(torch.optim.SGD, lr=1)), graphs.path(2), 12, pull, torch.zeros(1), cost=cost
    )
    assert (records[10].x.flatten().tolist(), records[10].messages) == ([11, 0], 2)
    assert (records[11].x.flatten().tolist(), records[11].messages, records[11].seconds) == ([11.5, 0.5], 4, 12)


def test_hub_with_slow_card_matches_a_plain_loop():
    n, rounds, step, transfer = 5, 40, 0.0311, 8 * D / 5000
    graph = graphs.star(n)
    cost = gossip.Cost(Constant(step), gossip.Links(nic=5000.0))
    [*_, last] = simulate(gossip.ADPSGD(), graph, rounds, cost=cost)

    x, snapshots = START.repeat(n, 1), START.repeat(n, 1)
    asked, choices, out_until, in_spans = {}, [0] * n, [0.0] * n, [[] for _ in range(n)]
    events = [(t * step, 0, i, None, None) for t in range(1, rounds + 1) for i in range(n)]
    sent = []

    def send(now, i, j):
        head = end = max(now, out_until[i])
        out_until[i] = head + transfer
        left = transfer
        for begin, stop in sorted(in_spans[j]):  # it uses the gaps between earlier messages
            if stop > end and left > 1e-12:
                gap = min(left, max(0.0, begin - end))
                left -= gap
                end = end + gap if left <= 1e-12 else stop
        in_spans[j].append((head, end + left))
        sent.append(x[i].clone())
        events.append((end + left, len(sent), j, i, sent[-1]))
        return sent[-1]

    while (event := min(events, key=lambda event: event[:3]))[0] <= rounds * step:
        events[:] = [each for each in events if each is not event]
        now, _, i, sender, model = event
        if sender is None:
            x[i] -= 0.1 * (snapshots[i] - TARGETS[i])
            snapshots[i] = x[i]
            if i not in asked:
                choices[i] += 1
                samples = rules.draw_choices(0, 0, choices[i], torch.tensor([i]))[0]
                j = 0 if i else 1 + int(samples[1] * (n - 1))
                asked[i] = j, send(now, i, j)
        elif asked.get(i, (None,))[0] == sender:
            x[i] += (model - asked.pop(i)[1]) / 2
        else:
            x[i] += (model - send(now, i, sender)) / 2
    assert last.messages == len(sent) < rounds * n / 2
    torch.testing.assert_close(last.x, x, rtol=0, atol=1e-12)


@pytest.mark.parametrize("small", [1 << 20, 0])
@pytest.mark.parametrize("name", ["adpsgd", "choco signs", "choco threshold", "moniqua", "own"])
def test_sum_is_conserved_and_nothing_stays_in_flight(name, small, monkeypatch):
    count_as_large(monkeypatch, small)
    faults = Pause(0, 10.0, round=3), Cut((0, 2), 5, 9), Drop(0.1)
    run = start(ALGORITHMS[name], graphs.star(5), faults, lambda x, *_: 0 * x, TARGETS[:5])
    run.advance(updates=250)
    run.complete_exchanges()
    assert not run._messages
    assert sum(run.queue.exchanges) == sum(run.queue.answers) == run.net.meter.messages.sum() / 2 > 10
    torch.testing.assert_close(run.models.sum(0), TARGETS[:5].sum(0), rtol=0, atol=1e-9)
    assert run.models.std(0).mean() < 0.8 * TARGETS[:5].std(0).mean()


@pytest.mark.parametrize("small", [1 << 20, 0])
@pytest.mark.parametrize("name", ["adpsgd", "choco rand-k", "choco threshold", "moniqua"])
def test_resume_is_exact_with_messages_in_flight(name, small, monkeypatch, tmp_path):
    count_as_large(monkeypatch, small)
    faults = Kill(2, 4, back=14), Pause(1, 6.0, round=9), Drop(0.1)
    whole, first, second = (start(ALGORITHMS[name], graphs.ring(5), faults, reweight=True) for _ in range(3))
    whole.advance(updates=120)
    first.advance(updates=50)
    assert first._messages
    gossip.checkpoint.write(tmp_path / "saved.pt", first.table(10))
    second.restore(gossip.checkpoint.read(tmp_path / "saved.pt", lazy=True))
    second.advance(updates=120)
    assert (second.queue.time, second.net.meter.edges) == (whole.queue.time, whole.net.meter.edges)
    torch.testing.assert_close(second.models, whole.models, rtol=0, atol=1e-14)


def test_checkpoint_of_the_other_clock_or_of_another_graph_is_refused():
    live = start(gossip.DPSGD(), graphs.ring(4))
    atomic = gossip.Asynchronous().start(gossip.DPSGD(), gradient, live.graph.schedule, START.repeat(4, 1))
    for run, other in ((live, atomic), (atomic, live)):
        with pytest.raises(ValueError, match=f"clock={other.queue.clock}"):
            run.restore(other.table())
    with pytest.raises(ValueError, match="another graph"):
        start(gossip.DPSGD(), graphs.star(4)).restore(live.table())


def test_choco_agrees_again_after_a_worker_has_returned():
    choco = gossip.Choco(compressor=gossip.TopK(0.5), gamma=0.5)
    records = simulate(
        choco, graphs.ring(4), 150, lambda x, *_: 0 * x, TARGETS[:4], faults=Kill(2, 5, back=15), every=10
    )
    assert records[0].x[2].isnan().all()
    assert records[-1].consensus < 1e-4


def test_overdue_exchange_frees_the_other_edges():
    run = start(gossip.DPSGD(), graphs.ring(3), Pause(0, 1000.0, round=0), cost=gossip.Cost(Constant(0.3)))
    run.advance(seconds=60.0)
    assert run.queue.steps[0] == 1
    assert run.net.meter.edges[1, 0][0] <= 2 < 150 < run.net.meter.edges[1, 2][0]


def test_hub_reads_and_answers_large_messages_in_turn(monkeypatch):
    def count_exchanges(small):
        count_as_large(monkeypatch, small)
        run = start(gossip.DPSGD(), graphs.star(8), cost=gossip.Cost(Constant(0.05), gossip.Links(nic=80.0 * D)))
        run.advance(seconds=10.0)  # the time of 100 messages
        return sum(run.queue.exchanges[1:])

    # In turn, an exchange takes the time of two messages, unless it crosses one that the hub has begun.
    assert count_exchanges(0) < 60 < 70 < count_exchanges(1 << 20)


@pytest.mark.parametrize(("eager_bytes", "longest"), [(None, 1 << 19), (1 << 16, 8192)])
def test_long_message_waits_for_a_handshake(eager_bytes, longest):
    options = {"cost": gossip.Cost(Constant((1.0, 1e9)), gossip.Links(latency=0.1)), "eager_bytes": eager_bytes}
    for d, seconds in ((longest, 0.2), (longest + 1, 0.6)):
        run = start(gossip.DPSGD(), graphs.path(2), task=lambda x, *_: 0 * x, x=torch.zeros(2, d).double(), **options)
        run.advance(seconds=1.9)
        assert run.queue.reply_seconds[0] == pytest.approx(seconds)


def test_simulate_and_fit_rounds_take_the_former_limit_of_the_handshake():
    run = lambda x, *_: 0 * x, gossip.ADPSGD(), graphs.path(2)
    cost = gossip.Cost(Constant((0.25, 1e9)), gossip.Links(latency=0.1))
    options = {"x0": torch.zeros(25_000), "cost": cost, "clock": "live"}
    messages, rounds = [], []
    for limit in (None, 65536):
        messages.append(next(gossip.simulate(*run, 15, every=15, eager_bytes=limit, **options)).messages)
        rounds.append(gossip.fit_rounds("megabytes:2", *run, eager_bytes=limit, **options))
    # An exchange fits into one step, and with handshakes into three.
    assert messages[0] / messages[1] == pytest.approx(3, rel=0.1)
    assert rounds[1] / rounds[0] == pytest.approx(3, rel=0.1)
    with pytest.raises(TypeError, match='eager_bytes needs clock="live"'):
        next(gossip.simulate(*run, 1, x0=torch.zeros(1), eager_bytes=65536))


def test_interval_and_local_steps_space_the_exchanges():
    cost = gossip.Cost(Constant((0.1, 1e9)))
    for options in ({"interval": 0.5}, {"local_steps": 5}):
        rounds = 50 // options.get("local_steps", 1)
        assert simulate(gossip.ADPSGD(), graphs.path(2), rounds, cost=cost, **options)[-1].messages == 2 * 20


@pytest.mark.parametrize(
    ("name", "budget"), [("adpsgd", "simulated:20"), ("adpsgd", "megabytes:0.005"), ("choco threshold", "simulated:8")]
)
def test_budget_buys_the_longest_run_that_fits(name, budget):
    options = {"x0": START, "clock": "live", "cost": SLOW_LINKS}
    rounds = gossip.fit_rounds(budget, gradient, ALGORITHMS[name], graphs.ring(4), **options)
    *_, fits, too_long = simulate(ALGORITHMS[name], graphs.ring(4), rounds + 1, cost=SLOW_LINKS)
    spent = [each.seconds if "simulated" in budget else each.bits / 32e6 for each in (fits, too_long)]
    assert spent[0] <= gossip.Budget.parse(budget).amount < spent[1]


@pytest.mark.parametrize("drop", [0.0, 0.8])
def test_ending_costs_what_a_budget_expects_and_leaves_one_percent_unless_it_loses_messages(drop):
    run = start(gossip.DPSGD(), graphs.ring(6), (Kill(3, 2), Drop(drop)), final_rounds=None)
    run.advance(updates=60)
    alive = list(run.alive)
    seconds, bits = run.queue.time, run.net.meter.bits[alive].sum()
    price = price_ending(run, {})
    run.complete_exchanges()
    x = run_final_rounds(run)[alive]
    assert (run.queue.time - seconds, (run.net.meter.bits[alive].sum() - bits) / 5) == pytest.approx(price)
    torch.testing.assert_close(x.mean(0), run.models[alive].mean(0))
    rate_of_path = (1 + 2 * math.cos(math.pi / 5)) / 3
    assert run.final_rounds == math.ceil(math.log(0.01) / math.log(rate_of_path))
    assert (gossip.consensus_distance(x) < 1e-4 * gossip.consensus_distance(run.models[alive])) == (drop == 0)


@pytest.mark.parametrize(
    ("algorithm", "graph", "options", "message"),
    [
        (gossip.GradientTracking(), graphs.ring(4), {}, "no overlapped form"),
        (gossip.AllReduce(), graphs.ring(4), {}, "clock"),
        (gossip.SGP(), graphs.exponential(8), {}, "undirected"),
        (gossip.DPSGD(), graphs.ring(4), {"overlap": True}, "always overlap"),
        (gossip.DPSGD(), graphs.ring(4), {"nonfinite": "skip"}, "computed ahead"),
    ],
)
def test_what_cannot_run_is_refused(algorithm, graph, options, message):
    with pytest.raises(gossip.Incompatible, match=message):
        simulate(algorithm, graph, 2, **options)


def test_single_worker_takes_plain_steps():
    [*_, last] = simulate(gossip.ADPSGD(), graphs.complete(1), 3)
    torch.testing.assert_close(last.x[0] - TARGETS[0], 0.9**3 * (START - TARGETS[0]))


@pytest.mark.parametrize(("latency", "wait", "notes"), [(0.5, True, 1), (0.01, True, 0), (0.5, False, 0)])
def test_asynchronous_clock_notes_much_waiting_once(latency, wait, notes, caplog):
    options = {"cost": gossip.Cost(links=gossip.Links(latency)), "clock": gossip.Asynchronous(wait=wait)}
    with caplog.at_level(logging.WARNING, "gossip"):
        list(gossip.simulate(gradient, gossip.ADPSGD(), graphs.ring(4), 5, x0=START, **options))
    assert caplog.text.count("50 % of their time waiting for replies. Real workers do not wait") == notes
    assert caplog.text.count('clock="live"') == notes


def test_rate_is_exact_only_while_workers_take_turns():
    def rate(links, **options):
        cost = gossip.Cost(Constant(0.01), links)
        return gossip.consensus_rate(gossip.ADPSGD(), graphs.ring(4), 8, cost=cost, rounds=100, **options)

    assert rate(gossip.Links(0.01)).exact
    assert rate(gossip.Links(), faults=Drop(0.1)).exact
    assert not rate(gossip.Links(0.01), faults=Drop(0.1)).exact
    assert not rate(gossip.Links(nic=1e4)).exact
    fast, slow = (rate(gossip.Links(latency), clock="live") for latency in (0.001, 0.018))
    assert not fast.exact
    assert fast.gap > 1.5 * slow.gap > 0
