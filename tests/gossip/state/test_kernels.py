"""Muon on convolution kernels against a plain loop at all three entry points, and the warning if Muon gets nothing."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.optim import Adagrad, AdamW, Muon

import gossip
import graphs
from experiments import train
from experiments.data.models import resnet
from experiments.runners.building import build
from gossip import BatchedMuon
from gossip.state.by_shape import ByShape
from tests.support.configs import config
from tests.support.wrapped_threads import wrapped_in_threads

ADAM = partial(AdamW, lr=0.001)
CNN = (
    "task=digits",
    "task/model=cnn",
    "task.model.channels=[4,8]",
    "n=2",
    "topology=complete",
    "partition=iid",
    "batch=4",
)
CNN += ("rounds=3", "dtype=float64", "track=off", "progress=false")
same = partial(torch.testing.assert_close, rtol=0, atol=1e-8)


class Plain:
    """Muon by its formula, on the singular values of each flattened kernel, and AdamW for the other parameters."""

    def __init__(self, model, kernels):
        self.momenta = {p: torch.zeros_like(p) for p in kernels}
        self.others = ADAM([p for p in model.parameters() if p not in self.momenta])

    @torch.no_grad()
    def step(self):
        for p, momentum in self.momenta.items():
            matrix = p.grad.lerp(momentum.lerp_(p.grad, 0.05), 0.95).reshape(len(p), -1)
            u, s, vh = torch.linalg.svd(matrix / matrix.norm(), full_matrices=False)
            for _ in range(5):
                s = 3.4445 * s - 4.775 * s**3 + 2.0315 * s**5
            factor = max(1, matrix.shape[0] / matrix.shape[1]) ** 0.5
            p.mul_(1 - 0.02 * 0.1).sub_((u * s @ vh).view(p.shape), alpha=0.02 * factor)
        self.others.step()


def make_layers():
    torch.manual_seed(0)
    last = nn.Conv2d(3, 5, 2).to(memory_format=torch.channels_last)
    inner = [nn.Conv1d(2, 9, 2), last, nn.Conv2d(4, 4, 1), nn.Conv3d(2, 3, 2), nn.Linear(3, 4)]
    return nn.Sequential(nn.Conv2d(1, 2, 3), *inner, nn.Conv2d(2, 2, 1)).double()


def set_gradients(model, step):
    generator = torch.Generator().manual_seed(step)
    for p in model.parameters():
        p.grad = torch.randn(p.shape, dtype=p.dtype, generator=generator)  # contiguous, unlike one of the kernels
    return [(name, p.grad) for name, p in model.named_parameters()]


@pytest.mark.parametrize(("kind", "tolerance"), [(BatchedMuon, 1e-10), (Muon, 2e-3)])
def test_conv_kernels_of_any_shape_and_memory_format_step_as_one_matrix(kind, tolerance):
    split = gossip.ByRole(partial(kind, lr=0.02), ADAM, kernels=True)
    expected, model = make_layers(), make_layers()
    plain, layout = Plain(expected, [layer.weight for layer in expected[1:-1]]), gossip.Layout.of(model)
    x = layout.flatten(model).repeat(2, 1)
    rows, optimizer = gossip.LocalOptimizer(split.bind(layout), x), split.for_model(model)
    for step in range(4):
        if step == 2:  # both go on from their stored buffers
            rows, saved = rows.take(torch.arange(2)), copy.deepcopy(optimizer.state_dict())
            optimizer = split.for_model(model)
            optimizer.load_state_dict(saved)
        set_gradients(expected, step)
        g = layout.flatten(set_gradients(model, step))
        plain.step(), optimizer.step(), rows.step(x, torch.stack([g, -g]))
    for found in (x[0], layout.flatten(model)):
        same(found, layout.flatten(expected), atol=tolerance)
    for p, momentum in zip([layer.weight for layer in model[1:-1]], plain.momenta.values()):
        same(optimizer.state[p]["momentum_buffer"], momentum)
    assert gossip.Layout.of(model) == layout


def test_conv_kernels_work_with_eagerly_initialized_optimizer_state():
    model, expected = make_layers(), make_layers()
    optimizers = gossip.ByRole(Adagrad, Adagrad, kernels=True).for_model(model), Adagrad(expected.parameters())
    for step in range(2):
        for each, optimizer in zip((model, expected), optimizers):
            set_gradients(each, step)
            optimizer.step()
    same(model.state_dict(), expected.state_dict())


def test_kernels_option_selects_hidden_conv_weights():
    model = resnet(64, 10, depth=8)
    kernels = [name for name, p in model.named_parameters() if p.ndim == 4]
    assert gossip.hidden_matrices(model, kernels=True) == set(kernels[1:])

    normalised = nn.utils.parametrizations.weight_norm(nn.Conv1d(4, 4, 3))
    model = nn.Sequential(nn.Embedding(9, 4), normalised, nn.Linear(4, 2))
    model.token = nn.Parameter(torch.zeros(1, 1, 4))
    assert gossip.hidden_matrices(model, kernels=True) == {"1.parametrizations.weight.original1"}

    layout = gossip.Layout.of(make_layers())
    first = gossip.ByRole(Muon, ADAM, hidden=["0.*"], kernels=True)
    assert first.select_matrices(layout) == [name == "0.weight" for name in layout.names]
    assert ByShape(Muon, ADAM, kernels=True).select_matrices(layout) == [
        name.endswith("weight") for name in layout.names
    ]


@pytest.mark.integration
def test_cli_simulate_and_wrap_match_reference_loop_on_conv_net(tmp_path):
    options = config(*CNN, "algorithm=allreduce", "optimizer=muon_batched", "optimizer.kernels=true")
    task, split = build(options).task, gossip.ByRole(partial(BatchedMuon, lr=0.02), ADAM, kernels=True)
    batches = [list(task.each_batch(torch.arange(2), step)) for step in range(3)]

    def run(model, optimizer, workers):
        for batch in batches:
            model.zero_grad()
            sum(F.cross_entropy(model(batch[i][0]), batch[i][1]) / len(workers) for i in workers).backward()
            optimizer.step()
        return task.layout.flatten(model)

    def run_wrapped(transport):
        model = copy.deepcopy(task.oracle.model)
        optimizer = gossip.wrap(split.for_model(model), gossip.AllReduce(), graphs.complete(2), transport=transport)
        return run(model, optimizer, [transport.rank])

    model = copy.deepcopy(task.oracle.model)
    _, second = (p for p in model.parameters() if p.ndim == 4)
    expected = run(model, Plain(model, [second]), [0, 1]).expand(2, -1)
    same(train.run(options, tmp_path, keep=1)[-1], expected)
    *_, last = gossip.simulate(task, gossip.AllReduce(split), graphs.complete(2), 3)
    same(last.x, expected)
    same(torch.stack(wrapped_in_threads(2, run_wrapped)), expected)


@pytest.mark.integration
@pytest.mark.parametrize(
    "method",
    [
        "recipe=demuon",
        "recipe=muloco_hidden local_steps=2",
        "algorithm=choco compressor=sign optimizer=muon_batched",
        "algorithm=compressed_allreduce compressor=nearest optimizer=muon_batched",
        "algorithm=diloco/outer_muon",
    ],
)
def test_muon_warns_on_conv_net_and_suggested_option_works(method, tmp_path):
    option = "+algorithm.outer.optimizer.kernels=true" if "outer" in method else "optimizer.kernels=true"
    with pytest.warns(UserWarning, match="Muon gets no parameter, so AdamW steps all") as caught:
        without = train.run(config(*CNN, *method.split()), tmp_path / "without", keep=1)
    assert option in str(caught[0].message)
    assert (train.run(config(*CNN, *method.split(), option), tmp_path / "with", keep=1) - without).abs().max() > 1e-3


def test_muon_without_parameters_warns_with_the_specific_cause():
    split = gossip.ByRole(Muon, ADAM)
    for model, remedy in (
        (nn.Linear(3, 2), "no hidden matrix"),
        (nn.LayerNorm(3), "no trainable matrix"),
        (make_layers()[:2], "kernels=True"),
    ):
        with pytest.warns(UserWarning, match=f"^Muon gets no parameter.*{remedy}"):
            split.for_model(model)
    with pytest.warns(UserWarning, match="without a layout"):
        list(gossip.simulate(lambda x, *_: x, gossip.DPSGD(split), graphs.ring(3), 1, x0=torch.ones(4)))
