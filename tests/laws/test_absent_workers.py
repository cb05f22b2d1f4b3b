"""Under random kills, returns, pauses and cuts, a record equals a count of workers, bytes, work and time that is made here."""

import math
import random
import re
from collections import Counter
from itertools import combinations, pairwise
from typing import NamedTuple

import networkx as nx
import pytest
import torch

import experiments
import gossip
from gossip.faults import Cut, Kill, Pause
from gossip.network.meter import Meter
from tests.support import slow_unless

ROUNDS, D, BATCH = 12, 5, 3
AXES = ("samples", "gradients", "bits", "megabytes", "busiest", "exchanges", "simulated", "epoch")
SYNCHRONOUS = {
    "dpsgd": {"algorithm": "dpsgd"},
    "choco": {"algorithm": "choco", "compressor": "sign", "algorithm.gamma": 0.2},
    "sgp": {"algorithm": "sgp"},
    "allreduce": {"algorithm": "allreduce"},
    "server": {"algorithm": "allreduce", "algorithm.by": "server"},
    "fedavg": {"algorithm": "fedavg"},
}
METHODS = SYNCHRONOUS | {
    "adpsgd": {"algorithm": "adpsgd"},
    "live": {"algorithm": "adpsgd", "clock": "live", "launch": "here"},
}
WITHOUT_GRAPH = ("allreduce", "server", "fedavg")


class Case(NamedTuple):
    method: str
    graph: nx.Graph
    faults: list

    def select(self, kind):
        return [fault for fault in self.faults if isinstance(fault, kind)]

    def find_living(self, round):
        return set(self.graph) - {k.worker for k in self.select(Kill) if k.round <= round < (k.back or math.inf)}

    def find_links(self, round, present):
        cut = {each.link for each in self.select(Cut) if each.round <= round < each.until}
        return [edge for edge in self.graph.subgraph(present).edges if tuple(sorted(edge)) not in cut]


class Counting:
    """A task that counts each worker's gradients. Each evaluation keeps a copy of these counts and of the bits."""

    batch_size = BATCH

    def __init__(self, n):
        self.n, self.size = n, 10 * BATCH * n
        self.bits, self.steps, self.copies = Counter(), Counter(), []

    def initial(self):
        return torch.zeros(D, dtype=torch.float64)

    def gradient(self, x, workers, step):
        self.steps.update(workers.tolist())
        g = x - workers[:, None] * torch.linspace(-1, 2, D)
        return g, g.square().sum(1)

    def evaluate(self, x):
        self.copies.append((self.bits.copy(), self.steps.total()))
        return {"loss": x.square().sum(1), "copy_error": torch.full((len(x),), len(self.copies) - 1.0)}


def draw(seed):
    rng = random.Random(seed)
    method = list(METHODS)[seed % len(METHODS)]
    n = rng.randint(4, 7)
    graph = rng.choice(
        [nx.cycle_graph(n), nx.cycle_graph(n), nx.star_graph(n - 1), nx.path_graph(n), nx.wheel_graph(n)]
    )
    faults = []
    for worker in rng.sample(range(n), rng.choice([1, 2, 3, 3, n])):
        death = rng.randint(1, ROUNDS - 3)
        faults.append(Kill(worker, round=death, back=rng.choice([None, *range(death + 1, min(death + 6, ROUNDS))])))
    if method != "adpsgd":
        faults += [Pause(rng.randrange(n), 2.5, rng.randrange(ROUNDS)) for _ in range(rng.randint(0, 2))]
        start = rng.randint(1, ROUNDS - 2)
        links = rng.sample(sorted(graph.edges), rng.randint(0, 1))
        faults += [Cut(tuple(sorted(link)), start, rng.randint(start + 1, ROUNDS)) for link in links]
    return Case(method, graph, faults)


def find_present(case):
    """Return the workers that train in each round, or None if there is a round without any."""
    graph = nx.complete_graph(case.graph) if case.method in WITHOUT_GRAPH else case.graph
    present, waiting, found = set(graph), set(), []
    for round in range(ROUNDS):
        living = case.find_living(round)
        waiting |= {kill.worker for kill in case.select(Kill) if kill.back == round}
        staying = present & living
        parts = nx.connected_components(graph.subgraph(staying | (waiting & living)))
        parts = [part for part in parts if part & staying or not staying]
        if not parts:
            return None
        present = max(parts, key=lambda part: (len(part), -min(part)))
        if case.method in SYNCHRONOUS:  # under the other clocks, a restarted worker also returns after it was cut off
            waiting -= present
        found.append(present)
    return found


def compute_seconds(case, present):
    """Yield the time after each round, if a step takes one second and a message none."""
    clocks = dict.fromkeys(case.graph, 0.0)
    for round, (before, workers) in enumerate(pairwise([set(case.graph), *present])):
        clocks |= dict.fromkeys(workers - before, max(clocks.values()))
        for worker in workers:
            clocks[worker] += 1 + sum(p.lasting for p in case.select(Pause) if (p.worker, p.round) == (worker, round))
        ready = dict(clocks)
        for i, j in case.find_links(round, workers) if case.method == "dpsgd" else combinations(workers, 2):
            clocks[i], clocks[j] = max(clocks[i], ready[j]), max(clocks[j], ready[i])
        yield max(clocks.values())


def train(case, folder, monkeypatch):
    task = Counting(len(case.graph))
    add = Meter.add

    def count(meter, edges, bits, messages):
        for row, size in zip(edges.src.tolist(), edges.size.tolist()):
            task.bits[meter.ids[row]] += size * bits
        add(meter, edges, bits, messages)

    monkeypatch.setattr(Meter, "add", count)
    options = METHODS[case.method] | {"rounds": ROUNDS, "evaluate_every": 1, "lr": 0.05, "progress": False}
    cost = gossip.Cost(gossip.work.Constant(1.0))
    run = experiments.run(task, graph=case.graph, faults=case.faults, cost=cost, folder=folder, **options)
    return run, [task.copies[int(row["eval/average/copy_error"])] for row in run.rows]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("seed", [slow_unless(seed < 32, seed) for seed in range(240)])
def test_record_equals_an_independent_count(seed, tmp_path, monkeypatch):
    case = draw(seed)
    n = len(case.graph)
    present = find_present(case)
    if present is None:
        with pytest.raises(ValueError, match="kill all|leave no worker"):
            train(case, tmp_path, monkeypatch)
        return
    run, counts = train(case, tmp_path, monkeypatch)
    first, *rows = run.rows
    for axis in AXES:
        assert [row[axis] for row in run.rows] == sorted(row[axis] for row in run.rows), axis

    sent = Counter(dict.fromkeys(range(n), first["bits"]))
    in_flight = 0 if case.method in SYNCHRONOUS else BATCH * (1 + len(case.faults) / n)
    for round, (row, workers) in enumerate(zip(rows, present, strict=True)):
        (bits_before, _), (bits, steps) = counts[round : round + 2]
        added = bits - bits_before
        sent += added
        assert set(added) <= workers
        assert row["workers"] == len(workers)
        assert row["bits"] == pytest.approx(sent.total() / n)
        assert row["busiest"] * 8e6 == pytest.approx(max(sent.values(), default=0))
        work = pytest.approx(BATCH * (steps - counts[0][1]) / n, abs=in_flight + 1e-9)
        assert (row["samples"], row["gradients"]) == (work, work)
        dying = {kill.worker for kill in case.select(Kill) if kill.round == round + 1}
        assert row["missing/workers"] == len(case.find_living(round) - workers - dying)
        if case.method == "dpsgd":
            assert added == Counter(worker for link in case.find_links(round, workers) for worker in link * 64 * D)
    if case.method in ("dpsgd", "allreduce"):
        assert [row["simulated"] for row in rows] == pytest.approx(list(compute_seconds(case, present)))

    announced = re.findall(r"workers? ([\d, ]+) \w+ back at round (\d+)", run._record.status.get("reason") or "")
    returns = {(worker, round) for round in range(1, ROUNDS) for worker in present[round] - present[round - 1]}
    assert {(int(worker), int(round)) for ids, round in announced for worker in ids.split(",")} == returns
    for at, row in ((None, rows[-1]), (ROUNDS // 2, run.rows[ROUNDS // 2])):
        text = str(experiments.compare([run], y="loss", at=at, figure=False))
        assert ("of the expected workers" in text) == bool(row["missing/workers"])
