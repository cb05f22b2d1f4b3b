"""Optimizers that are not element-wise in a simulation, against a plain loop with one optimizer for each worker."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, OneCycleLR

import gossip
import graphs
from gossip._once import forget_warnings
from gossip.state._by_parameter import step_by_parameter
from gossip.state.decay import WithoutDecay

N = 3


class Lamb(torch.optim.Optimizer):
    """LAMB with clipping by the norm of all gradients, and with a step count in each group."""

    def __init__(self, params, lr=0.05, betas=(0.9, 0.99), weight_decay=0.1):
        super().__init__(params, {"lr": lr, "betas": betas, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure=None):
        clip = torch.cat([p.grad.flatten() for group in self.param_groups for p in group["params"]]).norm().clamp(min=1)
        for group in self.param_groups:
            group["step"] = group.get("step", 0) + 1
            first, second = group["betas"]
            for p in group["params"]:
                state, g = self.state[p], p.grad / clip
                state["mean"] = first * state.get("mean", 0) + (1 - first) * g
                state["square"] = second * state.get("square", 0) + (1 - second) * g.square().sum()  # a scalar
                update = state["mean"] / (state["square"] / (1 - second ** group["step"])).sqrt()
                update += group["weight_decay"] * p
                p -= group["lr"] * p.norm() / update.norm() * update


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(2.0))
        self.layers = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 3), nn.Linear(3, 1))


class Quadratic:
    """Worker i has the loss ‖x − b_i‖² / 2 over the parameters of `Model`."""

    n = N

    def __init__(self):
        self.model = Model().double()
        self.layout = gossip.Layout.of(self.model)
        self.b = 3 * torch.randn(N, self.layout.d, dtype=torch.float64)

    def initial(self):
        return self.layout.flatten(self.model)

    def gradient(self, x, workers, step):
        return x - self.b[workers]


def simulate(task, algorithm, mixing, rounds=5, **options):
    *_, last = gossip.simulate(task, algorithm, mixing, rounds, **options)
    return last.x


def run_plain_loop(task, make, scheduler=None, rounds=5):
    models = [copy.deepcopy(task.model) for _ in range(N)]
    optimizers = [make(model) for model in models]
    schedulers = [scheduler(optimizer) for optimizer in optimizers] if scheduler else []
    W = graphs.metropolis(graphs.path(N))
    for _ in range(rounds):
        for model, optimizer, b in zip(models, optimizers, task.b):
            for p, target in zip(model.parameters(), task.layout.views(b).values()):
                p.grad = p.detach() - target
            optimizer.step()
        for each in schedulers:
            each.step()
        x = W @ torch.stack([task.layout.flatten(model) for model in models])
        for model, row in zip(models, x):
            nn.utils.vector_to_parameters(row.clone(), model.parameters())
    return x


ADAFACTOR = partial(torch.optim.Adafactor, lr=0.05)


@pytest.mark.parametrize(
    ("factory", "scheduler"),
    [
        (ADAFACTOR, None),
        (ADAFACTOR, partial(CosineAnnealingLR, T_max=5, eta_min=0.01)),
        (Lamb, None),
        (Lamb, partial(OneCycleLR, max_lr=0.2, total_steps=8)),  # it cycles the momentum too
    ],
)
def test_simulation_equals_plain_loop(factory, scheduler, caplog):
    task = Quadratic()
    x = simulate(task, gossip.DPSGD(gossip.scheduled(factory, scheduler) if scheduler else factory), graphs.path(N))
    torch.testing.assert_close(
        x, run_plain_loop(task, lambda model: factory(model.parameters()), scheduler), rtol=0, atol=1e-12
    )
    assert not caplog.records


def test_exempt_parameters_are_a_group_without_decay():
    task = Quadratic()
    biases = {name for name in task.layout.names if "bias" in name}

    def make(model):
        others = [p for name, p in model.named_parameters() if name not in biases]
        return Lamb([{"params": others}, {"params": map(model.get_parameter, sorted(biases)), "weight_decay": 0}])

    x = simulate(task, gossip.DPSGD(WithoutDecay(Lamb, biases)), graphs.path(N))
    torch.testing.assert_close(x, run_plain_loop(task, make), rtol=0, atol=1e-12)


def clip_all_gradients(params, norm=0.5):
    optimizer = torch.optim.SGD(params, lr=0.1, momentum=0.5)

    def clip(optimizer, *_):
        nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], norm)

    optimizer.register_step_pre_hook(clip)
    return optimizer


@pytest.mark.parametrize("factory", [Lamb, clip_all_gradients, ADAFACTOR])
def test_by_role_takes_a_global_norm_over_one_worker(factory):
    task = Quadratic()
    del task.model.scale
    task.layout = gossip.Layout.of(task.model)
    task.b = task.b[:, 1:]
    by_role = gossip.ByRole(factory, factory)
    x = simulate(task, gossip.DPSGD(by_role), graphs.path(N))
    torch.testing.assert_close(x, run_plain_loop(task, by_role.for_model), rtol=0, atol=1e-12)


@pytest.mark.parametrize("make", [partial(gossip.Choco, compressor=gossip.TopK(0.5)), gossip.ADPSGD, gossip.FedAvg])
def test_other_engines_step_each_parameter_as_by_role_does(make):
    task = Quadratic()
    task.model.scale.requires_grad_(False)
    task.layout = gossip.Layout.of(task.model)
    task.b = task.b[:, 1:]
    x = simulate(task, make(ADAFACTOR), graphs.complete(N))
    assert not torch.allclose(x[0], task.initial(), atol=0.01)
    assert torch.equal(x, simulate(task, make(gossip.ByRole(ADAFACTOR, ADAFACTOR)), graphs.complete(N)))


@pytest.mark.parametrize("factory", [ADAFACTOR, Lamb])
@pytest.mark.parametrize("begins_with_scalar", [True, False])
def test_copy_of_some_workers_continues_exactly(factory, begins_with_scalar):
    layout = gossip.Layout.of(Model() if begins_with_scalar else Model().layers)
    x = torch.randn(N, layout.d)
    local = gossip.LocalOptimizer(step_by_parameter(gossip.DPSGD(factory), layout, layout.d).optimizer, x)
    for _ in range(2):
        local.step(x, torch.randn_like(x))
    y, g = x[1:].clone(), torch.randn_like(x)
    local.take(torch.tensor([1, 2])).step(y, g[1:])
    local.step(x, g)
    assert torch.equal(x[1:], y)


def test_without_a_layout_a_model_is_one_vector(caplog):
    forget_warnings()
    x = simulate(lambda x, *_: x - 3, gossip.DPSGD(ADAFACTOR), graphs.path(N), 1, x0=torch.arange(4.0))
    p = nn.Parameter(torch.arange(4.0))
    p.grad = p.detach() - 3
    ADAFACTOR([p]).step()
    torch.testing.assert_close(x, p.detach().expand(N, -1))
    assert "Adafactor steps each worker's model as one vector" in caplog.text


def test_state_that_no_checkpoint_holds_gets_a_caveat(caplog):
    class Adapting(torch.optim.SGD):
        def step(self):
            group = self.param_groups[0]
            group["total"] = group.get("total", 0.0) + sum(float(p.grad.norm()) for p in group["params"])
            for p in group["params"]:
                p.data -= p.grad / group["total"]

    forget_warnings()
    task = Quadratic()
    x = simulate(task, gossip.DPSGD(Adapting), graphs.path(N))
    torch.testing.assert_close(x, run_plain_loop(task, lambda model: Adapting(model.parameters())))
    assert "will not continue exactly after a checkpoint" in caplog.text


class ForMatrices(torch.optim.Optimizer):
    """SGD that changes the gradients of matrices with a rule."""

    def __init__(self, params, rule):
        super().__init__(params, {"lr": 0.1})
        self.rule = rule

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            p -= self.param_groups[0]["lr"] * (self.rule(p, p.grad) if p.ndim > 1 else p.grad)


@pytest.mark.parametrize(
    "factory",
    [
        partial(clip_all_gradients, norm=100),
        partial(ForMatrices, rule=lambda p, g: g - g.mean(1, keepdim=True)),  # as Ranger
        partial(ForMatrices, rule=lambda p, g: g / g.norm() if min(g.shape) > 2 else g),  # as timm's Muon
        partial(
            ForMatrices, rule=lambda p, g: g / 2 if torch.cosine_similarity(p, g).abs().max() < 0.1 else g
        ),  # as AdamP
    ],
)
def test_optimizers_that_seem_element_wise_on_two_short_rows(factory, caplog):
    task = Quadratic()
    task.b[0] *= 100
    assert step_by_parameter(gossip.DPSGD(factory), task.layout, task.layout.d).optimizer is not factory
    x = simulate(task, gossip.DPSGD(factory), graphs.path(N))
    torch.testing.assert_close(x, run_plain_loop(task, lambda model: factory(model.parameters())))
    assert not caplog.records


@pytest.mark.parametrize(
    "factory",
    [
        partial(clip_all_gradients, norm=float("inf")),
        lambda params: torch.optim.AdamW(params, lr=1e-5),
        lambda params: gossip.clipped(gossip.sgd, 0.1)(params),
    ],
)
def test_custom_optimizers_that_suit_rows_stay_on_them(factory):
    algorithm = gossip.DPSGD(factory)
    assert step_by_parameter(algorithm, Quadratic().layout, 32) is algorithm


def test_refusals_name_their_cause():
    with pytest.raises(ValueError, match="Muon cannot step this model's parameters.*gossip.ByRole"):
        simulate(Quadratic(), gossip.DPSGD(torch.optim.Muon), graphs.path(N))
    with pytest.raises(ValueError, match="has momentum of its own"):
        simulate(Quadratic(), gossip.QGDSGDm(Lamb), graphs.path(N))
