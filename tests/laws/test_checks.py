"""`gossip.testing`: the library passes its public checks, and each typical mistake is caught by the law that it breaks."""

import dataclasses
import pickle
from typing import Any, NamedTuple

import pytest
import torch

import gossip
import graphs
from gossip.network.payload import Dense
from gossip.testing import algorithm_laws, check_algorithm, check_compressor, compressor_laws
from tests.support import slow_unless
from tests.support.variants import COMPRESSORS, VARIANTS, coarse, early

LIBRARY = {type(a).__name__: a for a in VARIANTS.values() if early(a)} | {
    "PrivateHeads": gossip.PrivateHeads(),
    "accelerated DPSGD": gossip.DPSGD(gossip_steps=3, accelerated=True),
    "accelerated GradientTracking": gossip.GradientTracking(gossip_steps=3, accelerated=True),
}
QUICK = ("DPSGD", "AllReduce", "Choco", "SGP", "PrivateHeads")


@pytest.mark.parametrize("name", [slow_unless(name in QUICK, name) for name in LIBRARY])
def test_every_algorithm_passes(name):
    report = check_algorithm(LIBRARY[name])
    assert {"rows", "placement", "resume", "metering"} <= report.passed.keys()
    assert ("exact" in report.passed) == LIBRARY[name].exact
    assert name != "DPSGD" or set(report.skipped) == {"exact", "wrap"}


@pytest.mark.parametrize("cls", COMPRESSORS, ids=lambda cls: cls.__name__)
def test_every_compressor_passes(cls):
    assert set(check_compressor(coarse(cls)).skipped) <= {"unbiased"}


# -- algorithms with a mistake ---------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class Plain(gossip.Algorithm):
    optimizer: Any = gossip.sgd
    mixes = ("x",)

    def init(self, x, net):
        return gossip.ModelState(x, gossip.LocalOptimizer(self.optimizer, x))

    def compute(self, state, grad):
        state.opt.step(state.x, self.direction(state.x, grad))
        return state

    def direction(self, x, grad):
        return grad(x)


class OutOfPlace(Plain):
    def compute(self, state, grad):
        return state._replace(x=state.x - 0.1 * grad(state.x))


class GlobalNoise(Plain):
    def direction(self, x, grad):
        return grad(x) + torch.randn_like(x)


class DecayInTheGradient(Plain):
    def direction(self, x, grad):
        return grad(x).add_(x, alpha=0.01)


class KeepsAGradient(Plain):
    reevaluates = True

    def direction(self, x, grad):
        return (grad(x) + grad(0.9 * x)) / 2


class GlobalNorm(Plain):
    def direction(self, x, grad):
        return (g := grad(x)) / g.norm()


class MeanOfHostedRows(Plain):
    def receive(self, state, net):
        state.x.lerp_(state.x.mean(0), 0.1)
        return super().receive(state, net)


class OwnCoin(Plain):
    def communicate(self, state, net):
        return super().communicate(state, net) if net.uniform(1)[0] < 0.5 else state


class FirstNeighbour(Plain):
    def receive(self, state, net):
        state.x.lerp_(net.receive_each()[0][:, 0], 0.5)
        return state


class CountsOnItself(Plain):
    steps = 0

    def direction(self, x, grad):
        self.steps += 1
        return grad(x) / self.steps


class FreeAverage(Plain):
    def receive(self, state, net):
        state.x.lerp_(net.mean(state.x), 0.1)
        return super().receive(state, net)


class OnlyCommunicates(Plain):
    def communicate(self, state, net):
        return super().communicate(super().communicate(state, net), net)


class SilentLookahead(Plain):
    def direction(self, x, grad):
        return grad(0.9 * x)


class ReadsAfterAll(Plain):
    reads_gradient = False

    def direction(self, x, grad):
        return grad(x).clamp(-1, 1)


class IgnoresWeights(Plain):
    def receive(self, state, net):
        state.x.add_(net.receive_each()[0].sum(1)).div_(1 + (net.neighbours >= 0).sum(1, keepdim=True))
        return state


class Damped(Plain):
    scale = 0.5

    def receive(self, state, net):
        net.receive(state.x, scale=self.scale)
        return state


class WrongSign(Damped):
    scale = -0.5


class Biased(Plain):
    exact = True


class KeepsItsSum(gossip.Choco):
    def restart(self, state, x, rows, net):
        return super().restart(state, x, rows, net)._replace(lag=state.lag[rows] + state.hat[rows])


class OneSumForAllLinks(gossip.Choco):
    memory = frozenset({"hat"})


class Sent(NamedTuple):
    x: torch.Tensor
    sent: torch.Tensor
    opt: Any


class Overwrites(Plain):
    overlaps = True

    def init(self, x, net):
        return Sent(x, x.clone(), gossip.LocalOptimizer(self.optimizer, x))

    def send(self, state, net):
        net.send(state.sent.copy_(state.x))

    def receive(self, state, net):
        net.receive(state.x.copy_(state.sent))
        return state


class KeepsNaN(Plain):
    may_be_left_out = True
    init = Overwrites.init

    def compute(self, state, grad):
        state.sent.add_((g := grad(state.x)).square())
        state.opt.step(state.x, g / (1 + state.sent.abs()).sqrt())
        return state


ALGORITHMS = {
    OutOfPlace: "state",
    GlobalNoise: "determinism",
    DecayInTheGradient: "ownership",
    KeepsAGradient: "ownership",
    GlobalNorm: "rows",
    MeanOfHostedRows: "placement",
    OwnCoin: "placement",
    FirstNeighbour: "relabelling",
    CountsOnItself: "resume",
    FreeAverage: "metering",
    OnlyCommunicates: "exchange",
    SilentLookahead: "one_gradient",
    ReadsAfterAll: "unread_gradient",
    Overwrites: "overlap",
    IgnoresWeights: "conservation",
    WrongSign: "consensus",
    Damped: "rate",
    Biased: "exact",
    KeepsItsSum: "restart",
    KeepsNaN: "left_out",
    OneSumForAllLinks: "asynchronous",
}


# -- compressors with a mistake --------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class Lambda:
    function: Any
    claimed: float = 0.0
    unbiased: bool = False

    def __call__(self, x, key=None):
        result = self.function(x)
        return result if isinstance(result, gossip.Payload) else Dense(result)

    def delta(self, d):
        return self.claimed


@dataclasses.dataclass(frozen=True)
class UnsentScale(Dense):
    scale: torch.Tensor

    def like(self, parts):
        return UnsentScale(*parts, self.scale)

    def dense(self):
        return self.x * self.scale


class OneBitOnPaper(Dense):
    bits = property(lambda self: self.x.shape[1])


class IgnoresTheScale(Dense):
    def add_to(self, into, scale=1.0):
        into.add_(self.x)


def size(x):
    return x.abs().mean(1, keepdim=True)


COMPRESSING = {
    "shapes": Lambda(lambda x: x.half().float()),
    "ownership": Lambda(lambda x: x.round_()),
    "determinism": Lambda(lambda x: x * (torch.rand_like(x) < 0.5)),
    "rows": Lambda(lambda x: x.sign() * x.abs().mean()),
    "zero": Lambda(lambda x: (x / size(x)).round() * size(x)),
    "wire": Lambda(lambda x: UnsentScale(x.sign(), size(x))),
    "metering": Lambda(lambda x: OneBitOnPaper(x.sign() * size(x))),
    "addition": Lambda(lambda x: IgnoresTheScale(x / 2)),
    "contraction": Lambda(lambda x: x.sign() * size(x), claimed=2 / torch.pi),
    "unbiased": Lambda(torch.round, unbiased=True),
}


def violation(check, subject, **options):
    with pytest.raises(AssertionError, match=r"(?s)breaks the law.*Smallest failing case.*Usual cause") as caught:
        check(subject, **options)
    return caught.value


@pytest.mark.parametrize("cls", ALGORITHMS, ids=lambda cls: cls.__name__)
def test_buggy_algorithm_fails_the_expected_law_first(cls):
    laws = list(algorithm_laws.LAWS)
    reported = violation(check_algorithm, cls(), only=laws[: laws.index(ALGORITHMS[cls]) + 1])
    assert reported.law == ALGORITHMS[cls], reported


@pytest.mark.parametrize("law", compressor_laws.LAWS)
def test_buggy_compressor_fails_the_expected_law_first(law):
    reported = violation(check_compressor, COMPRESSING[law])
    assert reported.law == law, reported


def test_every_law_can_fail():
    assert set(algorithm_laws.LAWS) - set(ALGORITHMS.values()) == {"live", "wrap"}


@pytest.mark.parametrize("cls", [OneSumForAllLinks, Overwrites])
def test_the_live_law_finds_the_same_violation_in_every_run(cls):
    (message,) = {str(violation(check_algorithm, cls(), only="live")) for _ in range(3)}
    assert "sum of invariant" in message


@dataclasses.dataclass(frozen=True)
class Claims(Plain):
    claimed: float = 0.0

    def rate(self, W):
        return self.claimed


class Saturates(Plain):
    """Linear only near the consensus."""

    def receive(self, state, net):
        pulls = (20 * (net.receive_each()[0] - state.x[:, None])).tanh() / 20
        state.x.add_((net.weights.to(pulls)[..., None] * pulls).sum(1))
        return state


@pytest.mark.parametrize(
    ("graph", "truth", "wrong"),
    [
        (graphs.ring(8), (1 + 2**0.5) / 3, (0.95, 0.81, 0.8, 0.1, 0.0, 0.999)),
        (graphs.ring(6), 2 / 3, (0.9, 0.68)),  # W is singular
        (graphs.complete(4), 0.0, (0.5,)),
    ],
)
def test_rate_law_accepts_only_the_true_rate(graph, truth, wrong):
    assert check_algorithm(Claims(claimed=truth), graph, only="rate").passed == {"rate": 1}
    for claimed in wrong:
        assert f"rate(W) is {claimed:g}" in str(
            violation(check_algorithm, Claims(claimed=claimed), mixing=graph, only="rate")
        )


def test_rate_law_accepts_asymptotic_rate_and_skips_low_precision_messages():
    assert check_algorithm(Saturates(), graphs.ring(8), only="rate").passed == {"rate": 1}
    for rounding in (gossip.DPSGD(message_dtype="bfloat16"), gossip.SGP(message_dtype="bfloat16")):
        assert check_algorithm(rounding, only="rate").skipped == {"rate": "not claimed"}


@pytest.mark.parametrize(("cls", "options"), [(gossip.QGDSGDm, {"rescale": False}), (gossip.NoLoCo, {})])
def test_asynchronous_law_detects_false_conservation_claim(cls, options):
    """The law runs at the rate 0, at which a rescaled momentum moves nothing."""

    class Silent(cls):
        conserves_without_rounds = True

    assert check_algorithm(cls(), graphs.ring(5), only="asynchronous").passed == {"asynchronous": 1}
    error = violation(check_algorithm, Silent(**options), mixing=graphs.ring(5), only="asynchronous")
    assert "sum of invariant" in str(error)


def test_all_violations_are_listed_and_a_consequence_names_its_cause():
    class Twice(DecayInTheGradient):
        exact = True

    reported = violation(check_algorithm, Twice(), only=["state", "ownership", "exact"])
    assert (reported.law, [each.law for each in reported.violations]) == ("ownership", ["ownership", "exact"])
    assert str(reported) == "\n".join(map(str, reported.violations))
    noisy = violation(check_algorithm, GlobalNoise(), only=["determinism", "resume"])
    _, resume = pickle.loads(pickle.dumps(noisy)).violations
    assert 'Usual cause: the violation of "determinism"' in str(resume)
    both = violation(check_compressor, Lambda(lambda x: x.round_(), unbiased=True))
    assert {"ownership", "unbiased"} <= {each.law for each in both.violations}


class Undirected(Plain):
    requires = frozenset()

    def send(self, state, net):
        if not net.schedule.symmetric:
            raise gossip.Incompatible("An edge has none back.")
        super().send(state, net)


def test_unsupported_graph_is_reported_once_and_other_graphs_are_checked():
    class AlsoWrong(Undirected, DecayInTheGradient):
        pass

    class Mended(Undirected):
        requires = frozenset({"symmetric"})

    laws = ["state", "ownership", "placement", "resume"]
    with pytest.raises(gossip.testing.LawViolation, match="`requires` of the class.*are not 'symmetric'") as caught:
        check_algorithm(Undirected(), only=laws)
    message = str(caught.value)
    assert (caught.value.law, message.count("requires"), message.count("none back")) == ("state", 1, 1)
    assert "Usual cause" not in message
    assert [each.law for each in violation(check_algorithm, AlsoWrong(), only=laws).violations] == laws[:2]
    assert list(check_algorithm(Mended(), only=laws).passed) == laws


@pytest.mark.parametrize("error", [KeyError, gossip.Incompatible])
def test_crash_on_every_graph_is_reported_once_and_not_blamed_on_the_graph(error):
    class Crashes(Plain):
        def direction(self, x, grad):
            raise error("typo")

    reported = violation(check_algorithm, Crashes(), only=["state", "determinism", "resume"])
    assert (str(reported).count("typo"), type(reported.__cause__)) == (1, error)
    assert "also stops the checks of: determinism, resume" in str(reported)
    assert "requires" not in str(reported)


def test_subclass_overriding_send_does_not_inherit_rate_claim():
    class Half(Damped):
        def send(self, state, net):
            net.send(state.x)

    class Child(Half):
        pass

    class Claiming(Half):
        def rate(self, W):
            return graphs.slem(W)

    for cls in (Half, Child):
        assert "its own send" in check_algorithm(cls(), only="rate").skipped["rate"]
    assert violation(check_algorithm, Claiming(), only="rate").law == "rate"


def test_violation_reports_smallest_failing_case():
    assert violation(check_algorithm, GlobalNorm(), only="rows").case.n == 2
    assert violation(check_algorithm, IgnoresWeights(), only="conservation").case.graph == "path(3)"
    assert violation(check_compressor, COMPRESSING["contraction"]).case.x.shape == (1, 2)


@pytest.mark.slow
@pytest.mark.timeout(700)
def test_wrap_law_supports_locally_defined_classes():
    class Local(gossip.GTHSGD):
        pass

    class Wrong(gossip.DPSGD):
        def compute(self, state, grad):
            state.opt.step(state.x, grad(state.x))
            state.x.div_(len(state.x))
            return state

    options = {"mixing": graphs.complete(2), "processes": True, "only": "wrap"}
    assert check_algorithm(Local(), **options).passed == {"wrap": 1}
    assert "after round 1, a model differs" in str(violation(check_algorithm, Wrong(), **options))


def test_invalid_arguments_raise_ordinary_errors():
    with pytest.raises(TypeError, match="instance"):
        check_algorithm(gossip.DPSGD)
    with pytest.raises(ValueError, match="no law 'row'"):
        check_compressor(gossip.Sign(), skip=["row"])
    with pytest.raises(gossip.Incompatible, match="static"):
        check_algorithm(gossip.Choco(), graphs.one_peer_exponential(4))


class Filtering(Plain):
    """Averages only with the neighbours that are near, as defences against Byzantine workers do."""

    mixes = ()

    def send(self, state, net):
        net.send(state.x)

    def receive(self, state, net):
        (heard,) = net.receive_each()
        x = state.x[:, None]
        near = (heard - x).norm(dim=2) <= 0.3 * x.norm(dim=2)
        state.x.add_(((net.weights.to(x) * near)[..., None] * (heard - x)).sum(1))
        return state


@pytest.mark.parametrize("law", ["consensus", "restart"])
def test_violation_by_neighbour_filtering_suggests_laws_to_skip(law):
    with pytest.raises(AssertionError, match=r'filters its neighbours.*skip=\["consensus", "restart"\]'):
        check_algorithm(Filtering(), only=[law])
    assert not check_algorithm(Filtering(), only=[law], skip=["consensus", "restart"]).passed
