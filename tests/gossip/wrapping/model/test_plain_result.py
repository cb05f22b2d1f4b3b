"""What the differential test cannot reach: closures, projections, and mistakes across ranks."""

from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW

import gossip
import graphs
from tests.support import launch, values
from tests.support.single_worker import ONE, net, trained
from tests.support.single_worker import alone as alone  # a fixture


@dataclass(frozen=True)
class SAM(gossip.DPSGD):
    in_place: bool = False
    reads_gradient = True

    def compute(self, state, grad):
        g = grad(state.x)
        ascent = 0.5 * g / g.norm(dim=1, keepdim=True)
        g = grad(state.x.add_(ascent) if self.in_place else state.x + ascent)
        state.opt.step(state.x.sub_(ascent) if self.in_place else state.x, g)
        return state


@pytest.mark.parametrize("clock", ["lockstep", "live"])
@pytest.mark.parametrize("in_place", [False, True])
def test_closure_is_evaluated_at_weights_chosen_by_algorithm(alone, in_place, clock):
    x, draws = nn.Parameter(torch.zeros(1)), []
    optimizer = gossip.wrap(SGD([x], lr=0.1), SAM(in_place=in_place), ONE, transport=alone, clock=clock)

    def closure():
        draws.append(float(torch.rand(())))
        loss = (x - 3).square().sum() / 2
        loss.backward()
        return loss.item()

    for _ in range(5):
        optimizer.zero_grad()
        before = x.item()
        assert optimizer.step(closure) == pytest.approx((before - 3) ** 2 / 2)
    assert x.item() == pytest.approx(3.5 * (1 - 0.9**5))  # 1.43328; plain SGD has 3 in place of 3.5
    assert draws[::2] == draws[1::2]
    assert len(set(draws)) == 5
    with pytest.raises(gossip.Incompatible, match="SAM evaluates the loss at other weights.*needs a closure"):
        optimizer.step()


def test_a_projection_after_each_step_is_part_of_the_local_progress(alone):
    x = nn.Parameter(torch.zeros(3))
    optimizer = gossip.wrap(SGD([x], lr=0.1), gossip.DiLoCo(), ONE, transport=alone, local_steps=4)
    for _ in range(20):
        x.grad = -torch.ones(3)
        optimizer.step()
        x.data.clamp_(max=0.25)
    assert x.tolist() == [0.25] * 3


@pytest.mark.parametrize("algorithm", [gossip.DiLoCo(), gossip.DecentLaM()])
def test_a_loop_that_begins_with_a_projection_resumes(alone, algorithm, tmp_path):
    def train(steps, file):
        x = nn.Parameter(torch.zeros(3))
        optimizer = gossip.wrap(SGD([x], lr=0.1), algorithm, ONE, transport=alone)
        gossip.load(tmp_path / file, optimizer, optional=True)
        while optimizer.steps < steps:
            x.data.clamp_(max=0.25)
            x.grad = -torch.ones(3)
            optimizer.step()
        gossip.save(tmp_path / file, optimizer)
        return x, optimizer

    assert train(5, "cut.pt")[0].max() > 0.25
    assert torch.equal(train(9, "cut.pt")[0], train(9, "whole.pt")[0])


def test_averaging_private_heads_warns(alone, tmp_path, caplog):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    optimizer = gossip.wrap(SGD(model.parameters()), gossip.PrivateHeads(), ONE, model=model, transport=alone)
    gossip.save(tmp_path / "run.pt", optimizer)
    gossip.export(tmp_path / "run.pt")
    assert "private parameters" in caplog.text
    with pytest.warns(UserWarning, match="private parameters"):
        gossip.load(tmp_path / "run.pt", optimizer, average=True)


@pytest.mark.parametrize("algorithm", [gossip.DPSGD(), gossip.AllReduce(), gossip.GradientTracking()])
def test_unused_parameter_gets_no_weight_decay(alone, algorithm):
    model, spare = net(), nn.Parameter(torch.ones(2))
    inner = AdamW([*model.parameters(), spare], lr=0.1, weight_decay=0.1)
    trained(model, gossip.wrap(inner, algorithm, ONE, transport=alone), 20)
    assert spare.tolist() == [1, 1]


@pytest.mark.parametrize("has_step_hooks", [False, True])
def test_wrap_rejects_optimizer_wrapper_and_suggests_reverse_nesting(alone, has_step_hooks):
    class Shell(torch.optim.Optimizer):
        def __init__(self, optimizer):
            self.param_groups = optimizer.param_groups
            if has_step_hooks:  # as timm's Lookahead
                self._optimizer_step_pre_hooks = {}
                self._optimizer_step_post_hooks = {}

    with pytest.raises(TypeError, match="put Shell around the wrapped optimizer"):
        gossip.wrap(Shell(SGD(net().parameters())), gossip.DPSGD(), ONE, transport=alone)


def _mistakes(rank, size, store):
    transport, graph = gossip.connect(rank, size, store), graphs.complete(2)
    with pytest.raises(ValueError, match="lr of parameter group 0"):
        gossip.wrap(SGD(net().parameters(), lr=0.1 * (rank + 1)), gossip.AllReduce(), graph, transport=transport)
    own_node = [torch.distributed.new_group([r]) for r in range(size)][rank]

    def train(group=None, is_late=False, given=None, uses_ddp=True):
        """Return the call that refuses."""
        model = net(torch.bfloat16)
        parallel = None if is_late else nn.parallel.DistributedDataParallel(model, process_group=group)
        call = "wrap"
        try:
            whole = {"plain": model, "ddp": parallel, None: None}[given]
            optimizer = gossip.wrap(SGD(model.parameters()), gossip.DPSGD(), graph, model=whole, transport=transport)
            call = "step"
            trained((parallel or nn.parallel.DistributedDataParallel(model)) if uses_ddp else model, optimizer, 3)
        except ValueError as error:
            return call if "DDP" in str(error) and not (call == "step" and optimizer.steps) else str(error)
        return None

    refused = [train(), train(given="ddp"), train(given="plain"), train(is_late=True)]
    return refused, [train(own_node), train(given="plain", uses_ddp=False)]


@pytest.mark.integration
def test_mismatched_learning_rates_and_ddp_across_workers_are_refused(tmp_path):
    assert values(launch(_mistakes, 2, tmp_path)) == [(["wrap", "wrap", "step", "step"], [None, None])] * 2
