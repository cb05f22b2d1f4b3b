"""The asynchronous parameter server applies the given weight decay once in n steps."""

from functools import partial

import pytest
import torch
from torch.optim import SGD, Adam, AdamW

import gossip
import graphs
from gossip.state.by_shape import ByShape
from gossip.state.decay import WithoutDecay

N, DECAY = 4, 0.5
LAYOUT = gossip.Layout.of(torch.nn.Linear(2, 1).double())
ALL, WEIGHTS = torch.ones(3).double(), torch.tensor([1.0, 1.0, 0.0]).double()
HALVING = partial(torch.optim.lr_scheduler.StepLR, step_size=2, gamma=0.5)


class Own(torch.optim.Optimizer):
    def __init__(self, params, weight_decay, **options):
        super().__init__(params, {"lr": 0.2, "weight_decay": weight_decay, **options})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                p.sub_(p.grad + group["weight_decay"] * p, alpha=group["lr"])


def sgd(decay, **options):
    return partial(SGD, lr=0.2, weight_decay=decay, **options)


def train(optimizer, penalty=0.0, rounds=5, **options):
    """The server's model. The gradients x − 3 get the term `penalty` · x at the model of their arrival."""

    def add_penalty(optimizer, *_):
        (x,) = optimizer.param_groups[0]["params"]
        x.grad = x.grad + penalty * x.data / N

    def make(params):
        made = optimizer(params)
        (made[0] if isinstance(made, tuple) else made).register_step_pre_hook(add_penalty)
        return made

    make.row_wise = True
    algorithm = gossip.AllReduce(make if torch.is_tensor(penalty) else optimizer)
    options |= {"x0": ALL.clone(), "every": rounds, "clock": gossip.Asynchronous()}
    *_, last = gossip.simulate(lambda x, *_: x - 3, algorithm, graphs.complete(N), rounds, **options)
    return last.model


CASES = {
    "SGD": (sgd, ALL),
    "momentum and a schedule": (lambda decay: gossip.scheduled(sgd(decay, momentum=0.9), HALVING), ALL),
    "Adam": (lambda decay: partial(Adam, lr=0.1, weight_decay=decay), ALL),
    "an exempt bias": (lambda decay: WithoutDecay(sgd(decay), {"bias"}, LAYOUT), WEIGHTS),
    "by shape": (lambda decay: ByShape(sgd(decay), sgd(0.0), layout=LAYOUT), WEIGHTS),
    "a custom optimizer that says so": (
        lambda decay: partial(Own, weight_decay=decay, decoupled_weight_decay=False),
        ALL,
    ),
}


@pytest.mark.parametrize(("make", "mask"), CASES.values(), ids=CASES)
def test_decay_is_a_term_of_the_gradient_that_is_divided_by_n(make, mask, caplog):
    torch.testing.assert_close(train(make(DECAY)), train(make(0.0), DECAY * mask), rtol=0, atol=1e-12)
    assert "decay" not in caplog.text


def test_decoupled_decay_stays_whole():
    # With so large an ε, only the decay moves the model. The last worker fetches it after all N steps.
    models = [train(partial(AdamW, lr=0.1, eps=1e30, weight_decay=DECAY), rounds=rounds) for rounds in (2, 3)]
    torch.testing.assert_close(models[1], models[0] * (1 - 0.1 * DECAY) ** N)


def test_decay_of_an_unknown_kind_gets_a_caveat(caplog):
    train(partial(Own, weight_decay=DECAY))
    (text,) = [record.args[0] for record in caplog.records if "weight_decay=0.5" in record.getMessage()]
    assert text.caveat == "the server may have applied n times the weight decay"


@pytest.mark.parametrize(("reweight", "decay"), [(False, DECAY), (True, 0.0), (True, DECAY)])
def test_reweighting_leaves_the_decay_out_and_says_so(reweight, decay, caplog):
    cost = gossip.Cost(gossip.work.Slow(gossip.work.Constant(), factor=3.0, workers=(1,)))
    options = {"clock": gossip.Asynchronous(reweight=reweight), "cost": cost}
    algorithm = gossip.AllReduce(sgd(decay))
    *_, last = gossip.simulate(lambda x, *_: x - 3, algorithm, graphs.complete(N), 50, x0=ALL, every=50, **options)
    differs = reweight and decay > 0
    assert ((last.model - 3 / (1 + decay)).abs().max() > 1e-4) == differs
    assert ("with reweight=True" in caplog.text) == differs
