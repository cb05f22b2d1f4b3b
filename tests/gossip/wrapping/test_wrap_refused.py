"""What users do to a wrapped optimizer and its model besides stepping: it works as with torch's own, or is refused aloud."""

import logging

import pytest
import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.optim import SGD, Adam, SparseAdam

import gossip
import graphs
from gossip.wrapping.model.row_state import tensors_outside_row
from tests.support.single_worker import ONE, net, trained
from tests.support.single_worker import alone as alone  # a fixture


class ScheduleFree(torch.optim.Optimizer):
    """SGD that steps z and shows between x and z; `eval` moves the parameters to x, `train` back (arXiv 2405.15682)."""

    def __init__(self, params, lr=0.05, beta=0.9):
        super().__init__(params, {"lr": lr, "beta": beta, "k": 0})

    @torch.no_grad()
    def towards_z(self, weight):
        for group in self.param_groups:
            for p in group["params"]:
                p.lerp_(self.state[p]["z"], weight)

    def eval(self):
        self.towards_z(1 - 1 / 0.9)

    def train(self):
        self.towards_z(1 - 0.9)

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            group["k"] += 1
            for p in group["params"]:
                z = self.state[p].setdefault("z", p.clone())
                p.lerp_(z, 1 / group["k"]).sub_(p.grad, alpha=group["lr"] * (1 - group["beta"]))
                z.sub_(p.grad, alpha=group["lr"])


class Keeper(torch.optim.Optimizer):
    """SGD on the parameters that it was built with, whatever its groups hold."""

    def __init__(self, params, lr=0.05):
        self.kept = list(params)
        super().__init__(self.kept, {"lr": lr})

    def step(self, closure=None):
        for p in (p for p in self.kept if p.grad is not None):
            p.data.sub_(p.grad, alpha=self.param_groups[0]["lr"])


class TwoGradients(SGD):
    def first_step(self):
        pass

    def second_step(self):
        pass


def test_optimizer_state_has_torch_format_and_reading_triggers_no_exchange(alone):
    model, fresh = net(), net()
    inner = Adam(model.parameters())
    optimizer = gossip.wrap(inner, gossip.SGP(), ONE, transport=alone, model=model)
    trained(model, optimizer)
    assert all(set(optimizer.state[p]) == {"step", "exp_avg", "exp_avg_sq"} for p in model.parameters())
    hooked = []
    optimizer.register_state_dict_post_hook(lambda optimizer, saved: hooked.append(set(saved)))
    saved, plain = optimizer.state_dict(), inner.state_dict()
    assert saved["param_groups"] == plain["param_groups"]
    assert all(torch.equal(saved["state"][i]["exp_avg"], plain["state"][i]["exp_avg"]) for i in range(4))
    assert {"state", "param_groups", "gossip"} <= hooked[0]
    assert "0.weight" in get_optimizer_state_dict(model, optimizer)["state"]
    without = gossip.wrap(SGD(fresh.parameters()), gossip.DPSGD(), ONE, transport=alone)
    get_optimizer_state_dict(fresh, without)  # torch takes a step where it finds no state
    assert (optimizer.rounds, without.rounds) == (2, 0)
    with pytest.raises(RuntimeError, match=r"load_state_dict\(\) of what gossip.wrap returned"):
        inner.load_state_dict(plain)
    optimizer.load_state_dict(saved)
    trained(model, optimizer)


@pytest.mark.parametrize("algorithm", [gossip.DPSGD(), gossip.SGP()], ids=["same row", "row apart"])
def test_custom_methods_are_forwarded_to_inner_optimizer(alone, algorithm):
    ends = []
    for wrapped in (False, True):
        model = net()
        optimizer = ScheduleFree(model.parameters())
        if wrapped:
            optimizer = gossip.wrap(optimizer, algorithm, ONE, transport=alone)
        trained(model, optimizer, 3)
        during = model[0].weight.clone()
        optimizer.eval()
        ends.append(model[0].weight.clone())
        assert not torch.allclose(ends[-1], during)
        optimizer.train()
        torch.testing.assert_close(model[0].weight, during)
        trained(model, optimizer)
        ends.append(model[0].weight.clone())
    torch.testing.assert_close(ends[2:], ends[:2])
    with pytest.raises(AttributeError, match="no attribute 'nonsense'"):
        _ = optimizer.nonsense


def test_parameters_replaced_after_wrap_are_detected(alone, caplog):
    def assigned(model):
        model.load_state_dict({k: v.clone() for k, v in model.state_dict().items()}, assign=True)

    def replaced(model):
        model[1] = nn.Linear(3, 2)

    for change, what in ((assigned, "0.weight"), (replaced, "1")):
        model = net()
        optimizer = gossip.wrap(SGD(model.parameters()), gossip.DPSGD(), ONE, transport=alone, model=model)
        trained(model, optimizer)
        change(model)
        with pytest.raises(RuntimeError, match=f"{what} is another object than it was at wrap"):
            trained(model, optimizer)
    model = net()
    optimizer = gossip.wrap(SGD(model.parameters()), gossip.DPSGD(), ONE, transport=alone)
    assigned(model)
    with caplog.at_level(logging.WARNING, "gossip"):
        trained(model, optimizer)
    assert caplog.text.count("No parameter has a gradient") == 1


def test_optimizer_that_caches_parameter_references_trains(alone):
    for dtype, algorithm, buckets in (
        (torch.bfloat16, gossip.DPSGD(), 1),
        (torch.float32, gossip.SGP(), 1),
        (torch.float32, gossip.DPSGD(), 2),
        (torch.float32, gossip.DPSGD(), 1),
        (torch.float32, gossip.GradientTracking(), 1),
        (torch.float32, gossip.ExactDiffusion(), 1),
    ):
        ends = []
        for make in (Keeper, SGD):
            model = net(dtype)
            inner = make(model.parameters(), lr=0.05)
            trained(model, gossip.wrap(inner, algorithm, ONE, transport=alone, buckets=buckets, force=True), 4)
            ends.append(model[0].weight)
        torch.testing.assert_close(*ends)


def test_buckets_refuse_an_optimizer_whose_step_may_not_be_split(alone):
    class Counting(SGD):
        def step(self, closure=None):
            self.param_groups[0]["lr"] /= 2
            return super().step(closure)

    with pytest.raises(graphs.Incompatible, match="Counting.step.*buckets=1.*force=True"):
        gossip.wrap(Counting(net().parameters()), gossip.DPSGD(), ONE, transport=alone, buckets=2)


@pytest.mark.parametrize(
    "other", [lambda g: g + 1, lambda g: None, lambda g: g.add_(1)], ids=["new", "none", "in place"]
)
def test_gradients_changed_after_backward_are_noticed_with_buckets(alone, other):
    model = net()
    optimizer = gossip.wrap(SGD(model.parameters()), gossip.DPSGD(), ONE, transport=alone, buckets=2)
    model(torch.ones(1, 3)).sum().backward()
    model[0].bias.grad = other(model[0].bias.grad)
    with pytest.raises(RuntimeError, match="was changed after the backward pass"):
        optimizer.step()


def test_wrap_rejects_unsupported_optimizers_but_accepts_sparse_adam(alone):
    with pytest.raises(TypeError, match="TwoGradients takes two gradients in a step"):
        gossip.wrap(TwoGradients(net().parameters()), gossip.DPSGD(), ONE, transport=alone)
    table = nn.Embedding(5, 2, sparse=True)
    for algorithm in (gossip.AllReduce(), gossip.GradientTracking()):
        with pytest.raises(gossip.Incompatible, match="SparseAdam takes sparse gradients"):
            gossip.wrap(SparseAdam(table.parameters()), algorithm, ONE, transport=alone)
    optimizer = gossip.wrap(SparseAdam(table.parameters(), lr=0.1), gossip.DPSGD(), ONE, transport=alone)
    before = table.weight.detach().clone()
    table(torch.tensor([1])).sum().backward()
    optimizer.step()
    assert (table.weight != before).any(1).tolist() == [False, True, False, False, False]


@pytest.mark.parametrize("algorithm", [gossip.DiLoCo(), gossip.SlowMo(), gossip.DecentLaM(), gossip.DPSGD()], ids=str)
def test_a_model_may_be_loaded_between_wrap_and_the_first_step(alone, algorithm):
    """DiLoCo's memory was the model of `wrap`, and the first exchange went back towards it."""
    ends = []
    for late in (False, True):
        model, loaded = net(), {k: v + 3 for k, v in net().state_dict().items()}
        if not late:
            model.load_state_dict(loaded)
        optimizer = gossip.wrap(SGD(model.parameters(), lr=0.01), algorithm, ONE, transport=alone)
        if late:
            model.load_state_dict(loaded)
        trained(model, optimizer, 3)
        ends.append(model[0].weight)
    torch.testing.assert_close(*ends)


def test_untrained_parameters_are_tracked_and_refused_if_changed_on_resume(alone, tmp_path):
    path = tmp_path / "run.pt"
    for seed in range(2):
        model = net()
        nn.init.constant_(model[0].requires_grad_(False).weight, seed)
        optimizer = gossip.wrap(SGD(model[1].parameters()), gossip.DPSGD(), ONE, transport=alone, model=model)
        if not seed:
            trained(model, optimizer)
            gossip.save(path, optimizer)
            state = optimizer.state_dict()
    loads = [lambda: gossip.load(path, optimizer), lambda: optimizer.load_state_dict(state)]
    loads.append(lambda: list(optimizer.epochs(range(2), 1, checkpoint=path)))
    for load in loads:
        with pytest.raises(gossip.CheckpointError, match="the frozen 0.weight had other values.*strict=False"):
            load()
    assert optimizer.steps == 0
    gossip.load(path, optimizer, strict=False)
    for load in loads:
        load()
    assert optimizer.steps == 2
    model[0].requires_grad_(True)  # trainable, but not in the optimizer
    optimizer = gossip.wrap(SGD(model[1].parameters()), gossip.DPSGD(), ONE, transport=alone, model=model)
    assert [r.shape for r in tensors_outside_row(optimizer.row)] == [p.shape for p in model[0].parameters()]


def test_saved_in_flight_message_is_applied_on_resume_without_overlap(alone):
    model = net()
    optimizer = gossip.wrap(SGD(model.parameters()), gossip.DPSGD(), ONE, transport=alone, overlap=True)
    trained(model, optimizer)
    saved = optimizer.state_dict()
    optimizer = gossip.wrap(SGD(model.parameters()), gossip.DPSGD(), ONE, transport=alone)
    optimizer.load_state_dict(saved)
    trained(model, optimizer)
    assert optimizer.rounds == 4
    with optimizer.no_sync():
        trained(model, optimizer)
    optimizer.load_state_dict(optimizer.state_dict())
    assert optimizer.report()["steps not mixed"] == 2  # so finish() exchanges them


def test_a_scheduler_that_adds_momentum_is_refused_where_the_algorithm_adds_it(alone):
    model = net()
    optimizer = gossip.wrap(SGD(model.parameters()), gossip.QGDSGDm(), ONE, transport=alone)
    torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.1, total_steps=10)
    with pytest.raises(ValueError, match="two would add up.*cycle_momentum=False"):
        trained(model, optimizer)


def test_another_workers_state_is_refused_unless_all_have_the_same(alone):
    for algorithm, accepted in zip([gossip.AllReduce(), gossip.DPSGD(), gossip.ADPSGD(), gossip.Choco()], [1, 0, 0, 0]):
        optimizer = gossip.wrap(SGD(net().parameters()), algorithm, ONE, transport=alone)
        other = optimizer.state_dict() | {"worker": 1}
        if accepted:
            optimizer.load_state_dict(other)
        else:
            with pytest.raises(
                ValueError, match="of worker 1, and this is worker 0.*every rank saves and loads its own"
            ):
                optimizer.load_state_dict(other)


def test_plan_with_dict_batch_requires_a_loss_function(alone):
    with pytest.raises(
        ValueError, match=r"The batch is a dictionary.*pass loss=lambda model, batch: model\(\*\*batch\)\.loss"
    ):
        gossip.plan(nn.Linear(2, 1), {"input": torch.ones(1, 2)}, alone)
