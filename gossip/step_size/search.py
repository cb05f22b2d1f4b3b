"""The search for a stable consensus step size γ, by trials of gossip without gradients on the run's graph and compressor."""

from __future__ import annotations

import copy
import dataclasses
import logging
from functools import partial
from typing import Any, NamedTuple, Protocol, runtime_checkable

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm
from gossip.compress.compressor import unbiased
from gossip.compress.surrogate import surrogate_of
from gossip.method_hooks import is_method, replace_for_trial, replace_options
from gossip.network.network import Network
from gossip.network.payload import NotFinite
from gossip.state.by_shape import bind_layout
from gossip.state.layout import Layout
from gossip.state.optimizer import sgd, skip_unused
from gossip.step_size.lag import attach_watch
from gossip.step_size.limits import step_size
from gossip.traffic.dry_run import keep_generators
from gossip.utils.caching import cache_by_value
from gossip.utils.once import in_trial
from graphs import Schedule, Topology, as_schedule

log = logging.getLogger(__name__)

CAP = 4 / 3  # no larger γ is tried; with the identity 2 / (1 − λ_n) is the limit
SAFETY = 0.75


class Probe(NamedTuple):
    """The result of `probe`.

    `limit` is the largest stable γ that was found, at most 4/3. `gamma` is the one to use: 3/4 of the limit, and at most 1.
    """

    gamma: float
    limit: float


def probe(algorithm: Algorithm, mixing: Schedule | Tensor | Topology, d: int) -> Probe:
    """Find the largest stable consensus step size γ for models of d parameters, by bisection to within 8 %.

    Each trial runs gossip without gradients, from Gaussian vectors of a few hundred numbers (enough for the compressor to keep
    the same fraction as of the model). A γ counts as unstable if the compression error in the last rounds is not smaller than in
    the middle of the trial, or has grown relative to the disagreement. The γ that theory prescribes is 10³ to 10⁵ times smaller
    than the largest stable one (arXiv 1902.00340). The same γ is stable with noisy gradients. The result is deterministic, and
    the search takes a few seconds.

    Args:
        algorithm: an algorithm with the fields `compressor` and `gamma`, which the trials replace. Its method `unsent` gives the
            compression error.
        mixing: the schedule, the matrix W, or the topology.
        d: the number of parameters of the model.

    Raises:
        ValueError: the algorithm has no such fields; or no γ is stable.

    >>> import graphs, gossip
    >>> probe(gossip.Choco(compressor=gossip.TopK(0.2)), graphs.ring(8), 50)
    Probe(gamma=0.48, limit=0.64)
    """
    schedule = as_schedule(mixing)
    plain = _with_plain_sgd(algorithm)
    if schedule.n == 1 or not d:
        return Probe(1.0, CAP)
    compressor: Any = plain.compressor
    trial = surrogate_of(compressor, d)

    if is_trial_long(compressor, schedule.n, d):
        log.warning("The search for γ on %d workers can take minutes. To skip it, give gamma a number.", schedule.n)

    def is_stable(gamma: float) -> bool:
        tried = replace_for_trial(plain, compressor=trial.compressor, gamma=gamma)
        return _stable(tried, schedule, trial.size, trial.rounds, trial.rounds)

    # Find a stable `low` and an unstable `high`, then bisect on a logarithmic scale.
    low = min(CAP, max(1e-4, getattr(compressor, "gamma", trial.gamma)))
    high = low
    if is_stable(low):
        while low < CAP:
            high = min(CAP, 1.6 * low)
            if not is_stable(high):
                break
            low = high
    else:
        low /= 1.6
        while not is_stable(low):
            if low < 1e-5:
                raise ValueError(
                    f"No consensus step size above {low:.0e} is stable with {compressor}. {_remedy(plain, d)}"
                )
            high = low
            low /= 1.6
    while low < CAP and high / low > 1.08:
        middle = (low * high) ** 0.5
        if is_stable(middle):
            low = middle
        else:
            high = middle
    return Probe(float(f"{min(1.0, SAFETY * low):.2g}"), float(f"{low:.2g}"))


def is_trial_long(compressor: Any, n: int, d: int) -> bool:
    """Return whether there are so many workers that even a short trial takes seconds."""
    trial = surrogate_of(compressor, d)
    return n > 256 and n * trial.size * trial.short > 10**8


def _remedy(algorithm: Any, d: int) -> str:
    """Return advice for the case that gossip is unstable with every γ."""
    compressor = algorithm.compressor
    alpha = algorithm.get_copy_step_size()
    if alpha is not None and unbiased(compressor) and hasattr(compressor, "omega"):
        largest = 1 / (1 + compressor.omega(d))
        if alpha > largest:
            return (
                "An unbiased compressor needs an alpha of at most 1/(1 + ω). "
                f"Set alpha={largest:.2g}, or use a finer compressor."
            )
    return "The compressor is not a contraction. Use another compressor, or its rescaled form."


def gamma_is_unstable(algorithm: Algorithm, mixing: Schedule | Tensor | Topology, d: int) -> bool:
    """Return whether gossip without gradients diverges at the algorithm's γ, in one short trial for models of d parameters.

    The command runs this check before training, unless hundreds of workers make it long. Because it may take seconds,
    `gossip.simulate` and `gossip.wrap` run it only once the workers drift apart, to choose the advice in their warning.

    Args:
        algorithm: one with the fields `compressor` and `gamma`.
        mixing: the schedule, the matrix W, or the topology.
        d: the number of parameters of the model.

    Raises:
        ValueError: the algorithm has no such fields; or gamma is "auto".

    >>> import graphs, gossip
    >>> unstable = gossip.gamma_is_unstable
    >>> [unstable(gossip.Choco(compressor=gossip.QSGD(7, rescaled=True), gamma=0.3), graphs.ring(8), d) for d in (100, 10_000)]
    [False, True]
    """
    schedule = as_schedule(mixing)
    plain = _with_plain_sgd(algorithm)
    if schedule.n == 1 or not d or algorithm.adapts_gamma:
        return False
    compressor = plain.compressor
    trial = surrogate_of(compressor, d)
    tried = replace_for_trial(plain, compressor=trial.compressor, gamma=step_size(plain.gamma, compressor, d))
    return not _stable(tried, schedule, trial.size, trial.short, trial.rounds, is_lenient=True)


def stable(algorithm: Algorithm, mixing: Schedule | Tensor | Topology, d: int, rounds: int | None = None) -> bool:
    """Return whether gossip without gradients converges at the algorithm's γ, starting from Gaussian vectors of length d.

    By default, `rounds` is enough for every element to be sent 16 times, and at least 1600. Fewer rounds only distinguish
    growth from decay.

    >>> import graphs, gossip
    >>> [stable(gossip.Choco(compressor=gossip.TopK(0.2), gamma=gamma), graphs.ring(8), 50) for gamma in (0.3, 1.0)]
    [True, False]
    """
    plain = _with_plain_sgd(algorithm)
    enough = surrogate_of(plain.compressor, d).rounds
    return _stable(plain, as_schedule(mixing), d, rounds or enough, enough)


def _stable(
    algorithm: Algorithm, schedule: Schedule, d: int, rounds: int, enough: int, is_lenient: bool = False
) -> bool:
    """Return whether gossip is stable in a trial of `rounds` rounds.

    With at least `enough` rounds, disagreement and compression error must be vanishing. With fewer, the error need only shrink.
    If `is_lenient`, it also suffices that both fall clearly, as their ratio is too noisy to justify a warning. In a short
    trial the error may then rest on a plateau, where rounding would decide whether it shrinks.
    """
    return _run_trial(_Trial(algorithm, schedule.digest, d, rounds, enough, is_lenient, schedule))


@dataclasses.dataclass(frozen=True)
class _Trial:
    algorithm: Algorithm
    digest: str
    d: int
    rounds: int
    enough: int
    is_lenient: bool
    schedule: Schedule = dataclasses.field(compare=False)


@cache_by_value(1024)  # the jobs of a sweep repeat the same trials
@in_trial()
def _run_trial(trial: _Trial) -> bool:
    """Run a trial of gossip without gradients, and return whether it is stable."""
    algorithm = trial.algorithm
    schedule = trial.schedule
    d = trial.d
    rounds = trial.rounds
    enough = trial.enough
    net = Network(schedule, seed=0)
    x = rng.normal(rng.key(0, "probe", torch.arange(schedule.n)), d, torch.float32)
    x -= x.mean(0)
    state = algorithm.init(x, net)
    start = float(x.square().sum())
    sums = torch.zeros(2, 2, dtype=torch.float64)  # disagreement and error, in the middle and at the end
    with torch.no_grad():
        for k in range(rounds):
            net.begin(k)
            try:
                state = algorithm.communicate(algorithm.skip(state), net)
            except NotFinite:
                return False
            # Measure throughout the fifth and the last tenth of the trial, and otherwise only at the start of a tenth.
            tenth, offset = divmod(10 * k, rounds)
            if offset > 0 and tenth not in (4, 9):
                continue
            models = algorithm.params(state)
            deviations = (models - models.mean(0), algorithm.unsent(state))  # rounding may move the mean
            now = torch.stack(
                [torch.zeros(()).double() if y is None else y.double().square().sum() for y in deviations]
            )
            if not float(now.sum()) < 1e6 * start:
                return False
            if float(now.sum()) < 1e-10 * start:
                return True
            if tenth in (4, 9):
                sums[tenth // 9] += now
    (disagreement, error), (late_disagreement, late_error) = sums.tolist()
    if late_error < 1e-9 * late_disagreement:  # the compression is lossless, or its error unknown
        return late_disagreement < 1.3 * disagreement
    if rounds < enough:
        return late_error < (1.3 if trial.is_lenient else 1) * error
    if trial.is_lenient and late_error < 0.5 * error and late_disagreement < 0.5 * disagreement:
        return True
    return late_error < 0.95 * error and late_error / late_disagreement < max(0.05, 1.3 * error / disagreement)


def prepare(
    algorithm: Algorithm,
    mixing: Schedule | Tensor | Topology,
    d: int,
    layout: Layout | None = None,
    *,
    named: Layout | None = None,
) -> Algorithm:
    """Specialize an algorithm to models of d parameters: resolve γ to a number, and pass the layout to `bind`.

    `gamma=None` becomes the compressor's default, which is lowered if the compressor keeps less than its ratio of a short vector.
    "auto" becomes the result of `probe`. If `layout` lacks the names of the parameters, the algorithm itself is bound to `named`,
    which has them. An algorithm with public copies gets a new `LagWatch`, which warns if the compressor keeps omitting a part of
    the model.

    >>> import graphs, gossip
    >>> gossip.prepare(gossip.Choco(compressor=gossip.TopK(0.2), gamma="auto"), graphs.ring(8), 50).gamma
    0.48
    """
    options = _fields(algorithm)
    compressor = options.get("compressor")
    if is_method(algorithm):
        algorithm = algorithm._copy_with(_size=as_schedule(mixing).n)
    if layout is not None:
        algorithm = algorithm.bind(named or layout)
    if layout is not None and hasattr(compressor, "bind"):
        algorithm = replace_options(algorithm, compressor=compressor.bind(layout))
    if layout is not None:
        for name in {"optimizer", "outer"} & options.keys():
            factory = bind_layout(options[name], layout)
            if layout and name == "optimizer":
                factory = skip_unused(factory, layout)
            algorithm = replace_options(algorithm, **{name: factory})
    if options.get("gamma") == "auto":
        log.info("probing γ of %s with %s: some seconds", type(algorithm).__name__, compressor)
        algorithm = replace_options(algorithm, gamma=probe(algorithm, mixing, d).gamma)
    elif options.get("gamma", 0) is None and hasattr(compressor, "gamma"):
        gamma = step_size(None, _fields(algorithm)["compressor"], d)
        gamma = min(gamma, algorithm.safe_gamma(as_schedule(mixing)))
        algorithm = replace_options(algorithm, gamma=gamma)
    return attach_watch(algorithm, named or layout, d, check_gamma=partial(_check_gamma_aside, mixing=mixing, d=d))


@runtime_checkable
class _MayMisfit(Protocol):
    def _describe_misfit(self, schedule: Schedule, d: int) -> str: ...


def describe_misfit(algorithm: Algorithm, schedule: Schedule, d: int) -> str:
    """Say why a prepared algorithm would not be its method on this schedule and for d parameters, or return ""."""
    return algorithm._describe_misfit(schedule, d) if isinstance(algorithm, _MayMisfit) else ""


def _check_gamma_aside(algorithm: Any, gamma: float, mixing: Schedule | Tensor | Topology, d: int) -> bool | None:
    """Return whether gossip without gradients is stable at `gamma`, or None if the trial fails. The run is not affected.

    A user's compressor may have state or draw from the global generators. The run must find both as they were.
    """
    try:
        with keep_generators():
            tried = replace_for_trial(algorithm, compressor=copy.deepcopy(algorithm.compressor), gamma=gamma)
            return not gamma_is_unstable(tried, mixing, d)
    except Exception as error:  # The result only serves a warning, so a failure must not end the run.
        log.debug("the probe cannot run %s: %r", type(algorithm).__name__, error)
        return None


def _fields(algorithm: Any) -> dict[str, Any]:
    """Return the fields of a dataclass instance by name, or an empty dict for any other object."""
    if not dataclasses.is_dataclass(algorithm) or isinstance(algorithm, type):
        return {}
    return {f.name: getattr(algorithm, f.name) for f in dataclasses.fields(algorithm)}


def _with_plain_sgd(algorithm: Algorithm) -> Any:
    """Return the algorithm with plain SGD as its local optimizer, for trials, which take no gradient steps.

    Raise `ValueError` if it lacks the fields `gamma` and `compressor`.
    """
    options = _fields(algorithm)
    if not {"gamma", "compressor"} <= options.keys():
        raise ValueError(
            f"{type(algorithm).__name__} has no consensus step size to probe. The algorithm must be a dataclass with the fields "
            "gamma and compressor, such as gossip.Choco."
        )
    return replace_for_trial(algorithm, optimizer=sgd) if "optimizer" in options else algorithm
