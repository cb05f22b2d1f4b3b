"""Optimizers that are not element-wise in a simulation, against a plain loop with one optimizer for each worker."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, OneCycleLR, StepLR

import gossip
import graphs
from gossip.state.by_parameter import list_by_parameter, step_by_parameter
from gossip.state.decay import WithoutDecay
from gossip.state.options import as_factory
from gossip.state.row_optimizers import RowOptimizers
from gossip.utils.once import forget_warnings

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

    def __init__(self, model=None):
        self.model = (model or Model()).double()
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


class Stepping(torch.optim.Optimizer):
    """SGD that changes the gradients with a rule."""

    def __init__(self, params, rule=lambda p, g: g, lr=0.1):
        super().__init__(params, {"lr": lr})
        self.rule = rule

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                p -= group["lr"] * self.rule(p, p.grad)


class ForMatrices(Stepping):
    def __init__(self, params, rule):
        super().__init__(params, lambda p, g: rule(p, g) if p.ndim > 1 else g)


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
        partial(Stepping, rule=lambda p, g: g / g.norm(dim=-1, keepdim=True)),
        partial(Stepping, rule=lambda p, g: g / g.norm(dim=1, keepdim=True)),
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
    with pytest.raises(ValueError, match=r"needs a number as its lr\.$"):
        simulate(Quadratic(), gossip.DPSGD(stating(partial(Stepping, lr=None), False)), graphs.path(N))
    with pytest.raises(ValueError, match="LBFGS needs a closure"):
        simulate(Quadratic(), gossip.DPSGD(torch.optim.LBFGS), graphs.path(N))


def stating(factory, row_wise):
    factory = partial(factory)
    factory.row_wise = row_wise
    return factory


def assert_equals_plain_loop(factory, scheduler=None, task=None, rounds=5):
    task = task or Quadratic()
    algorithm = gossip.DPSGD(gossip.scheduled(factory, scheduler) if scheduler else factory)
    expected = run_plain_loop(task, lambda model: factory(model.parameters()), scheduler, rounds)
    torch.testing.assert_close(simulate(task, algorithm, graphs.path(N), rounds), expected, rtol=0, atol=1e-12)


def test_adafactor_is_clipped_by_the_norm_of_a_whole_model():
    def make(model):
        optimizer = ADAFACTOR(model.parameters())

        def clip(*_):
            norm = torch.cat([p.grad.flatten() for p in model.parameters()]).norm()
            for p in model.parameters():
                p.grad *= min(1, 0.5 / norm)

        optimizer.register_step_pre_hook(clip)
        return optimizer

    task = Quadratic()
    x = simulate(task, gossip.DPSGD(gossip.clipped(ADAFACTOR, 0.5)), graphs.path(N))
    torch.testing.assert_close(x, run_plain_loop(task, make), rtol=0, atol=1e-12)


class Hypergradient(Stepping):
    def step(self):
        (group,) = self.param_groups
        group["lr"] += 1e-4 * sum(float((p.grad * self.state[p].get("last", 0)).sum()) for p in group["params"])
        for p in group["params"]:
            self.state[p]["last"] = p.grad.clone()
        super().step()


class Anchored(Stepping):
    """Its constructor makes a buffer that the steps change, and one that they only read."""

    def __init__(self, params):
        super().__init__(params, self.normalize)
        for p in self.param_groups[0]["params"]:
            self.state[p] = {"sum": torch.full_like(p, 0.1), "anchor": p.detach().clone()}

    def normalize(self, p, g):
        return g / self.state[p]["sum"].add_(g.square()).sum().sqrt() + p - self.state[p]["anchor"]


class Coarse(Stepping):
    """Its momentum is in bfloat16."""

    def __init__(self, params):
        super().__init__(params, self.average)

    def average(self, p, g):
        mean = self.state[p].setdefault("mean", torch.zeros_like(p, dtype=torch.bfloat16))
        return mean.lerp_((g / g.norm()).bfloat16(), 0.5).to(p)


@pytest.mark.parametrize("scheduler", [None, partial(StepLR, step_size=2, gamma=0.5)])
@pytest.mark.parametrize("factory", [Hypergradient, Anchored, Coarse])
def test_own_rates_initial_state_and_dtypes_are_kept(factory, scheduler):
    assert_equals_plain_loop(factory, scheduler)


@pytest.mark.parametrize("factory", [Hypergradient, Anchored, Coarse])
def test_rows_that_step_apart_keep_them_too_also_in_a_copy(factory):
    layout = Quadratic().layout
    x = torch.randn(2, layout.d, dtype=torch.float64)
    y = x.clone()
    converted = step_by_parameter(gossip.DPSGD(factory), layout, layout.d).optimizer
    together, apart = gossip.LocalOptimizer(converted, x), RowOptimizers(converted, y)
    for _ in range(4):
        together.step(x, x.cos())
        apart.step(y, y.cos())
        apart = apart.take(torch.arange(2))
    assert torch.equal(x, y)


@pytest.mark.parametrize("makes_buffers", [False, True])
def test_a_reset_optimizer_steps_like_a_new_one(makes_buffers):
    layout = Quadratic().layout
    x = torch.randn(2, layout.d, dtype=torch.float64)
    converted = step_by_parameter(gossip.DPSGD(Anchored), layout, layout.d).optimizer
    local = gossip.LocalOptimizer(converted, x)
    local.step(x, x.cos())
    local.forget()
    if makes_buffers:
        local.make_buffers(x)
    y = x.clone()
    for rows, optimizer in ((x, local), (y, gossip.LocalOptimizer(converted, y))):
        optimizer.step(rows, rows.cos())
    assert torch.equal(x, y)


def center_if(applies):
    return partial(Stepping, rule=lambda p, g: g - g.mean(0) if applies(g) else g)


IF_LARGE = center_if(lambda g: g.ndim == 2 and min(g.shape) >= 16)


@pytest.mark.parametrize(
    ("factory", "model"),
    [
        (IF_LARGE, nn.Linear(16, 16)),
        (center_if(lambda g: g.ndim == 4), nn.Conv2d(2, 2, 2)),
        (lambda ps: IF_LARGE([{"params": [p], "lr": 0.1 * p.ndim} for p in ps]), nn.Linear(16, 16)),
        (partial(torch.optim.Adafactor, lr=1e-7), Model()),
    ],
)
def test_rules_for_large_matrices_kernels_and_tiny_steps(factory, model):
    assert_equals_plain_loop(factory, task=Quadratic(model))


@pytest.mark.parametrize(
    ("factory", "n", "corrected"),
    [(IF_LARGE, 4, []), (IF_LARGE, 16, [True]), (Lamb, 4, [False]), (ADAFACTOR, 4, [False])]
    + [(factory, 4, [True]) for factory in (Hypergradient, Anchored, Coarse)],
)
def test_the_trial_has_the_number_of_workers_and_tells_changed_results(factory, n, corrected):
    layout = gossip.Layout.of(nn.Linear(15, 2))
    converted = list_by_parameter(step_by_parameter(gossip.DPSGD(factory), layout, layout.d, n))
    assert [each.corrected for each in converted] == corrected


class Late(Stepping):
    """Its rule begins too late for any trial."""

    def __init__(self, params):
        super().__init__(params, lambda p, g: g / g.norm() if self.count > 20 else g)
        self.count = 0

    def step(self):
        self.count += 1
        super().step()


class StatedLate(Late):
    row_wise = False


@pytest.mark.parametrize("factory", [StatedLate, lambda params: StatedLate(params), stating(Late, False)])
def test_row_wise_false_gives_each_worker_its_copy_without_a_note(factory, caplog):
    assert_equals_plain_loop(factory, rounds=23)
    assert not caplog.records


def test_row_wise_true_keeps_the_matrix_of_workers():
    class Normalized(Stepping):
        row_wise = True

    def factory(params):
        return Normalized(params, lambda p, g: torch.stack([row / row.norm() for row in g]))

    x = simulate(lambda x, *_: x - 3, gossip.DPSGD(factory), graphs.path(N), 1, x0=torch.zeros(4))
    torch.testing.assert_close(x, torch.full((N, 4), 0.05))


@pytest.mark.parametrize(
    "scheduler", [partial(LinearLR, total_iters=3), partial(OneCycleLR, max_lr=0.2, total_steps=8)]
)
def test_a_factory_may_make_its_own_scheduler(scheduler):
    def factory(params):
        optimizer = Lamb(params)
        return optimizer, scheduler(optimizer)

    task = Quadratic()
    expected = run_plain_loop(task, lambda model: Lamb(model.parameters()), scheduler)
    torch.testing.assert_close(simulate(task, gossip.DPSGD(factory), graphs.path(N)), expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("makes_scheduler", [False, True])
@pytest.mark.parametrize(
    ("kind", "algorithm"), [(torch.optim.Adam, gossip.DPSGD), (torch.optim.SGD, gossip.ADPSGD), (Lamb, gossip.DPSGD)]
)
def test_a_tensor_as_rate_equals_a_float_and_stays_unchanged(kind, algorithm, makes_scheduler):
    def train(lr):
        factory = gossip.scheduled(partial(kind, lr=lr), LinearLR)
        if makes_scheduler:
            factory = lambda params: (optimizer := kind(params, lr=lr), LinearLR(optimizer))  # noqa: E731
        return simulate(task, algorithm(factory), graphs.path(N))

    task, lr = Quadratic(), torch.tensor(0.05, dtype=torch.float64)
    torch.testing.assert_close(train(lr), train(0.05))
    assert lr == 0.05


class ScheduleFree(Stepping):
    def __init__(self, params, lr=0.1):
        torch.optim.Optimizer.__init__(self, params, {"lr": lr, "train_mode": False})

    def rule(self, p, g):
        assert self.param_groups[0]["train_mode"]
        return g

    def train(self):
        self.param_groups[0]["train_mode"] = True

    def eval(self):
        self.param_groups[0]["train_mode"] = False


@pytest.mark.parametrize(("is_training", "row_wise"), [(False, True), (True, True), (False, False)])
def test_a_schedule_free_optimizer_is_refused_unless_forced(is_training, row_wise, caplog):
    task = Quadratic()
    optimizer = ScheduleFree(task.model.parameters())
    if is_training:
        optimizer.train()
    algorithm = gossip.DPSGD(stating(as_factory(optimizer, task.model), row_wise))
    with pytest.raises(ValueError, match="never calls its eval.*force=true"):
        simulate(task, algorithm, graphs.path(N))
    x = simulate(task, algorithm, graphs.path(N), force=True)
    torch.testing.assert_close(x, run_plain_loop(task, lambda model: Stepping(model.parameters())))
    (record,) = caplog.records
    assert "training mode, without eval()" in record.args[0].caveat
