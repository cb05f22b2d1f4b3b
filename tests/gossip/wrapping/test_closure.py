"""What a closure sees when an algorithm calls it again, and what autocast may keep of other weights."""

import pytest
import torch
from torch import nn

import gossip
import graphs
from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised
from tests.support.wrapped_threads import wrapped_in_threads


class Ahead(gossip.Method):
    def round(self, s, run):
        s.x = run.mix(s.x - run.lr * run.grad(s.x + 1))


class AheadAfterSteps(Ahead):
    def local_step(self, s, run):
        s.x = s.x - run.lr * run.grad(s.x + 1)


def wrap_weight(transport, algorithm, **options):
    """Return the model w · input with w = 1, and its optimizer."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.ones_(model.weight)
    sgd = torch.optim.SGD(model.parameters(), lr=0.25)
    return model, gossip.wrap(sgd, algorithm, graphs.complete(2), model=model, transport=transport, **options)


def backward(model):
    model.zero_grad()
    loss = model(torch.ones(1, 1)).square().sum() / 2
    loss.backward()
    return loss


@pytest.mark.parametrize("algorithm", [Ahead(), gossip.DFedSAM(rho=1.0)])
def test_gradient_at_other_weights_is_right_inside_autocast(algorithm):
    def train(transport):
        model, optimizer = wrap_weight(transport, algorithm)
        with torch.autocast("cpu", torch.bfloat16):
            optimizer.step(lambda: backward(model))
            return model.weight.item(), model(torch.ones(1, 1)).item()

    assert wrapped_in_threads(2, train) == [(0.5, 0.5)] * 2  # 1 − 0.25 · 2


def test_average_model_shows_the_average_inside_autocast():
    def evaluate(transport):
        model, optimizer = wrap_weight(transport, gossip.DPSGD(), local_steps=2)
        model.weight.grad = torch.full((1, 1), 2.0 * transport.rank)
        optimizer.step()
        with torch.autocast("cpu", torch.bfloat16):
            before = model(torch.ones(1, 1)).item()
            with optimizer.average_model():
                average = model(torch.ones(1, 1)).item()
            return before, average, model(torch.ones(1, 1)).item()

    assert wrapped_in_threads(2, evaluate) == [(1.0, 0.75, 1.0), (0.5, 0.75, 0.5)]


@pytest.mark.parametrize(("algorithm", "local_steps"), [(Ahead(), 1), (AheadAfterSteps(), 2), (gossip.DFedSAM(), 2)])
def test_all_calls_of_a_closure_see_the_counts_of_its_step(algorithm, local_steps):
    def train(transport):
        model, optimizer = wrap_weight(transport, algorithm, local_steps=local_steps)
        seen = []
        for step in range(3):

            def closure(step=step):
                seen.append((step, optimizer.steps, optimizer.mean_steps, optimizer.rounds))
                return backward(model)

            optimizer.step(closure)
            assert optimizer.steps == optimizer.mean_steps == step + 1
        optimizer.finish()  # it may end a round, with the last closure
        return seen

    seen, _ = wrapped_in_threads(2, train)
    assert len(seen) >= 6
    assert seen == [(step, step, step, step // local_steps) for step, *_ in seen]


def test_simulation_keeps_no_casts_of_other_weights():
    def train(cache_enabled):
        torch.manual_seed(0)
        inputs = torch.randn(24, 4)
        data = inputs, (inputs.sum(1) > 0).long()
        task = Supervised(lambda: nn.Linear(4, 2), data, data, iid, 3, batch=4)
        with torch.autocast("cpu", torch.bfloat16, cache_enabled=cache_enabled):
            *_, last = gossip.simulate(task, gossip.DFedSAM(rho=1.0), graphs.ring(3), 3)
        return last.x

    assert torch.equal(train(True), train(False))
