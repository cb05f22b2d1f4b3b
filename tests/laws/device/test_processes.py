"""Across processes, over gloo and under NCCL's rules, `wrap` and blocks of workers on accelerators equal those on the CPU."""

import time
from functools import cache, partial

import pytest
import torch
from torch import nn

import gossip
import graphs
from gossip.network.serialization import decode, encode
from gossip.network.transports.connecting import BEFORE_DISCONNECT, abort_connections
from gossip.wrapping.options import WrapOptions
from tests.support import launch, made_once, slow_unless, until, values
from tests.support.accelerator import (
    ONLY,
    REAL,
    assert_equal,
    attach,
    failure,
    launch_on_accelerator,
    methods,
    require,
    selected,
)
from tests.support.elastic import Cluster
from tests.support.pairwise import cover
from tests.support.placed import pairs, start
from tests.support.variants import accepts, schedule_for

pytestmark = pytest.mark.timeout(1800)  # one launch of processes runs many cases
SIZE = 3
SETTINGS = ["gloo", "nccl"] + ["no float64"] * (not REAL)
GRAPHS = [graphs.as_schedule(g) for g in (graphs.ring(SIZE), graphs.path(SIZE), graphs.one_peer_ceca(SIZE))]
WIDE = 2000  # hidden units of a model whose collectives are large enough for NCCL


class Loop:
    """A user's training loop."""

    def __init__(self, transport, device, folder, algorithm, graph=None, width=8, dtype=torch.float32, **options):
        torch.manual_seed(transport.rank)
        layers = nn.Linear(6, width), nn.Tanh(), nn.BatchNorm1d(width), nn.Linear(width, 2)
        self.model = nn.Sequential(*layers).to(device, dtype)
        self.x = torch.randn(16, 6).to(device, dtype)
        self.transport = transport
        self.folder = folder
        graph = graph or next(g for g in GRAPHS if accepts(algorithm, g))
        inner = torch.optim.SGD(self.model.parameters(), lr=0.1 / width, momentum=0.5 * (algorithm == DPSGD))
        self.optimizer = gossip.wrap(inner, algorithm, graph, transport=transport, model=self.model, **options)

    def loss(self):
        return (self.model(self.x) - self.x[:, :2]).square().mean()

    def closure(self):
        self.optimizer.zero_grad()
        loss = self.loss()
        loss.backward()
        return loss

    def train(self, steps=2):
        for _ in range(steps):
            self.optimizer.step(self.closure)  # some algorithms take two gradients

    def result(self):
        self.optimizer.finish()
        assert all(p.isfinite().all() for p in self.model.parameters())
        return self.model.state_dict(), self.optimizer.report()["messages"]


def wrapped(algorithm, between=lambda loop: None, **options):
    """Return a case that trains with `wrap`, and calls `between(loop)` halfway."""

    def run(*setup):
        loop = Loop(*setup, algorithm, **options)
        loop.train()
        observed = between(loop)
        loop.train()
        return loop.result(), observed

    return run


def resumed(algorithm, sharded=False, background=False, **options):
    """Return a case that saves a checkpoint, loads it, and continues."""

    def run(transport, device, folder):
        loop = Loop(transport, device, folder, algorithm, **options)
        loop.train()
        saving = gossip.save(folder / "run", loop.optimizer, sharded=sharded, background=background)
        loop.train(1)  # which loading undoes
        if background:
            saving.result()
        gossip.load(folder / "run", loop.optimizer)
        loop.train(1)
        return loop.result(), gossip.export(folder / "run", model=loop.model) if sharded else None

    return run


def live(algorithm, **options):
    """Return a case for the live clock. Its pairings depend on timing, so it compares only the conserved mean."""

    def run(transport, device, folder):
        loop = Loop(transport, device, folder, algorithm, clock="live", broadcast=False, **options)
        loop.optimizer.param_groups[0]["lr"] = 0.0
        weight = loop.model[0].weight
        before = torch.stack(transport.gather(weight))
        until(lambda: loop.train() or all(transport.gather(not weight.cpu().equal(before[transport.rank]))))
        loop.optimizer.finish()
        return torch.stack(transport.gather(weight)).mean(0)

    return run


def in_blocks(algorithm, overlap=False, schedule=None):
    """Return a case with several workers in each process, and messages of several chunks."""
    schedule = schedule or schedule_for(algorithm)

    def run(transport, device, folder):
        net = gossip.Network(schedule, gossip.Placement.even(schedule.n, SIZE, transport.rank), transport, chunk=64)
        net.background = overlap
        b = start(d=150 if algorithm == DPSGD else 24)[net.workers].float().to(device)
        state = algorithm.init(torch.zeros_like(b), net)
        *_, (_, state) = gossip.lockstep(algorithm, lambda x, _: x - b, net, state, 3, overlap=overlap)
        # Plain rows are padded by chunk, and NCCL has larger chunks.
        compressed = hasattr(algorithm, "compressor") and getattr(algorithm, "message_dtype", None) is None
        return algorithm.params(state), net.meter.bits, net.meter.wire_bytes * compressed

    return run


def joins(loop):
    with loop.optimizer.join():
        loop.train(1 + loop.transport.rank)


def sums(loop):
    """Sum a count in host memory, tensors on the device, and a large tensor that only some ranks have on their device."""
    large = torch.ones(50_000, device=loop.x.device if loop.transport.rank else "cpu")
    return [loop.transport.sum_(x) for x in (torch.tensor([5]), loop.x.sum(), loop.x.clone().T, large)]


def evaluates(loop):
    with loop.optimizer.average_model([loop.x]):
        loss = loop.loss().item()
    return loss, loop.optimizer.consensus_distance()


def diverges(loop):
    loop.loss().backward()
    if loop.transport.rank == 1:
        loop.model[0].weight.grad.fill_(torch.nan)
    loop.optimizer.step()
    return loop.optimizer.report()["left out, not finite"]


def overflows(loop):
    scaler = torch.amp.GradScaler(loop.x.device.type)
    scaler.scale(loop.loss() * (torch.inf if loop.transport.rank == 1 else 1)).backward()
    scaler.step(loop.optimizer)
    return loop.optimizer.skipped


def reloads(loop):
    on_cpu = loop.transport.gather(loop.optimizer.state_dict())[loop.transport.rank]
    loop.optimizer.load_state_dict(on_cpu)


def traces(loop):
    with loop.optimizer.trace(loop.folder / "trace.json"):
        loop.train()


DPSGD = gossip.DPSGD()
CHOCO = gossip.Choco(compressor=gossip.TopK(0.2), gamma=0.2)
METHODS = methods()
FOR_THREE_WORKERS = {"RobustGossip": gossip.RobustGossip(byzantine=0)}  # three workers are too few to trim any
OPTIONS = {
    "local_steps": wrapped(DPSGD, local_steps=3),
    "overlap": wrapped(DPSGD, evaluates, overlap=True, width=WIDE),
    "interval": wrapped(DPSGD, joins, interval=1e-9),
    "buckets": wrapped(DPSGD, joins, buckets=2),
    "buffers": wrapped(DPSGD, buffers="mix"),
    "seed": wrapped(METHODS["compressor QSGD"], seed=3),
    "broadcast": wrapped(CHOCO, broadcast=False),
    "nonfinite": wrapped(DPSGD, diverges, nonfinite="skip"),
    "integrity": wrapped(DPSGD, integrity=True),
    "force": wrapped(DPSGD, force=True),
    "clock": live(DPSGD),
    "reweight": live(CHOCO, reweight=True),
    "max_lead": live(DPSGD, max_lead=None),
    "on_loss": wrapped(DPSGD, on_loss="continue"),
}
CASES = selected(
    {
        f"wrap, save and load: {name}": resumed(a, overlap=a.overlaps)
        for name, a in (METHODS | FOR_THREE_WORKERS).items()
    }
    | {f"blocks: {name}": in_blocks(a) for name, a in METHODS.items()}
    | {f"option: {name}": case for name, case in OPTIONS.items()}
    | {f"a loop {f.__name__}": wrapped(DPSGD, f, width=WIDE) for f in (joins, sums, evaluates, overflows, traces)}
    | {
        "a loop reloads": wrapped(gossip.DiLoCo(), reloads),
        "a sharded checkpoint and its export": resumed(gossip.DiLoCo(), sharded=True),
        "a checkpoint in the background": resumed(DPSGD, sharded=True, background=True),
        "the README's example": wrapped(CHOCO),
        "blocks with overlap": in_blocks(DPSGD, overlap=True),
        "one row in several chunks": in_blocks(DPSGD, schedule=GRAPHS[0]),
        "a large average": wrapped(gossip.AllReduce(), width=WIDE),
        "an average by doubling": wrapped(gossip.AllReduce(by="doubling"), width=WIDE),
        "a direct average in flight": resumed(gossip.DiLoCo(by="direct"), overlap=True, width=5 * WIDE),
        "a direct all-gather": in_blocks(gossip.SparseLoCo(by="direct")),
        "an average without a worker": wrapped(gossip.AllReduce(), diverges, nonfinite="skip"),
        "interval with overlap": wrapped(DPSGD, joins, interval=1e-9, overlap=True),
        "a rank is idle in round 0": wrapped(DPSGD, sums, graph=graphs.cycle([pairs(3, (0, 1)), pairs(3, (1, 2))])),
    }
    | ({} if REAL else {"bfloat16": resumed(DPSGD, dtype=torch.bfloat16)})  # other kernels round it differently
)


def run_cases(rank, size, store, kind, backend, folder, names=CASES):
    """Return each case's result or traceback. Each case connects anew, so that its failure does not affect the others."""
    results = {}

    def run(index, name):
        transport = gossip.connect(rank, size, f"{store}-{index}", backend)
        assert transport.backend == backend
        (folder / str(index)).mkdir(exist_ok=True)
        results[name] = decode(encode(CASES[name](transport, kind, folder / str(index))))
        gossip.disconnect()

    for index, name in enumerate(names):
        if text := failure(run, index, name):
            results[name] = text
            BEFORE_DISCONNECT.clear()
            abort_connections()
    return results


# One method for each way to communicate. test_simulated.py has all methods on the device, within one process.
KINDS = {
    "DPSGD",
    "AllReduce",
    "Choco",
    "SGP",
    "GradientTracking",
    "RelaySGD",
    "PowerSGD",
    "PowerGossip",
    "CECA",
    "DeMo",
}
KINDS |= {
    "NoLoCo",
    "SparseLoCo",
    "RandomWalk",
    "DiLoCo, 8 bits",
    "DPSGD, 16 bits",
    "compressor Threshold",
    "compressor QSGD",
}
# One of the other cases for each way in which gloo carries a device's tensors through the host.
THROUGH_THE_HOST = {f"option: {name}" for name in ("overlap", "buckets", "integrity", "clock", "on_loss")}
THROUGH_THE_HOST |= {"a loop sums", "the README's example", "a large average", "a direct average in flight"}
THROUGH_THE_HOST |= {"blocks with overlap", "one row in several chunks"}


def is_quick(setting, name):
    """Return whether the quick suite has a case. It wraps the `KINDS` under NCCL's rules, and runs their blocks over gloo."""
    family, _, method = name.partition(": ")
    if method in METHODS:
        return method in KINDS and setting == ("gloo" if family == "blocks" else "nccl")
    return setting == "nccl" or (setting == "gloo" and name in THROUGH_THE_HOST)


def options_of(run):
    setting, name = run
    family, _, method = name.partition(": ")
    return {"setting": setting, "family": family, "method": method} if method in METHODS else {"case": run}


ALL_RUNS = [(setting, name) for setting in SETTINGS for name in CASES]
RUNS = ALL_RUNS if REAL else cover(ALL_RUNS, options_of, [run for run in ALL_RUNS if is_quick(*run)])


def list_cases(settings, quick):
    """Return the names of the quick or the slow cases in any of these settings."""
    return [name for name in CASES if any((s, name) in RUNS and is_quick(s, name) == quick for s in settings)]


@pytest.fixture(scope="module")
def results_on_cpu(tmp_path_factory):
    require()

    @cache
    def results(quick):
        folder = tmp_path_factory.mktemp("cpu")
        names = list_cases(SETTINGS, quick)
        run = partial(launch, run_cases, SIZE, folder, "cpu", "gloo", folder, names, timeout=900)
        return values(made_once(tmp_path_factory, f"processes on the cpu, {quick=}", run))

    return results


@pytest.fixture(scope="module")
def results_with(tmp_path_factory):
    @cache
    def results(setting, quick):
        folder = tmp_path_factory.mktemp("device")
        nccl = setting == "nccl"
        names = list_cases([setting], quick)
        arguments = run_cases, SIZE, folder, "nccl" if nccl else "gloo", folder, names
        run = partial(launch_on_accelerator, *arguments, nccl=nccl, float64=setting != "no float64")
        return values(made_once(tmp_path_factory, f"processes with {setting}, {quick=}", run))

    return results


@pytest.mark.integration
@pytest.mark.parametrize(("setting", "name"), [slow_unless(is_quick(*run), *run) for run in RUNS])
def test_multiprocess_results_on_device_match_cpu(results_with, results_on_cpu, setting, name):
    quick = is_quick(setting, name)
    on_cpu = results_on_cpu(quick)
    on_device = results_with(setting, quick)
    errors = [results[name] for results in on_cpu + on_device if isinstance(results[name], str)]
    assert not errors, min(errors, key=lambda text: "PeerError" in text)
    assert_equal([results[name] for results in on_device], [results[name] for results in on_cpu])


def trains_on_device(rank, n, folder, note, **connect):
    kind = attach()
    gossip.connect(rank, n, elastic=True, backend="auto", **connect)
    model = nn.Linear(3, 2).to(kind)
    adam = torch.optim.Adam(model.parameters())
    optimizer = gossip.wrap(adam, gossip.DiLoCo(), graphs.complete(n), model=model, on_loss="continue")
    while not optimizer.transport.sum_(torch.tensor([int((folder / "end").exists())], device=kind)):
        optimizer.zero_grad()
        (model.weight - rank).square().sum().backward()
        optimizer.step()
        note(members=optimizer.members, steps=optimizer.steps)
        time.sleep(0.02)
    optimizer.finish()
    note(distance=optimizer.consensus_distance())
    gossip.disconnect()


@pytest.mark.integration
def test_joining_worker_receives_state_on_its_device(tmp_path):
    require()
    with Cluster(tmp_path, 3, trains_on_device) as cluster:
        cluster.found(0, 1)
        cluster.start(2)
        cluster.settle()
        (tmp_path / "end").touch()
        assert [worker.wait() for worker in cluster.workers.values()] == [0] * 3
        assert cluster.workers[2]["distance"] < 1e-12


def plans(rank, size, store, kind):
    transport = gossip.connect(rank, size, store, "auto")
    model = nn.Linear(6, 2).to(kind)
    plan = gossip.plan(model, torch.ones(4, 6, device=kind), transport=transport)
    assert plan.cost.relay == (transport.backend == "gloo")
    gossip.disconnect()
    return str(plan)


@pytest.mark.slow
def test_all_ranks_agree_on_a_plan_from_measurements_on_their_devices(tmp_path):
    first, second = values(launch_on_accelerator(plans, 2, tmp_path))
    assert first == second


def test_every_option_of_wrap_has_a_case():
    assert set(OPTIONS) == set(WrapOptions.__annotations__) - {"model", "transport", "process_group", "timeout"}
    assert METHODS.keys() >= KINDS
    assert ONLY or CASES.keys() >= THROUGH_THE_HOST
