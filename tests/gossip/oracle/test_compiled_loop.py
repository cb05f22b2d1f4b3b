"""The compiled loop computes what a plain loop does. Torch's backend "aot_eager" stands in for the C++ compiler."""

import copy
import itertools
import logging
import pickle

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import experiments
import gossip
import graphs
from experiments.record import records
from gossip import Layout, Oracle, checkpoint
from gossip.oracle.paths import batched, compiled
from gossip.oracle.paths.compiled_paths import CompiledLoop
from gossip.oracle.paths.dispatch import Dispatcher

COMPILE = torch.compile
M, B = 3, 6


@pytest.fixture(autouse=True)
def graphs_made(monkeypatch):
    made = []

    def backend(graph, inputs):
        made.append(graph)
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    monkeypatch.setattr(torch, "compile", lambda function, **options: COMPILE(function, backend=backend, **options))
    monkeypatch.setattr(compiled, "compiler", lambda: "g++")
    return made


def convolutional(*more):
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.Tanh(), *more, nn.Flatten(), nn.Linear(8, 3))


def normalised():
    torch.manual_seed(0)
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 3), nn.BatchNorm1d(3))


def draw(model, size=B):
    x = Layout.of(model).flatten(model).detach()
    return x + 0.1 * torch.randn(M, len(x)), torch.randn(M, size, 1, 4, 4), torch.randint(3, (M, size))


def check_against_plain_loop(model):
    oracle, workers = Oracle(model, compile=True), [copy.deepcopy(model) for _ in range(M)]
    for _ in range(2):
        x, inputs, targets = draw(model)
        g, _ = oracle(x, inputs, targets)
        for i, worker in enumerate(workers):
            nn.utils.vector_to_parameters(x[i], worker.parameters())
            expected = torch.autograd.grad(F.cross_entropy(worker(inputs[i]), targets[i]), [*worker.parameters()])
            torch.testing.assert_close(g[i], nn.utils.parameters_to_vector(expected))
            torch.testing.assert_close(oracle.buffers[i], dict(worker.named_buffers()))
        assert oracle.gradient_path == CompiledLoop.label


@pytest.mark.parametrize("make", [convolutional, normalised])
def test_workers_share_one_graph_and_keep_their_statistics(make, graphs_made):
    check_against_plain_loop(make())
    assert len(graphs_made) == 1


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # of torch's compiler
@pytest.mark.skipif(compiled.compiler() is None, reason="no C++ compiler: neither g++ nor clang++")
def test_with_the_real_compiler(monkeypatch):
    monkeypatch.setattr(torch, "compile", COMPILE)
    check_against_plain_loop(convolutional())


@pytest.mark.parametrize("options", [{"precision": "bf16"}, {"accumulate": 2}, {"label_smoothing": 0.2}])
def test_options_of_the_loop_and_a_pickled_copy(options):
    model = convolutional()
    batch = draw(model)
    oracle = Oracle(model, compile=True, **options)
    expected = Oracle(model, **options)(*batch)
    torch.testing.assert_close(oracle(*batch), expected)
    assert oracle.gradient_path == CompiledLoop.label
    torch.testing.assert_close(pickle.loads(pickle.dumps(oracle))(*batch), expected)


class Branching(nn.Module):
    def forward(self, x):
        return x if x.sum() > 0 else -x


class Miscompiled(nn.Module):
    def forward(self, x):
        return 2 * x if torch.compiler.is_compiling() else x


@pytest.mark.parametrize(
    ("layer", "reason"),
    [(nn.Dropout(), "has dropout"), (Branching(), "torch.compile failed"), (Miscompiled(), "changes the gradient")],
)
def test_other_models_run_uncompiled_with_the_reason(layer, reason):
    model = convolutional(layer)
    batch = *draw(model), torch.arange(M)
    oracle, eager = Oracle(model, compile=True), Oracle(model)
    with pytest.warns(UserWarning, match=reason):
        found = oracle(*batch)
    torch.testing.assert_close(
        (found, oracle.buffers.of(range(M))), (eager(*batch), eager.buffers.of(range(M))), rtol=0, atol=0
    )


class MiscompiledNorm(nn.BatchNorm2d):
    def forward(self, x):
        self.running_mean.add_(float(torch.compiler.is_compiling()))
        return x


def test_wrong_buffers_are_noticed():
    model = convolutional(MiscompiledNorm(2, affine=False))
    with pytest.warns(UserWarning, match="changes the buffers"):
        Oracle(model, compile=True)(*draw(model))


class Counting(nn.Module):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return x


class OwnLoss(nn.Module):
    def forward(self, x):
        return x.square().mean()


@pytest.mark.parametrize(("layer", "reason"), [(Counting(), "Counting.calls"), (OwnLoss(), "outside the model")])
def test_unsuitable_models_cost_no_compilation(layer, reason, graphs_made):
    model = convolutional().append(layer)
    with pytest.warns(UserWarning, match=reason):
        Oracle(model, compile=True, accumulate=2)(*draw(model))
    assert not graphs_made


def test_compiling_ends_at_the_fourth_shape(graphs_made, caplog):
    model = convolutional()
    oracle, eager = Oracle(model, compile=True), Oracle(model)
    for size in range(2, 7):
        batch = draw(model, size)
        torch.testing.assert_close(
            (oracle(*batch), oracle.buffers.of(range(M))), (eager(*batch), eager.buffers.of(range(M)))
        )
    assert (len(graphs_made), oracle.gradient_path.name, caplog.text.count("From now on")) == (3, "loop", 1)


def set_times(monkeypatch, compiled_seconds):
    times = itertools.chain([100.0], itertools.repeat(compiled_seconds))  # the uncompiled step is timed first
    monkeypatch.setattr(compiled, "seconds", lambda step: next(times))


@pytest.mark.parametrize(("steps", "seconds", "path"), [(9, 1.0, "compiled"), (9, 200.0, "loop"), (0, 1.0, "loop")])
def test_auto_keeps_what_is_faster(steps, seconds, path, monkeypatch, graphs_made):
    set_times(monkeypatch, seconds)
    oracle = Oracle(convolutional(), compile="auto", steps=steps)
    oracle(*draw(oracle.model))
    assert (oracle.gradient_path.name, len(graphs_made)) == (path, bool(steps))


def test_auto_times_the_path_of_an_uncompiled_run(monkeypatch):
    times = iter([100.0, 1.0])

    def time_without_vmap(step):
        monkeypatch.delattr(batched.Batched, "_compute_block", raising=False)
        step()
        return next(times)

    monkeypatch.setattr(batched, "LARGE", 0)
    monkeypatch.setattr(compiled, "seconds", time_without_vmap)
    oracle = Oracle(normalised(), compile="auto", steps=9)
    oracle(*draw(oracle.model))
    assert oracle.gradient_path == CompiledLoop.label


def test_simulate_with_own_optimizer_and_compressor():
    class OwnSign(gossip.Sign):
        pass

    def simulate(oracle):
        algorithm = gossip.Choco(lambda parameters: torch.optim.SGD(parameters, 0.1, 0.5), OwnSign(), gamma=0.1)
        *_, last = gossip.simulate(lambda x, *_: oracle(x, *batch)[0], algorithm, graphs.ring(M), 3, x0=x0)
        return last.x

    x0, *batch = draw(convolutional())
    oracle = Oracle(convolutional(), compile=True)
    torch.testing.assert_close(simulate(oracle), simulate(Oracle(convolutional())))
    assert oracle.gradient_path == CompiledLoop.label


def train(folder, **options):
    model = convolutional()
    data = torch.randn(64, 1, 4, 4), torch.randint(3, (64,))
    return experiments.run(model, data, data, n=4, batch=4, lr=0.1, folder=folder, progress=False, **options)


def read_path(result):
    return records.read(result.folder).status["gradient_path"]["name"]


class OwnAlgorithm(gossip.DPSGD):
    pass


@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [
        {"algorithm": "dpsgd"},
        {"algorithm": "choco", "compressor": "topk"},
        {"algorithm": "adpsgd", "cost": "stragglers"},
        {"algorithm": OwnAlgorithm(), "graph": graphs.path(4)},
    ],
)
def test_run_equals_the_uncompiled_one(options, tmp_path):
    found, expected = (train(tmp_path, rounds=3, compile=each, **options) for each in (True, False))
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())
    assert (read_path(found), read_path(expected)) == ("compiled", "loop")


@pytest.mark.integration
@pytest.mark.parametrize(("before", "after", "path"), [(1.0, 200.0, "compiled"), (200.0, 1.0, "loop")])
def test_resume_keeps_the_path_whatever_is_faster_now(before, after, path, tmp_path, monkeypatch):
    set_times(monkeypatch, before)
    first = train(tmp_path, rounds=2, compile="auto", checkpoint_every=2)
    set_times(monkeypatch, after)
    assert read_path(first) == read_path(train(tmp_path, rounds=4, compile="auto", resume=str(first.folder))) == path


@pytest.mark.integration
def test_checkpoint_before_the_first_gradient_keeps_compile(tmp_path, monkeypatch):
    with monkeypatch.context() as idle:
        idle.setattr(Dispatcher, "__call__", lambda self, x, *_: (0 * x, x.new_ones(len(x))))
        first = train(tmp_path, rounds=2, compile=True, checkpoint_every=2)
    assert read_path(train(tmp_path, rounds=4, compile=True, resume=str(first.folder))) == "compiled"


@pytest.mark.integration
def test_run_of_an_earlier_release_stays_uncompiled(tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "gossip.oracle")
    set_times(monkeypatch, 200.0)
    file = train(tmp_path, rounds=2, compile="auto", checkpoint_every=2).folder / "checkpoint.pt"
    table = checkpoint.read(file)
    del table["compiled"], table["gradient_paths"]
    checkpoint.write(file, table | {"version": 9})
    set_times(monkeypatch, 1.0)
    assert read_path(train(tmp_path, rounds=4, compile="auto", resume=str(file.parent))) == "loop"
    assert "did not compile this model" in caplog.text
    with pytest.warns(UserWarning, match="average model"):
        changed = train(tmp_path, rounds=4, compile=True, resume=str(file.parent), resume_average=True)
    assert read_path(changed) == "compiled"
