"""A run serves a gradient that ignores `workers`. It speaks once about a counter without rows, and never about correct code."""

from collections import namedtuple
from dataclasses import dataclass
from functools import partial

import pytest
import torch

import gossip
import graphs
from gossip.clocks.gradient_watch import CHANGES_INPUT, Reads
from gossip.testing import check_algorithm
from tests.support import slow_unless

N = 5
B = torch.arange(2.0 * N).view(N, 2).double()
COST = gossip.Cost(gossip.work.Constant([1.0, 1.0, 3.0, 1.0, 2.0]))
SOME_ROWS = [
    {"algorithm": gossip.ADPSGD(), "cost": COST},
    {"algorithm": gossip.ADPSGD(), "cost": COST, "clock": "live"},
    {"algorithm": gossip.ADPSGD(), "cost": COST, "rounds": None, "budget": "simulated:20", "accumulate": 2},
    {"algorithm": gossip.Choco(compressor=gossip.TopK(0.5), gamma=0.3), "faults": gossip.faults.Kill(1, round=2)},
    {"interval": 3.0, "cost": COST},
]


def indexed(x, workers, step):
    return x - B[workers]


def simulate(gradient=indexed, **options):
    defaults = {"algorithm": gossip.DPSGD(), "mixing": graphs.complete(N), "rounds": 6, "x0": torch.zeros(2).double()}
    return list(gossip.simulate(gradient, **defaults | options))[-1].x.nan_to_num()


@pytest.mark.parametrize("options", SOME_ROWS)
def test_a_function_that_ignores_workers_gets_all_rows(options, caplog):
    expected = simulate(**options)
    assert torch.equal(simulate(lambda x, *_: x - B, **options), expected)
    assert torch.equal(simulate(Careless(), **options), expected)
    assert torch.equal(simulate(lambda x, *_: x - 3, **options), simulate(lambda x, w, _: x - 3 + 0 * B[w], **options))
    assert not caplog.messages


@pytest.mark.integration
def test_compiled_events_do_not_mix_up_the_rows():
    torch.testing.assert_close(simulate(Careless(), compile=True, **SOME_ROWS[0]), simulate(**SOME_ROWS[0]))


@pytest.mark.parametrize("algorithm", [gossip.DPSGD(), gossip.FedAvg(count=2), gossip.RandomWalk()])
def test_runs_that_pass_all_rows_do_not_warn(algorithm, caplog):
    assert torch.equal(simulate(lambda x, *_: x - B, algorithm=algorithm), simulate(algorithm=algorithm))
    assert not caplog.messages


def test_watch_makes_no_call_of_its_own():
    steps = []
    simulate(lambda x, workers, step: steps.append(step) or x - B[workers], faults=gossip.faults.Kill(1, round=2))
    assert steps == list(range(6))


def loss(x, workers, step):
    return (x - B.index_select(0, workers.view(-1))).square().sum() / 2


@pytest.mark.parametrize(
    "gradient",
    [
        lambda x, workers, _: x - B[workers.tolist()],
        lambda x, workers, _: x - B[workers, :],
        lambda x, workers, _: x - torch.from_numpy(B.numpy()[workers]),
        lambda x, workers, _: x - torch.index_select(B, 0, index=workers),
        lambda x, workers, _: x - B[torch.as_tensor(workers, dtype=torch.int32)],
        lambda x, workers, _: x - B[torch.LongTensor(workers)],
        lambda x, workers, _: x - torch.eye(N).long().to_sparse().to_dense().double()[workers] @ B,
        torch.func.grad(loss),
        torch.vmap(torch.func.grad(loss)),
        slow_unless(False, lambda *args: torch.compile(indexed, backend="eager", fullgraph=True)(*args)),
    ],
)
def test_each_way_to_read_workers_is_seen(gradient):
    workers = torch.tensor([3, 1])
    with Reads(workers) as reads:
        assert torch.equal(gradient(B[:2], workers, torch.zeros(2)), B[:2] - B[[3, 1]])
    assert reads.was_read


def mean_by_backward(x, workers, step):
    torch.nn.functional.mse_loss(x.requires_grad_(), B[workers]).backward()
    return x.grad


def mean_by_transform(x, workers, step):
    return torch.func.grad(lambda x: (x - B[workers]).square().mean())(x)


@pytest.mark.parametrize(
    "options", [*SOME_ROWS, {"algorithm": gossip.FedAvg(count=2)}, {"algorithm": gossip.RandomWalk()}]
)
def test_a_mean_loss_takes_the_same_steps_when_rows_are_missing(options):
    expected = simulate(lambda x, workers, _: (x - B[workers]) / N, **options)
    for gradient in (mean_by_backward, mean_by_transform):
        torch.testing.assert_close(simulate(gradient, **options), expected)


@pytest.mark.parametrize("options", SOME_ROWS)
def test_error_names_the_rule_and_the_shapes(options):
    note = r"x of shape \(\d, 2\), workers of shape \(\d,\) and step.*index the data by `workers`"
    with pytest.raises((RuntimeError, ValueError), match=note):
        simulate(lambda x, workers, _: B[workers] + x - B, **options)


class Careless:
    n = N

    def initial(self):
        return torch.zeros(2).double()

    def gradient(self, x, workers, step):
        return x - B[: len(x)], x.square().sum(1)

    def evaluate(self, x):
        return {"loss": (x - B.mean(0)).square().sum(1)}


def test_gradient_that_overwrites_the_models_is_refused():
    with pytest.raises(ValueError, match="changed its input in place"):
        simulate(lambda x, workers, _: x.data.sub_(B[workers]))


@pytest.mark.parametrize("accumulate", [1, 2])
def test_gradient_may_project_the_models(accumulate, caplog):
    def projecting(x, workers, step):
        x.data.clamp_(max=0.5)
        return x - B[workers]

    found = simulate(projecting, algorithm=gossip.DPSGD(partial(torch.optim.SGD, lr=0.5)), accumulate=accumulate)
    assert torch.allclose(found, (0.5 + B.mean(0)) / 2)
    assert caplog.messages == [CHANGES_INPUT]


def test_error_keeps_the_object_that_it_carries():
    def stopping(x, workers, step):
        raise ValueError(B)

    with pytest.raises(ValueError, match="index the data") as caught:
        simulate(stopping, algorithm=gossip.ADPSGD())
    assert caught.value.args[0] is B


def test_numpy_write_gets_a_warning_where_it_is_read_again(caplog):
    def doubling(x, workers, step):  # the first call, at zero, changes nothing
        x.numpy()[:] *= 2
        return x / 2 - B[workers]

    simulate(doubling)
    simulate(doubling, algorithm=gossip.ADPSGD(), accumulate=2)
    assert caplog.messages == [CHANGES_INPUT] * 2
    for algorithm in gossip.ADPSGD(), gossip.SGP():
        assert torch.equal(simulate(doubling, algorithm=algorithm), simulate(algorithm=algorithm))


def test_finite_differences_may_write_and_restore(caplog):
    def gradient(x, workers, step):
        for shift in 1e-3, -2e-3, 1e-3:
            x.numpy()[:] += shift
        return x - B[workers]

    assert torch.allclose(simulate(gradient), simulate())
    assert not caplog.messages


State = namedtuple("State", "x steps")


@dataclass(frozen=True)
class Diminishing(gossip.Algorithm):
    shape: tuple | None = ()
    increment: int = 1
    mixes = ("x",)
    overlaps = True
    conserves_without_rounds = False

    def init(self, x, net):
        return State(x, x.new_zeros((len(x), 1) if self.shape is None else self.shape))

    def compute(self, state, grad):
        state.x.sub_(grad(state.x) / (state.steps + 5))
        return state._replace(steps=state.steps + self.increment)


@pytest.mark.parametrize("clock", [gossip.Asynchronous(), "live"])
def test_counter_without_rows_warns_once(clock, caplog):
    simulate(algorithm=Diminishing())
    simulate(algorithm=Diminishing(shape=None), clock=clock)
    simulate(algorithm=Diminishing(increment=0), clock=clock)
    assert not caplog.messages
    simulate(algorithm=Diminishing(), clock=clock)
    (text,) = caplog.messages
    assert "state.steps, which has no rows" in text
    with pytest.raises(ValueError, match=r"state.steps has the shape \(1,\)"):
        simulate(algorithm=Diminishing(shape=(1,)), clock=clock)


def test_check_algorithm_finds_a_counter_without_rows():
    check = partial(check_algorithm, only=["asynchronous"])
    check(Diminishing(shape=None))
    with pytest.raises(AssertionError, match=r"state\.steps, which has no rows"):
        check(Diminishing())


@pytest.mark.parametrize("uses_oracle", [False, True])
def test_a_loop_over_workers_and_an_oracle_get_only_the_active_rows(uses_oracle):
    oracle = gossip.Oracle(torch.nn.LayerNorm(1).double(), torch.nn.functional.mse_loss)
    sizes = set()

    def gradient(x, workers, step):
        sizes.add(len(x))
        if uses_oracle:
            return oracle(x, B[workers, :, None], B[workers, :, None])
        rows = [row.detach().requires_grad_() for row in x]
        return torch.stack([torch.autograd.grad((row - B[i]).square().mean(), row)[0] for row, i in zip(rows, workers)])

    simulate(gradient, algorithm=gossip.FedAvg(count=2))
    assert sizes == {2}
