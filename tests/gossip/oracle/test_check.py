"""A run compares each faster path with the loop, keeps to the loop if they differ, and is not misled by rounding."""

import copy
import random
import types

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import experiments
import gossip
import graphs
from experiments.data import models
from experiments.record import records
from gossip import Oracle, checkpoint
from gossip.oracle.paths import choice, compiled_paths, dispatch
from gossip.oracle.paths.batched import Batched
from gossip.oracle.paths.closed_form import ClosedForm
from gossip.oracle.paths.loop import Loop
from gossip.oracle.paths.protocol import GradientPath, Unsupported

M = 4
MISTAKES = {
    "zeros": lambda step, losses: step.g.zero_(),
    "a tenth more": lambda step, losses: step.g.mul_(1.1),
    "NaN": lambda step, losses: step.g[:, 0].fill_(torch.nan),
    "the first worker's for all": lambda step, losses: step.g.copy_(step.g[:1].clone()),
    "a summed loss": lambda step, losses: losses.mul_(6),
}


def perceptron(*layers):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 8), *layers, nn.Tanh(), nn.Linear(8, 3))


def draw(model, size=6, shape=(5,)):
    x = gossip.Layout.of(model).flatten(model)
    return x + 0.02 * torch.randn(M, len(x)), torch.randn(M, size, *shape), torch.randint(3, (M, size))


def plant(monkeypatch, path, mistake):
    call = path.__call__

    def mistaken(self, step):
        losses = call(self, step)
        mistake(step, losses)
        return losses

    monkeypatch.setattr(path, "__call__", mistaken)


def looping(model, **options):
    oracle = Oracle(model, **options)
    oracle.paths.keep_to_loop("a test asks for it")
    return oracle


PATHS = {
    ClosedForm: ((), False),
    Batched: ((nn.BatchNorm1d(8), nn.Dropout()), False),
    compiled_paths.CompiledBatched: ((nn.LayerNorm(8),), True),
    compiled_paths.CompiledLoop: ((nn.BatchNorm1d(8),), True),
}


@pytest.mark.parametrize("mistake", MISTAKES)
@pytest.mark.parametrize("path", PATHS)
def test_a_planted_mistake_gives_the_results_of_the_loop(path, mistake, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(compiled_paths, "compile_copy", lambda function: function)
    plant(monkeypatch, path, MISTAKES[mistake])
    layers, compile = PATHS[path]
    model = perceptron(*layers)
    oracle, loop = Oracle(model, F.cross_entropy, compile=compile), looping(model)
    batches = [(*draw(model), torch.arange(M)) for _ in range(2)]
    with pytest.warns(UserWarning, match=f"'{path.label.name}' changes the .* rounding does not explain") as caught:
        found = [copy.deepcopy(oracle(*batch)) for batch in batches]
    assert [warning.filename for warning in caught] == [__file__]
    expected = [copy.deepcopy(loop(*batch)) for batch in batches]
    torch.testing.assert_close(
        (found, oracle.buffers.of(range(M))), (expected, loop.buffers.of(range(M))), rtol=0, atol=0
    )
    assert oracle.gradient_path.name == "loop"
    assert path.label.name in oracle.gradient_path.reason


def test_statistics_that_a_path_does_not_update_are_noticed(monkeypatch):
    monkeypatch.setattr("gossip.oracle.buffer_rows.BufferRows.unstack", lambda *_: None)
    model = perceptron(nn.BatchNorm1d(8))
    with pytest.warns(UserWarning, match="changes the buffers"):
        Oracle(model)(*draw(model))


class OtherFormat(Loop):
    """A right path that rounds otherwise."""

    label = GradientPath("other", "a test lists it")

    def __init__(self, runner, objective):
        super().__init__(type(runner)(runner.model, runner.layout, runner.autocast), objective)
        self.runner.channels_last = False


@pytest.mark.integration
def test_bf16_rounding_passes_and_zeros_do_not(monkeypatch):
    monkeypatch.setattr(choice, "PATHS", [OtherFormat, *choice.PATHS])
    model = models.seeded(0, models.resnet20, 3 * 8 * 8, 3)
    batch = [t[:2] for t in draw(model, 8, (3, 8, 8))]
    oracle = Oracle(model, precision="bf16")
    found, expected = oracle(*batch)[0], looping(model, precision="bf16")(*batch)[0]
    assert oracle.gradient_path.name == "other"
    assert (found - expected).norm() < 0.6 * expected.norm()
    plant(monkeypatch, OtherFormat, MISTAKES["zeros"])
    with pytest.warns(UserWarning, match="changes the gradient"):
        Oracle(model, precision="bf16")(*batch)


@pytest.mark.parametrize("spread", [1.0, 1e-3, 1e-6, 0.0])
def test_batchnorm_on_two_samples_keeps_its_path(spread):
    for seed in range(3):
        torch.manual_seed(seed)
        model = nn.Sequential(*(layer for _ in range(6) for layer in (nn.Linear(5, 5), nn.BatchNorm1d(5), nn.ReLU())))
        x, inputs, targets = draw(model, 2)
        oracle = Oracle(model)
        oracle(x, inputs[:, :1] + spread * inputs, targets)
        assert oracle.gradient_path.name == "vmap"


@pytest.mark.parametrize("inputs", [torch.zeros(M, 30, 5), torch.ones(M, 30, 5)])
def test_a_gradient_that_cancels_to_rounding_errors_keeps_its_path(inputs):
    oracle = Oracle(nn.Linear(5, 3), F.cross_entropy)
    g, _ = oracle(torch.zeros(M, 18), inputs, (torch.arange(30) % 3).expand(M, -1))
    assert g.abs().max() < 1e-6
    assert oracle.gradient_path.name == "closed form"


def test_equal_models_do_not_hide_mixed_up_parameters(monkeypatch):
    call = ClosedForm.__call__
    monkeypatch.setattr(ClosedForm, "__call__", lambda path, step: call(path, step._replace(x=step.x[[0] * M])))
    model = perceptron()
    oracle = Oracle(model, F.cross_entropy)
    x, *batch = draw(model)
    oracle(x[[0] * M], *batch)
    with pytest.warns(UserWarning, match="changes the gradient"):
        oracle(x, *batch)


class Mixed(nn.Sequential):
    def forward(self, x):
        with torch.autocast("cpu", torch.bfloat16):
            return super().forward(x).float()


def test_a_models_own_autocast_counts_as_rounding():
    for seed in range(4):
        torch.manual_seed(seed)
        layers = (layer for _ in range(8) for layer in (nn.Linear(32, 32), nn.BatchNorm1d(32), nn.ReLU()))
        oracle = Oracle(Mixed(*layers))
        oracle(*draw(oracle.model, 16, (32,)))
        assert (oracle.gradient_path.name, oracle.paths.profile.precision) == ("vmap", 2**-7)


def test_a_script_may_change_buffers_between_records():
    model = perceptron(nn.BatchNorm1d(8))
    x, *batch = draw(model)
    task = types.SimpleNamespace(oracle=Oracle(model), gradient=lambda x, *_: task.oracle(x, *batch))
    for record in gossip.simulate(task, gossip.DPSGD(), graphs.ring(M), 3, x0=x, every=1):
        if record.round == 2:
            task.oracle.buffers.update([0], [{}])
    assert [int(task.oracle.buffers[i]["1.num_batches_tracked"]) for i in (0, 1)] == [1, 3]


def test_a_zero_gradient_proves_nothing(monkeypatch):
    plant(monkeypatch, ClosedForm, MISTAKES["zeros"])
    oracle = Oracle(nn.Linear(5, 1), F.mse_loss)
    x, inputs, targets = torch.zeros(M, 6), torch.randn(M, 6, 5), torch.zeros(M, 6, 1)
    oracle(x, inputs, targets)
    with pytest.warns(UserWarning, match="changes the gradient"):
        assert oracle(x, inputs, targets + 1)[0].any()


@pytest.mark.parametrize("keys", [None, torch.arange(M)])
def test_the_check_changes_no_state(keys):
    model = perceptron(nn.BatchNorm1d(8), nn.Dropout()).insert(0, nn.ELU(inplace=True))
    x, inputs, targets = draw(model)
    results = []
    for checked in (set(), {"vmap"}):
        oracle = Oracle(model)
        oracle.paths.checked = checked
        torch.manual_seed(1)
        python_state = random.getstate()
        results.append((oracle(x, inputs, targets, keys), oracle.buffers.of(range(M)), torch.get_rng_state()))
        assert (oracle.paths.checked, random.getstate()) == ({"vmap"}, python_state)
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_the_closed_form_is_checked_in_inference_mode():
    model = perceptron()
    oracle = Oracle(model, F.cross_entropy)
    with torch.inference_mode():
        oracle(*draw(model))
    assert oracle.paths.checked == {"closed form"}


class Failing:
    label = GradientPath("failing", "a test lists it")

    def __init__(self, runner, objective):
        pass

    def find_obstacle(self, step):
        return None

    def __call__(self, step):
        step.buffers.flat[0].add_(1)
        raise Unsupported("it always fails")


def test_a_path_that_fails_changes_no_worker_and_statistics_stay_at_their_addresses(monkeypatch):
    model = perceptron(nn.BatchNorm1d(8))
    plain = Oracle(model)
    monkeypatch.setattr(choice, "PATHS", [Failing, *choice.PATHS])
    oracle = Oracle(model)
    addresses, kept = set(), []
    for workers in ([0, 1, 2, 3], [3, 0, 2, 1], [2, 1, 0, 3]):
        batch = *draw(model), None, torch.tensor(workers)
        torch.testing.assert_close(oracle(*batch), plain(*batch))
        addresses.add(oracle.buffers._rows.flat[0].data_ptr())
        kept.append(oracle.buffers[1])
    torch.testing.assert_close(oracle.buffers.of(range(M)), plain.buffers.of(range(M)))
    assert (len(addresses), oracle.paths.dropped) == (1, {"failing": "it always fails"})
    assert [int(buffers["1.num_batches_tracked"]) for buffers in kept] == [1, 2, 3]


def train(folder, **options):
    model = perceptron(nn.LayerNorm(8))
    data = torch.randn(64, 5), torch.randint(3, (64,))
    options |= {"scheduler": "inverse_time", "optimizer.weight_decay": 0.01}
    return experiments.run(model, data, data, n=4, batch=4, lr=0.1, folder=folder, progress=False, **options)


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:The workers' gradients are computed in a loop")
@pytest.mark.parametrize("algorithm", ["dpsgd", "choco", "adpsgd"])
def test_a_run_records_the_reason_and_its_resume_keeps_the_verdict(algorithm, tmp_path, monkeypatch):
    expected = train(tmp_path, algorithm=algorithm, rounds=4)
    with monkeypatch.context() as patch:
        plant(patch, Batched, MISTAKES["zeros"])
        first = train(tmp_path, algorithm=algorithm, rounds=2, checkpoint_every=2, audit=True)
    path = records.read(first.folder).status["gradient_path"]
    assert "'vmap' changes the gradient" in path["reason"]
    assert checkpoint.read(first.folder / "checkpoint.pt")["gradient_paths"]["dropped"] == {"vmap": path["reason"]}
    resumed = train(tmp_path, algorithm=algorithm, rounds=4, resume=str(first.folder))
    assert records.read(resumed.folder).status["gradient_path"] == path
    torch.testing.assert_close(resumed.model.state_dict(), expected.model.state_dict())


@pytest.mark.integration
def test_a_resume_does_not_check_a_path_again(tmp_path, monkeypatch):
    first = train(tmp_path, rounds=2, checkpoint_every=2)
    monkeypatch.delattr(dispatch, "run_and_compare")
    resumed = train(tmp_path, rounds=4, resume=str(first.folder))
    assert records.read(resumed.folder).status["gradient_path"]["name"] == "vmap"


def test_simulate_reads_no_batch_again_and_survives_a_wrong_path(monkeypatch):
    model = perceptron()
    x, inputs, targets = draw(model)

    def simulate(oracle):
        steps = []

        def gradient(x, workers, step):
            steps.append(step)
            return oracle(x, inputs, targets)

        *_, last = gossip.simulate(gradient, gossip.DPSGD(), graphs.ring(M), 3, x0=x)
        return last.x, steps

    expected = simulate(looping(model, loss=F.cross_entropy))
    plant(monkeypatch, ClosedForm, MISTAKES["zeros"])
    with pytest.warns(UserWarning, match="closed form"):
        torch.testing.assert_close(simulate(Oracle(model, F.cross_entropy)), expected, rtol=0, atol=0)
