"""NumPy's numbers, as from a loop over an array, work wherever Python's do."""

import dataclasses
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import CosineAnnealingLR

import experiments
import gossip
import graphs
from gossip.faults import Cut, Drop, Kill
from tests.support import compressors, variants
from tests.support.single_worker import ONE, alone, net, trained  # noqa: F401

X = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
DATA = X, X[:, :3].argmax(1)
QUIET = {"progress": False, "track": "off", "audit": False}


def to_numpy(value):
    if type(value) in (list, tuple):
        return type(value)(map(to_numpy, value))
    if isinstance(value, dict):
        return {key: to_numpy(each) for key, each in value.items()}
    if isinstance(value, partial):
        return partial(value.func, *to_numpy(value.args), **to_numpy(value.keywords))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        fields = {each.name: getattr(value, each.name) for each in dataclasses.fields(value) if each.init}
        return dataclasses.replace(value, **to_numpy(fields))
    return {int: np.int64, float: np.float32}.get(type(value), lambda same: same)(value)


def check(function, *arguments, **options):
    expected = function(*arguments, **options)
    torch.testing.assert_close(function(*to_numpy(arguments), **to_numpy(options)), expected, rtol=1e-4, atol=1e-5)


def simulate(algorithm, mixing=None, rounds=4, **options):
    def gradient(x, workers, step):
        return x - X[workers]

    *_, last = gossip.simulate(gradient, algorithm, mixing or graphs.ring(4), rounds, x0=X[-1].double(), **options)
    return last.x


@pytest.mark.parametrize(
    "algorithm", {type(a): a for a in variants.VARIANTS.values()}.values(), ids=lambda a: type(a).__name__
)
def test_algorithm(algorithm):
    check(lambda each: simulate(each, variants.schedule_for(algorithm)), algorithm)


def test_options_whose_default_is_none():
    check(simulate, gossip.CorrectedChoco(gamma=0.25, correction=0.125, share=0.5))


@pytest.mark.parametrize("compressor", compressors.ALL, ids=repr)
def test_compressor(compressor):
    check(simulate, gossip.Choco(compressor=compressor, gamma=0.01), force=True)


@pytest.mark.parametrize(
    "make",
    [
        *(
            partial(getattr(graphs, name), 8)
            for name in ("ring", "star", "tree", "hypercube", "exponential", "barbell")
        ),
        *(partial(getattr(graphs, name), 9) for name in ("torus", "grid", "margulis", "one_peer_exponential")),
        *(partial(getattr(graphs, name), 8, 2) for name in ("base_graph", "simple_base_graph", "cliques", "epidemic")),
        *(partial(getattr(graphs, name), 8, 4, seed=1) for name in ("random_regular", "barabasi_albert")),
        *(partial(getattr(graphs, name), 8, 0.75, seed=1) for name in ("erdos_renyi", "geometric")),
        partial(graphs.watts_strogatz, 8, 4, 0.5, seed=1),
        partial(graphs.equidyn, 8, seed=1),
        partial(graphs.circulant, 8, [1, 2]),
        partial(graphs.from_edges, [(0, 1), (1, 2)], n=3),
        partial(lambda p, seed: graphs.drop(p, graphs.ring(8), seed=seed), 0.5, 1),
        partial(lambda p, seed: graphs.matcha(graphs.ring(8), p, seed=seed), 0.5, 1),
        partial(lambda k: graphs.every(k, graphs.ring(8)), 2),
    ],
    ids=lambda make: make.func.__name__,
)
def test_graph(make):
    check(lambda make, k: graphs.as_schedule(make())(k).to_dense(), make, 1)


OPTIMIZER = gossip.scheduled(
    partial(SGD, lr=0.125, momentum=0.5, weight_decay=0.25), partial(CosineAnnealingLR, T_max=6)
)
METHODS = {
    "dpsgd": gossip.DPSGD(OPTIMIZER, gossip_steps=2),
    "choco": gossip.Choco(OPTIMIZER, compressor=gossip.Sign(bucket=8), gamma=0.25),
    "adpsgd": gossip.ADPSGD(OPTIMIZER),
}
COST = gossip.Cost(gossip.work.Constant(0.25), gossip.Links(latency=0.125, bandwidth=1024.0))
OPTIONS = [
    {"seed": 3, "local_steps": 2, "accumulate": 2, "overlap": 1},
    {"faults": [Kill(1, round=1, back=3), Cut((2, 3), 1, 2), Drop(0.25)]},
    {"cost": COST, "interval": 0.5},
    {"attack": gossip.byzantine.attacks.SignFlip((1,))},
]


@pytest.mark.parametrize("options", OPTIONS, ids=" ".join)
def test_options_of_simulate(options):
    check(simulate, gossip.DPSGD(gossip.clipped(OPTIMIZER, 2.0)), rounds=4, every=2, **options)


@pytest.mark.parametrize("options", [{"clock": gossip.Asynchronous()}, {"clock": "live", "eager_bytes": 64}])
def test_clock(options):
    check(simulate, METHODS["adpsgd"], rounds=4, every=2, seed=1, cost=COST, faults=Kill(1, 2, back=3), **options)


@pytest.mark.integration
@pytest.mark.usefixtures("alone")
@pytest.mark.parametrize(
    "algorithm", [gossip.DPSGD(gossip_steps=2), gossip.Choco(compressor=gossip.TopK(0.5), gamma=0.5), gossip.ADPSGD()]
)
def test_wrap_with_a_checkpoint(algorithm, tmp_path_factory):
    def train(algorithm, lr, **options):
        folder = tmp_path_factory.mktemp("saved")
        for resumes in (False, True):
            model = net()
            optimizer = gossip.wrap(SGD(model.parameters(), lr, momentum=lr), algorithm, ONE, **options)
            if resumes:
                gossip.load(folder / "state.pt", optimizer)
            trained(model, optimizer)
            gossip.save(folder / "state.pt", optimizer)
            optimizer.finish()
        return model.state_dict()

    check(train, algorithm, 0.0625, seed=2, local_steps=2, timeout=600)


def run(**options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 4), nn.Linear(4, 4), nn.Linear(4, 3))
    return experiments.run(model, DATA, DATA, **QUIET, **options)


@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [
        *({"algorithm": algorithm} for algorithm in METHODS.values()),
        *OPTIONS,
        {"lr": 0.25, "clip": 2.0, "partition": "dirichlet", "alpha": 4.0, "evaluate_also": [1], "warmup_steps": 2},
        {"algorithm": "choco", "compressor": gossip.LowRank(2), "gamma": 0.25, "optimizer": {"momentum": 0.5}},
        {"optimizer": partial(AdamW, weight_decay=0.5), "lr": 0.125, "decay_biases": False},
        {"optimizer": partial(torch.optim.Adafactor, lr=0.125), "scheduler": partial(CosineAnnealingLR, T_max=6)},
        {"optimizer": gossip.ByRole(partial(gossip.BatchedMuon, lr=0.125, ns_steps=3), AdamW)},
    ],
    ids=" ".join,
)
def test_run_with_a_checkpoint(options, tmp_path):
    options = options | {"n": 4, "batch": 4, "evaluate_every": 2}
    first = run(folder=tmp_path, **to_numpy(options | {"rounds": 4, "checkpoint_every": 4}))
    resumed = run(folder=None, resume=str(first.folder), rounds=6, **to_numpy(options))
    torch.testing.assert_close(resumed.models, run(folder=None, rounds=6, **options).models)


@pytest.mark.integration
def test_sweep():
    def sweep(**options):
        return [result.models for result in experiments.sweep(model, DATA, DATA, folder=None, **QUIET, **options)]

    model = nn.Linear(8, 3)
    over = {"algorithm": [gossip.DPSGD(gossip_steps=k) for k in (1, 2)], "lr": [0.25], "seed": [1]}
    check(sweep, over=over, n=4, rounds=2, n_jobs=1)
