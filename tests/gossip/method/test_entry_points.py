"""A `Method` with every operation gives one result in a simulation, compiled, resumed, under `wrap`, on a GPU and in sweeps."""

import copy
import logging
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR

import experiments
import gossip
import graphs
from tests.support import launch, methods, values
from tests.support.accelerator import assert_equal, launch_on_accelerator
from tests.support.python_runs import TEST, TRAIN, fit, make_model
from tests.support.replay import compare, needs_compiler
from tests.support.wrapped_threads import wrapped_in_threads

N, D, STEPS = 3, 6, 8
B = torch.randn(N, D, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
SGD = partial(torch.optim.SGD, lr=0.1, weight_decay=0.1)
COSINE = partial(CosineAnnealingLR, T_max=40)
CASES = {
    methods.Everything: 1,
    methods.NoisySteps: 2,
    methods.Choco: 2,
    methods.PrintedTracking: 1,
}  # with their local steps
each_method = pytest.mark.parametrize("method", CASES)


def simulate(method, device="cpu", dtype=torch.float64):
    b = B.to(device, dtype)
    algorithm = method(optimizer=gossip.scheduled(SGD, COSINE))
    task = lambda x, workers, step: (x - b[workers], (x - b[workers]).square().sum(1) / 2)  # noqa: E731
    *_, last = gossip.simulate(
        task, algorithm, graphs.path(N), STEPS // CASES[method], x0=b[0], local_steps=CASES[method]
    )
    return last


@pytest.mark.integration
@needs_compiler
@each_method
def test_compiled_rounds_equal_ordinary_ones(method):
    algorithm = method(optimizer=gossip.scheduled(SGD, COSINE))
    cost = gossip.Cost(gossip.work.Constant(0.01), gossip.Links(0.005, 1e5), all_gradients=True)
    assert compare(algorithm, mixing=graphs.path(5), local_steps=CASES[method], cost=cost) is None


@pytest.mark.integration
@pytest.mark.parametrize("method", [methods.Everything, methods.NoisySteps])
def test_method_obeys_the_laws_of_all_algorithms(method):
    assert "resume" in str(gossip.testing.check_algorithm(method(), graphs.path(3)))


@pytest.mark.integration
def test_laws_give_a_round_the_same_batch_under_wrap_as_in_their_simulation():
    report = gossip.testing.check_algorithm(methods.PrintedTracking(), graphs.path(2), processes=True, only=["wrap"])
    assert "wrap" in str(report).splitlines()[0]


def train(transport, method, stops=(), has_closure=True, optimizer=SGD):
    """Return the model and the bits after a loop that is built anew from its state at each of the `stops`."""
    state = None
    for first, stop in zip((0, *stops), (*stops, STEPS)):
        x = nn.Parameter(B[0].clone())
        wrapped = gossip.wrap(
            optimizer([x]), method(), graphs.path(N), transport=transport, local_steps=CASES.get(method, 1)
        )
        scheduler = COSINE(wrapped)
        if state is not None:
            wrapped.load_state_dict(state[0])
            scheduler.load_state_dict(state[1])

        def closure(x=x):
            x.grad = None
            loss = (x - B[transport.rank]).square().sum() / 2
            loss.backward()
            return loss

        for _ in range(first, stop):
            closure()
            wrapped.step(closure if has_closure else None)
            scheduler.step()
        state = copy.deepcopy((wrapped.state_dict(), scheduler.state_dict()))
    wrapped.finish()
    return x.detach(), int(wrapped.net.meter.bits.sum())


def assert_simulated(results, method):
    models, bits = zip(*results)
    last = simulate(method)
    torch.testing.assert_close(torch.stack(models), last.x, rtol=0, atol=1e-12)
    assert sum(bits) == last.bits


@each_method
def test_wrapped_loop_that_resumes_within_a_round_equals_the_simulation(method):
    assert_simulated(wrapped_in_threads(N, partial(train, method=method, stops=(3,))), method)


def _train_in_process(rank, size, store):
    result = train(gossip.connect(rank, size, store), methods.Everything)
    gossip.disconnect()
    return result


@pytest.mark.integration
def test_real_processes_equal_the_simulation(tmp_path):
    assert_simulated(values(launch(_train_in_process, N, tmp_path)), methods.Everything)


class InPlace(gossip.Method):
    def start(self, s, run):
        s.g = run.grad(s.x)

    def round(self, s, run):
        old = s.x.clone()
        s.x -= run.lr * s.g
        s.g = run.grad(old)
        s.x = run.mix(s.x)


def test_only_a_gradient_at_another_point_needs_a_closure():
    torch.testing.assert_close(
        *(wrapped_in_threads(N, partial(train, method=InPlace, has_closure=each)) for each in (False, True))
    )
    with pytest.raises(gossip.Incompatible, match=r"PrintedTracking .* optimizer.step\(closure\)"):
        wrapped_in_threads(N, partial(train, method=methods.PrintedTracking, has_closure=False))


def test_wrap_refuses_momentum_before_the_first_step():
    def wrap(transport):
        optimizer = SGD([nn.Parameter(B[0].clone())], momentum=0.9)
        gossip.wrap(optimizer, methods.DPSGD(), graphs.path(N), transport=transport)

    with pytest.raises(gossip.Incompatible, match="got momentum=0.9"):
        wrapped_in_threads(N, wrap)


def test_wrap_notes_a_scheduler_that_is_not_read(caplog):
    class OwnRate(gossip.Method):
        def round(self, s, run):
            s.x = run.mix(s.x - 0.1 * run.grad(s.x))

    with caplog.at_level(logging.WARNING, "gossip"):
        wrapped_in_threads(N, partial(train, method=OwnRate))
    assert ["has not read run.lr" in text for text in caplog.messages] == [True] * N


def _simulate_on_device(rank, size, store, kind):
    return [simulate(method, kind, torch.float32).x.cpu() for method in CASES]


@pytest.mark.integration
def test_accelerator_equals_the_cpu(tmp_path):
    [models] = values(launch_on_accelerator(_simulate_on_device, 1, tmp_path))
    assert_equal(models, [simulate(method, dtype=torch.float32).x for method in CASES])


@pytest.mark.integration
@each_method
def test_recorded_run_resumes_exactly(method, tmp_path):
    options = {"algorithm": method(), "local_steps": CASES[method], "weight_decay": 0.1, "scheduler": "inverse_time"}
    whole = fit(**options, rounds=6)
    first = fit(**options, rounds=3, checkpoint_every=3, folder=tmp_path)
    resumed = fit(**options, rounds=6, resume=str(first.folder))
    assert torch.equal(resumed.models, whole.models)
    assert resumed["bits"] == whole["bits"]


@pytest.mark.integration
def test_parallel_sweep_of_a_local_class_equals_dpsgd_and_names_no_hidden_difference():
    class Mine(gossip.Method):
        scale: float = 1.0

        def round(self, s, run):
            s.x = run.mix(s.x - self.scale * run.lr * run.grad(s.x))

    over = {"algorithm": [Mine(), "dpsgd"], "seed": range(2)}
    options = {
        "n": 4,
        "rounds": 4,
        "lr": 0.3,
        "scheduler": "cosine",
        "weight_decay": 0.1,
        "folder": None,
        "progress": False,
    }
    runs = experiments.sweep(make_model, TRAIN, TEST, over=over, n_jobs=2, **options)
    for ours, theirs in zip(runs[:2], runs[2:], strict=True):
        torch.testing.assert_close(ours.models, theirs.models)
    assert "also differ" not in str(experiments.compare(runs))


@pytest.mark.integration
@needs_compiler
def test_compiling_leaves_a_factory_as_it_was():
    factory = partial(torch.optim.SGD, lr=0.02)
    assert compare(methods.DPSGD(optimizer=factory), rounds=3) is None
    assert partial(factory, lr=0.1).func is torch.optim.SGD  # or a later run is described otherwise, and cannot resume
