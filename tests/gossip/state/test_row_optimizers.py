"""An optimizer for each row, against one torch optimizer for each worker."""

import copy
import gc
import weakref
from functools import partial

import pytest
import torch

import gossip
import graphs
from gossip import checkpoint
from gossip.faults import Kill
from gossip.state.by_shape import ByShape
from gossip.state.decay import WithoutDecay
from gossip.state.row_optimizers import RowOptimizers
from gossip.testing.threads import in_threads
from tests.support.counting import Everywhere, InAttribute, InDefaults, InGroup, InState, Lookahead, Warm
from tests.support.wrapped_threads import wrapped_in_threads

B = torch.tensor([[1.0, 0], [2, -1], [4, 3], [9, 5]], dtype=torch.float64)
X0, GRAPH = torch.ones(2, dtype=torch.float64), graphs.complete(4)
ADAMW = partial(torch.optim.AdamW, lr=0.1, weight_decay=0.1)
HALVING = partial(torch.optim.lr_scheduler.StepLR, step_size=3, gamma=0.5)
FACTORIES = {
    "sgd": gossip.sgd,
    "adamw": ADAMW,
    "dampened": partial(torch.optim.SGD, lr=0.1, momentum=0.9, dampening=0.5),
    "adagrad": partial(torch.optim.Adagrad, initial_accumulator_value=1.0),
    "nadam": torch.optim.NAdam,
    "by_shape": ByShape(ADAMW, ADAMW, layout=gossip.Layout.of(torch.nn.Linear(1, 1).double())),
    **{cls.__name__: cls for cls in (InGroup, InDefaults, InState, InAttribute, Warm, Lookahead)},
}
assert_close = partial(torch.testing.assert_close, rtol=0, atol=1e-12)


def gradient(x, workers, step):
    return x - B[workers]


def step_row(rows, x, i):
    rows.select_rows(torch.tensor([i])).step(x[i : i + 1], x[i : i + 1].cos())


def keep(rows, x):
    return rows


def read(rows, x):
    _ = rows.tensors
    return rows


def take(rows, x):
    return rows.take(torch.arange(len(x)))


def reload(rows, x):
    new = RowOptimizers(rows.factory, x)
    new.load(*copy.deepcopy((rows.tensors, rows.plain)))
    return new


@pytest.mark.parametrize("between", [keep, read, take, reload])
@pytest.mark.parametrize("name", FACTORIES)
def test_steps_match_one_torch_optimizer_per_worker(name, between):
    x, alone = B.clone(), [torch.nn.Parameter(row[None].clone()) for row in B]
    rows = RowOptimizers.in_place_of(gossip.LocalOptimizer(FACTORIES[name], x))
    own = [FACTORIES[name]([p]) for p in alone]
    for i in (0, 0, 2, 0, 1, 2, 1, 0):
        step_row(rows, x, i)
        rows = between(rows, x)
        alone[i].grad = alone[i].detach().cos()
        own[i].step()
    assert_close(x, torch.cat(alone).detach())


@pytest.mark.parametrize("cls", [InDefaults, Warm, Lookahead, torch.optim.SGD])
@pytest.mark.parametrize("by_progress", [False, True])
def test_scheduler_sets_lr_without_changing_per_worker_step_counts(cls, by_progress):
    x, alone = B.clone(), [torch.nn.Parameter(row[None].clone()) for row in B]
    rows, own = RowOptimizers(gossip.scheduled(partial(cls, lr=0.1), HALVING), x), [cls([p]) for p in alone]
    for step, i in enumerate((0, 0, 2, 0, 1, 2, 1, 0)):
        if by_progress:
            rows.set_progress([i], [step])
        step_row(rows, x, i)
        rows.advance_schedule()
        alone[i].grad, own[i].param_groups[0]["lr"] = alone[i].detach().cos(), 0.1 * 0.5 ** (step // 3)
        own[i].step()
    assert_close(x, torch.cat(alone).detach())


def test_buffer_writes_take_effect_even_before_first_step():
    x = torch.zeros(3, 1)
    rows = RowOptimizers.in_place_of(gossip.LocalOptimizer(partial(torch.optim.SGD, lr=1.0, momentum=0.5), x))
    rows.select_rows(torch.tensor([2])).load({"momentum_buffer": torch.full((1, 1), 8.0)}, {})
    step_row(rows, x, 0)
    rows.tensors["momentum_buffer"][:2] = 4
    rows.step(x, torch.zeros_like(x))
    assert x.flatten().tolist() == [-3, -2, -4]


@pytest.mark.parametrize(("cls", "most"), [(torch.optim.SGD, 0), (torch.optim.Adam, 2)])
def test_per_worker_optimizers_are_created_lazily(cls, most):
    made = []

    def factory(params):
        made.append(cls(params, lr=0.1))
        return made[-1]

    x = torch.zeros(5000, 3)
    rows = RowOptimizers(gossip.scheduled(factory, HALVING), x)
    before = len(made)
    for i in (7, 4000, 7):
        step_row(rows, x, i)
    assert (before, len(made) - before) == (2, most)


@pytest.mark.parametrize("name", ["adamw", "by_shape"])
def test_step_keeps_no_reference_to_parameters_or_gradients(name):
    rows, x, g = RowOptimizers(FACTORIES[name], B), B[:2].clone(), B[:2].cos()
    storages = [weakref.ref(tensor.untyped_storage()) for tensor in (x, g)]
    rows.select_rows(torch.tensor([0, 3])).step(x, g)
    del x, g
    gc.collect()
    assert [storage() for storage in storages] == [None, None]


def test_workers_share_one_weight_decay_mask():
    rows = RowOptimizers(WithoutDecay(ADAMW, {"bias"}, gossip.Layout.of(torch.nn.Linear(1, 1).double())), B)
    rows.step(B.clone(), B.cos())
    hooks = [hook for worker in rows._workers.values() for hook in worker.optimizer._optimizer_step_pre_hooks.values()]
    assert (len(hooks), len(set(hooks))) == (4, 1)


class CountsForMany(torch.optim.Optimizer):
    """An optimizer of several parameters, with counts in its group, its attributes and each parameter's state."""

    def __init__(self, params, lr=0.05, momentum=0.5):
        super().__init__(params, {"lr": lr, "momentum": momentum, "k": 0})
        self.calls = 0

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        self.calls += 1
        group["k"] += 1
        for p in group["params"]:
            state, step = self.state[p], p.grad
            state["numbers"] = state.get("numbers", 0) + p.numel()
            if group["momentum"]:  # the buffers are replaced, and one of them by the other
                zeros = torch.zeros_like(p)
                state["now"], state["before"] = p.grad.clone(), state.get("now", zeros)
                state["decay"] = state.get("decay", p.new_ones(())) * 0.9
                step = step + group["momentum"] * state["decay"] * state["before"]
            count = self.calls + group["k"] + state["numbers"]
            p.sub_(step, alpha=group["lr"] * count / (count + 9))


@pytest.mark.parametrize("momentum", [0.0, 0.5])
@pytest.mark.parametrize("algorithm", [gossip.DPSGD, gossip.FedAvg])
def test_optimizers_inside_by_shape_keep_their_counts_in_a_checkpoint(algorithm, momentum):
    """On the complete graph, both algorithms average all models after each step."""
    models = [torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.Linear(3, 1)).double() for _ in range(4)]
    layout, inner = gossip.Layout.of(models[0]), partial(CountsForMany, momentum=momentum)
    algorithm, start = algorithm(ByShape(inner, inner, layout=layout)), torch.arange(layout.d).double() / 10

    def train(table, stop):
        net = gossip.Network(graphs.as_schedule(GRAPH))
        state = algorithm.init(start.repeat(4, 1), net)
        begin = 0 if table is None else checkpoint.restore(table, state, net)
        for round, now in gossip.lockstep(algorithm, lambda x, _: (x - B[:, :1]).sin(), net, state, stop, begin):
            table = checkpoint.capture_table(now, net, round)
        return copy.deepcopy(table), now.x

    optimizers = [inner(model.parameters()) for model in models]
    x = start
    for _ in range(7):
        for model, optimizer, b in zip(models, optimizers, B[:, 0]):
            torch.nn.utils.vector_to_parameters(x.clone(), model.parameters())
            for p in model.parameters():
                p.grad = (p.detach() - b).sin()
            optimizer.step()
        x = torch.stack([layout.flatten(model).detach() for model in models]).mean(0)
    assert_close(train(None, 7)[1][0], x)
    assert_close(train(train(None, 3)[0], 7)[1][0], x)


def test_fedavg_of_all_workers_is_dpsgd_on_the_complete_graph():
    algorithms = gossip.FedAvg(Warm), gossip.DPSGD(Warm)
    assert_close(*([*gossip.simulate(gradient, a, GRAPH, 10, x0=X0, local_steps=3)][-1].x for a in algorithms))


class WarmByBuffer(torch.optim.Optimizer):
    """`Warm`, with its count in a buffer."""

    def __init__(self, params, lr=0.05):
        super().__init__(params, {"lr": lr})

    def step(self, closure=None):
        (p,), lr = self.param_groups[0]["params"], self.param_groups[0]["lr"]
        k = self.state[p].setdefault("k", p.new_zeros(len(p), 1)).add_(1)
        p.data.sub_(lr * (k / 20).clamp(max=1) * p.grad)


@pytest.mark.parametrize(
    ("cls", "options"),
    [
        (gossip.DPSGD, {"clock": gossip.Asynchronous()}),
        (gossip.AllReduce, {"clock": gossip.Asynchronous()}),
        (gossip.DPSGD, {"interval": 3.0, "cost": gossip.Cost(gossip.work.Slow(gossip.work.Constant(1.0), 3, (2,)))}),
        (gossip.DPSGD, {"faults": gossip.Faults((Kill(1, 3, back=6),))}),
        (partial(gossip.FedAvg, count=2), {"faults": gossip.Faults((Kill(1, 3, back=6),))}),
    ],
)
def test_step_counter_storage_does_not_affect_scheduled_optimizer(cls, options):
    algorithms = [cls(gossip.scheduled(optimizer, HALVING)) for optimizer in (Warm, WarmByBuffer)]
    assert_close(*([*gossip.simulate(gradient, a, GRAPH, 10, x0=X0, **options)][-1].x for a in algorithms))


def run_fedavg(net, state, start, stop):
    algorithm = gossip.FedAvg(Everywhere, count=2)
    state = state or algorithm.init(X0.repeat(len(net.workers), 1), net)
    *_, (_, state) = gossip.lockstep(algorithm, lambda x, step: x - B[net.workers], net, state, stop, start)
    return state


def resume_fedavg(table, stop):
    net = gossip.Network(graphs.as_schedule(GRAPH))
    state = gossip.FedAvg(Everywhere, count=2).init(X0.repeat(4, 1), net)
    return run_fedavg(net, state, checkpoint.restore(table, state, net), stop).x


def test_checkpoint_holds_step_counts_of_all_processes():
    def save(placement, transport):
        net = gossip.Network(graphs.as_schedule(GRAPH), placement, transport)
        return checkpoint.capture_table(run_fedavg(net, None, 0, 5), net, 5)

    whole = run_fedavg(gossip.Network(graphs.as_schedule(GRAPH)), None, 0, 10)
    assert_close(resume_fedavg(in_threads([[2], [0, 1, 3]], save)[0], 10), whole.x)


def test_optimizer_step_counts_under_wrap_match_simulation():
    algorithm = gossip.FedAvg(Everywhere, count=2)

    def train(transport):
        x = torch.nn.Parameter(X0.clone())
        optimizer = gossip.wrap(Everywhere([x]), algorithm, GRAPH, transport=transport)
        for _ in range(8):
            x.grad = x.detach() - B[transport.rank]
            optimizer.step()
        return x.detach().clone()

    *_, last = gossip.simulate(gradient, algorithm, GRAPH, 8, x0=X0)
    assert_close(torch.stack(wrapped_in_threads(4, train)), last.x)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_unequal_rates_have_the_precision_of_the_models(dtype):
    factory = gossip.scheduled(partial(torch.optim.SGD, lr=0.1), HALVING)
    rows = RowOptimizers(factory, torch.zeros(2, 1, dtype=dtype))
    rows.set_progress([0, 1], [0, 3])
    torch.testing.assert_close(rows.lr, torch.tensor([[0.1], [0.05]], dtype=dtype), rtol=0, atol=0)
