"""What scripts do on a GPU must work: build models and data there, capture graphs, allow TF32, and keep many results."""

import gc
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import experiments
import gossip
import graphs
from gossip import devices
from tests.support import emulator, made_once, values
from tests.support.accelerator import REAL, assert_equal, failure, launch_on_accelerator

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1800)]
QUICK = {"n": 2, "rounds": 2, "batch": 4, "progress": False}
X = torch.randn(32, 6, generator=torch.Generator().manual_seed(0))
DATA = X, (X[:, 0] > 0).long()


class Samples(torch.utils.data.Dataset):
    def __init__(self, device, noise=0.0):
        self.x, self.y = (part.to(device) for part in DATA)
        self.noise = noise
        self.reads = 0

    def __len__(self):
        return len(self.y)

    def __getitem__(self, i):
        self.reads += 1
        return self.x[i] + self.noise * torch.randn_like(self.x[i]), self.y[i]


def seed_fixes_a_model_built_on_the_gpu(kind):
    def run(seed):
        return experiments.run(lambda: nn.Linear(6, 2, device=kind), DATA, DATA, device=kind, seed=seed, **QUICK).models

    first = run(3)  # the first use of the GPU in this process
    torch.rand(1, device=kind)
    before = torch.get_device_module(kind).get_rng_state()
    assert torch.equal(run(3), first)
    assert not torch.equal(run(4), first)
    assert torch.equal(torch.get_device_module(kind).get_rng_state(), before)


def dataset_that_draws_on_the_gpu_repeats_and_needs_no_forks(kind):
    def run(**options):
        samples = Samples(kind, noise=1.0)
        models = experiments.run(partial(nn.Linear, 6, 2), samples, DATA, device=kind, **QUICK | options).models
        return models, samples.reads

    models, reads = run()
    assert torch.equal(run(data={"num_workers": 1})[0], models)
    assert run(rounds=3)[1] > reads, "its first noise was stored"


def used_memory(kind):
    gc.collect()
    if REAL:
        return torch.accelerator.memory_allocated()
    with emulator.counting() as counts:
        torch.empty(1, device=kind)
    return counts["memory"]


def results_of_a_sweep_hold_no_gpu_memory(kind):
    def model():
        return nn.Sequential(nn.Linear(6, 4096), nn.BatchNorm1d(4096), nn.Linear(4096, 2))

    sweep = partial(experiments.sweep, model, DATA, DATA, device=kind, **QUICK)
    alone = experiments.run(model, DATA, DATA, device=kind, seed=1, **QUICK)
    expected = alone.model(X.to(kind)), alone.worker_model(1)(X.to(kind))
    sweep(over={"seed": [0]})
    before = used_memory(kind)
    results = sweep(over={"seed": [0, 1]})
    assert used_memory(kind) - before < 4 * 4096
    assert_equal((results[1].model(X.to(kind)), results[1].worker_model(1)(X.to(kind))), expected)


def default_device_leaves_copies_pinned(kind):
    x = torch.ones(2, 3, device=kind)
    devices.pins.cache_clear()
    with torch.device(kind):
        assert devices.download(x).is_pinned()
        gossip.network.exchange.DeferredFiniteCheck().check(x)


class Precisions(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.seen = set()
        self.trains = False

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if function.__name__.partition(".")[0].rstrip("_").endswith("mm") and not args[0].is_cpu:
            self.seen.add(torch.backends.cuda.matmul.fp32_precision)
        return function(*args, **kwargs or {})


class Neighbours(gossip.Method):
    def round(self, s, run):
        s.x = s.x + run.weights @ (run.neighbours(s.x) - s.x)


def tf32_is_for_gradients_only(kind):
    in_gradients = set()

    def gradient(x, workers, step):
        if not products.trains:  # dry runs have only measured the sizes of messages so far
            products.seen.clear()
        products.trains = True
        in_gradients.add(torch.backends.cuda.matmul.fp32_precision)
        return x

    low_rank = gossip.Choco(compressor=gossip.LowRank(2), gamma=0.3)
    cases = [(each, {}) for each in (Neighbours(), gossip.ClippedGossip(), gossip.PowerSGD(rank=1), low_rank)]
    cases += [(low_rank, {"overlap": True}), (low_rank, {"clock": gossip.Asynchronous()})]
    x0 = torch.randn(4, 64).to(kind)
    torch.set_float32_matmul_precision("high")
    try:
        for algorithm, options in cases:
            with Precisions() as products:
                list(gossip.simulate(gradient, algorithm, graphs.ring(4), 2, x0=x0, **options))
            assert products.seen == {"ieee"}, (algorithm, options, products.seen)
    finally:
        torch.set_float32_matmul_precision("highest")
    assert in_gradients == {"tf32"}


CHECKS = [
    seed_fixes_a_model_built_on_the_gpu,
    dataset_that_draws_on_the_gpu_repeats_and_needs_no_forks,
    results_of_a_sweep_hold_no_gpu_memory,
    default_device_leaves_copies_pinned,
    tf32_is_for_gradients_only,
]


def run_checks(rank, size, store, kind):
    return {check.__name__: failure(check, kind) for check in CHECKS}


@pytest.fixture(scope="module")
def failures(tmp_path_factory):
    def make():
        folder = tmp_path_factory.mktemp("scripts")
        return values(launch_on_accelerator(run_checks, 1, folder, devices=1, own_generator=True))[0]

    return made_once(tmp_path_factory, "scripts on a GPU", make)


@pytest.mark.parametrize("name", [check.__name__ for check in CHECKS])
def test_script(failures, name):
    assert not failures[name], failures[name]


def train_at_fixed_addresses(rank, size, store, kind):
    """Like a captured graph, the gradients come from the memory that the parameters had before `wrap`."""
    transport = gossip.connect(rank, size, store, "gloo")
    torch.cuda.CUDAGraph = type("CUDAGraph", (), {})

    def train(algorithm, reason):
        start = torch.arange(16.0).to(kind) + rank
        params = [nn.Parameter(part if reason == "one buffer" else part.clone()) for part in start.split(8)]
        memory = [p.data for p in params]
        held = torch.cuda.CUDAGraph() if reason == "graph" else None
        params[1].requires_grad_(False)
        optimizer = gossip.wrap(torch.optim.AdamW(params, lr=0.1), algorithm, graphs.path(2), transport=transport)
        for step in range(4):
            params[1].requires_grad_(step > 0)  # which builds another row
            for p, fixed in zip(params, memory):
                p.grad = ((fixed if reason else p.detach()) - 5 * rank).sin() if p.requires_grad else None
            optimizer.step()
        optimizer.finish()
        del held
        return torch.cat(params).detach().cpu(), [p.data_ptr() == fixed.data_ptr() for p, fixed in zip(params, memory)]

    for algorithm in (gossip.DPSGD(), gossip.SGP(), gossip.Choco(compressor=gossip.Sign(), gamma=0.3)):
        expected, stayed = train(algorithm, "")
        assert stayed == [False, False]
        for reason in ("graph", "one buffer"):
            found, stayed = train(algorithm, reason)
            assert stayed == [True, True], reason
            assert_equal(found, expected)
    gossip.disconnect()


def test_wrap_leaves_parameters_where_a_graph_or_cudnn_reads_them(tmp_path):
    values(launch_on_accelerator(train_at_fixed_addresses, 2, tmp_path))
