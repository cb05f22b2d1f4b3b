"""With identical data and the weight decay λ, a method reaches the optimum of f + (λ/2)‖x‖², or is listed and says so."""

import dataclasses
from functools import partial

import pytest
import torch

import gossip
import graphs
from tests.support import slow_unless
from tests.support.placed import sgd
from tests.support.variants import ALGORITHMS, VARIANTS, accepts, early, lossy, walks
from tests.support.wrapped_threads import wrapped_in_threads

DECOUPLED = "the decay is added to a normalized direction"
NUMERATOR = "the decay acts on the push-sum numerator, so the workers' penalties differ"
EVERYWHERE = {
    **dict.fromkeys(("DAMSGrad", "DeMo", "QGAdam"), DECOUPLED),
    "DFedSAM": "the ascent leaves the decay out",
    "MomentumTracking": "the decay does not pass through the momentum",
}
DIFFERS = {
    "lockstep": EVERYWHERE
    | dict.fromkeys(("CompressedPushSum", "SGP"), NUMERATOR)
    | dict.fromkeys(("PushPull", "RandomWalk"), "each worker's gradient has a weight that the decay lacks"),
    "asynchronous": EVERYWHERE | {"PushDIGing": "the step on x / w has the decay, but w times the gradient"},
}
CLOCKS = {"lockstep": None, "asynchronous": gossip.Asynchronous()}
N, DECAY = 3, 0.4
B = torch.tensor([3.0, -1.5], dtype=torch.float64)
OPTIMUM = B / (1 + DECAY)
PATH = graphs.path(N)
# Each method gets the first of these that it accepts. Only CECA and robust aggregation need a regular graph.
MIXINGS = [graphs.push(PATH), graphs.metropolis(PATH), graphs.complete(4), graphs.one_peer_ceca(N)]
SCHEDULES = [graphs.as_schedule(mixing) for mixing in MIXINGS]
REACHED = 1e-5
# One variant of each class, without compression errors if it has such a variant.
CHOSEN = {type(each).__name__: each for each in sorted(filter(early, VARIANTS.values()), key=lossy, reverse=True)}


def runs(algorithm, schedule, clock):
    if CLOCKS[clock] is None:
        return accepts(algorithm, schedule)
    try:
        CLOCKS[clock].check(algorithm, schedule)
    except gossip.Incompatible:
        return False
    return True


def list_cases():
    """The asynchronous clock is slow, so only the parameter server and AD-PSGD run under it by default."""
    cases = [slow_unless(True, name, "lockstep") for name in sorted(CHOSEN)]
    for name, algorithm in sorted(CHOSEN.items()):
        if runs(algorithm, SCHEDULES[1], "asynchronous"):
            cases.append(slow_unless(name in ("AllReduce", "DPSGD"), name, "asynchronous"))
    return cases


def find_notes(caplog):
    return [record.args[0] for record in caplog.records if f"weight_decay={DECAY} is not" in record.getMessage()]


def test_the_law_covers_all_algorithms():
    assert set(CHOSEN) == {cls.__name__ for cls in ALGORITHMS} >= {*DIFFERS["lockstep"], *DIFFERS["asynchronous"]}


@pytest.mark.parametrize(("name", "clock"), list_cases())
def test_weight_decay_is_an_l2_penalty_unless_the_run_says_otherwise(name, clock, caplog):
    algorithm = dataclasses.replace(
        CHOSEN[name], optimizer=sgd(0.5 if walks(CHOSEN[name]) else 0.2, weight_decay=DECAY)
    )
    schedule = next(each for each in SCHEDULES if runs(algorithm, each, clock))
    is_listed = name in DIFFERS[clock]
    rounds = 100 if is_listed else 1000
    records = gossip.simulate(
        lambda x, *_: x - B, algorithm, schedule, rounds, x0=torch.zeros_like(B), every=25, clock=CLOCKS[clock]
    )
    assert any((record.x - OPTIMUM).abs().max() < REACHED for record in records) != is_listed
    assert len(find_notes(caplog)) == is_listed
    assert not is_listed or "weight decay" in " ".join(type(algorithm).__doc__.split())


@pytest.mark.parametrize(
    ("algorithm", "mixing", "clock"),
    [
        (gossip.PushPull(sgd(0.2, weight_decay=DECAY)), MIXINGS[1], None),
        (gossip.RandomWalk(sgd(0.5, weight_decay=DECAY)), MIXINGS[1], None),
        (gossip.SGP(sgd(0.2, weight_decay=DECAY)), MIXINGS[1], None),
        (gossip.SGP(sgd(0.2, weight_decay=DECAY)), MIXINGS[1], "live"),
        (gossip.MomentumTracking(sgd(0.2, weight_decay=DECAY), beta=0.0), MIXINGS[1], None),
        (gossip.DFedSAM(sgd(0.2, weight_decay=DECAY), rho=0.0), MIXINGS[1], None),
    ],
)
def test_a_listed_method_says_nothing_where_the_decay_is_the_penalty(algorithm, mixing, clock, caplog):
    *_, last = gossip.simulate(lambda x, *_: x - B, algorithm, mixing, 50, x0=0 * B, every=50, clock=clock)
    assert (last.x - OPTIMUM).abs().max() < 1e-4
    assert not find_notes(caplog)


def test_momentum_tracking_applies_the_fraction_that_its_note_names(caplog):
    algorithm = gossip.MomentumTracking(sgd(0.2, weight_decay=DECAY), beta=0.25)
    *_, last = gossip.simulate(lambda x, *_: x - B, algorithm, PATH, 100, x0=0 * B, every=100)
    torch.testing.assert_close(last.model, B / (1 + 0.75 * DECAY))
    assert "acts as 0.75 times itself" in find_notes(caplog)[0]


@pytest.mark.parametrize(("kind", "decay", "count"), [("SGD", DECAY, N), ("SGD", 0.0, 0), ("AdamW", DECAY, 0)])
def test_wrap_reads_the_decay_of_the_loops_optimizer(kind, decay, count, caplog):
    make = partial(getattr(torch.optim, kind), lr=0.1, weight_decay=decay)

    def wrap(transport):
        gossip.wrap(make([torch.nn.Parameter(0 * B)]), gossip.PushPull(), MIXINGS[0], transport=transport)

    wrapped_in_threads(N, wrap)
    assert len(find_notes(caplog)) == count
