"""The probe: which consensus step sizes γ are stable, found by gossip alone on the actual W and compressor."""

from __future__ import annotations

import copy
import dataclasses
import logging
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm
from gossip.caching import cache_by_value
from gossip.compress.compressor import unbiased
from gossip.compress.surrogate import surrogate_of
from gossip.network.network import Network
from gossip.network.payload import NotFinite
from gossip.state.by_shape import bind_layout
from gossip.state.layout import Layout
from gossip.state.optimizer import sgd, skip_unused
from gossip.step_size.lag import attach_watch
from gossip.step_size.limits import step_size
from gossip.traffic.dry_run import keep_generators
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
    the same share as of the model). A γ counts as unstable if the compression error in the last rounds is not smaller than in the
    middle of the trial, or has grown relative to the disagreement. The γ that theory prescribes is 10³ to 10⁵ times smaller than
    the largest stable one (arXiv 1902.00340). The same γ is stable with noisy gradients. The result is deterministic, and the
    search takes a few seconds.

    Args:
        algorithm: an algorithm with the fields `compressor` and `gamma`, which the trials replace. Its method `unsent` gives the
            compression error.
        mixing: the schedule, the matrix W, or the topology.
        d: how many numbers a model has.

    Raises:
        ValueError: the algorithm has no such fields; or no γ is stable.

    >>> import graphs, gossip
    >>> probe(gossip.Choco(compressor=gossip.TopK(0.2)), graphs.ring(8), 50)
    Probe(gamma=0.48, limit=0.64)
    """
    schedule, plain = as_schedule(mixing), _plain(algorithm)
    if schedule.n == 1 or not d:
        return Probe(1.0, CAP)
    compressor: Any = plain.compressor
    trial = surrogate_of(compressor, d)

    def is_stable(gamma: float) -> bool:
        tried = dataclasses.replace(plain, compressor=trial.compressor, gamma=gamma)
        return _stable(tried, schedule, trial.size, trial.rounds, trial.rounds)

    low = min(CAP, max(1e-4, getattr(compressor, "gamma", trial.gamma)))
    if is_stable(low):
        high = low
        while low < CAP and (high := min(CAP, 1.6 * low)) and is_stable(high):
            low = high
    else:
        high = low
        while not is_stable(low := low / 1.6):
            high = low
            if low < 1e-5:
                raise ValueError(
                    f"No consensus step size above {low:.0e} is stable with {compressor}. {_remedy(plain, d)}"
                )
    while low < CAP and high / low > 1.08:
        middle = (low * high) ** 0.5
        low, high = (middle, high) if is_stable(middle) else (low, middle)
    return Probe(float(f"{min(1.0, SAFETY * low):.2g}"), float(f"{low:.2g}"))


def _remedy(algorithm: Any, d: int) -> str:
    """What makes gossip stable if no γ does."""
    compressor, alpha = algorithm.compressor, algorithm.get_copy_step_size()
    if alpha is not None and unbiased(compressor) and hasattr(compressor, "omega"):
        largest = 1 / (1 + compressor.omega(d))
        if alpha > largest:
            return (
                f"Such errors need an alpha of at most 1/(1 + ω). Set alpha={largest:.2g}, or use a finer compressor."
            )
    return "It is no contraction. Use another compressor, or its rescaled form."


def gamma_is_unstable(algorithm: Algorithm, mixing: Schedule | Tensor | Topology, d: int) -> bool:
    """Whether gossip without gradients diverges at the algorithm's γ, for models of d parameters. It runs one short trial.

    The command runs this check before training. Because it may take seconds, `gossip.simulate` and `gossip.wrap` run it only once
    the workers drift apart, to choose the advice in their warning.

    Args:
        algorithm: one with the fields `compressor` and `gamma`.
        mixing: the schedule, the matrix W, or the topology.
        d: how many numbers a model has.

    Raises:
        ValueError: the algorithm has no such fields; or gamma is "auto".

    >>> import graphs, gossip
    >>> unstable = gossip.gamma_is_unstable
    >>> [unstable(gossip.Choco(compressor=gossip.QSGD(7, rescaled=True), gamma=0.3), graphs.ring(8), d) for d in (100, 10_000)]
    [False, True]
    """
    schedule, plain = as_schedule(mixing), _plain(algorithm)
    if schedule.n == 1 or not d or algorithm.adapts_gamma:
        return False
    compressor = plain.compressor
    trial = surrogate_of(compressor, d)
    tried = dataclasses.replace(plain, compressor=trial.compressor, gamma=step_size(plain.gamma, compressor, d))
    return not _stable(tried, schedule, trial.size, trial.short, trial.rounds)


def stable(algorithm: Algorithm, mixing: Schedule | Tensor | Topology, d: int, rounds: int | None = None) -> bool:
    """Whether gossip from Gaussian rows of d numbers, without gradients, converges under the algorithm's γ.

    By default, `rounds` is enough for every number to be sent 16 times, and at least 1600. Fewer rounds only distinguish
    growth from decay.

    >>> import graphs, gossip
    >>> [stable(gossip.Choco(compressor=gossip.TopK(0.2), gamma=gamma), graphs.ring(8), 50) for gamma in (0.3, 1.0)]
    [True, False]
    """
    plain = _plain(algorithm)
    enough = surrogate_of(plain.compressor, d).rounds
    return _stable(plain, as_schedule(mixing), d, rounds or enough, enough)


def _stable(algorithm: Algorithm, schedule: Schedule, d: int, rounds: int, enough: int) -> bool:
    """Whether disagreement and compression error vanish within `enough` rounds; in fewer, whether the error shrinks."""
    return _outcome(_Trial(algorithm, schedule.digest, d, rounds, enough, schedule))


@dataclasses.dataclass(frozen=True)
class _Trial:
    algorithm: Algorithm
    digest: str
    d: int
    rounds: int
    enough: int
    schedule: Schedule = dataclasses.field(compare=False)


@cache_by_value(1024)  # the jobs of a sweep repeat the same trials
def _outcome(trial: _Trial) -> bool:
    algorithm, schedule, d, rounds, enough = trial.algorithm, trial.schedule, trial.d, trial.rounds, trial.enough
    net = Network(schedule, seed=0)
    x = rng.normal(rng.key(0, "probe", torch.arange(schedule.n)), d, torch.float32)
    x -= x.mean(0)
    state, start = algorithm.init(x, net), float(x.square().sum())
    sums = torch.zeros(2, 2, dtype=torch.float64)  # disagreement and error, in the middle and at the end
    with torch.no_grad():
        for k in range(rounds):
            net.begin(k)
            try:
                state = algorithm.communicate(algorithm.skip(state), net)
            except NotFinite:
                return False
            if 10 * k % rounds > 0 and 10 * k // rounds not in (4, 9):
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
            if 10 * k // rounds in (4, 9):
                sums[10 * k // rounds // 9] += now
    (disagreement, error), (late_disagreement, late_error) = sums.tolist()
    if late_error < 1e-9 * late_disagreement:  # the compression is lossless, or its error unknown
        return late_disagreement < 1.3 * disagreement
    if rounds < enough:
        return late_error < error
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
    if layout is not None:
        algorithm = algorithm.bind(named or layout)
    if layout is not None and hasattr(compressor, "bind"):
        algorithm = dataclasses.replace(algorithm, compressor=compressor.bind(layout))  # type: ignore[type-var]
    for name in {"optimizer", "outer"} & options.keys() if layout is not None else ():
        factory = bind_layout(options[name], layout)
        factory = skip_unused(factory, layout) if layout and name == "optimizer" else factory
        algorithm = dataclasses.replace(algorithm, **{name: factory})  # type: ignore[type-var]
    if options.get("gamma") == "auto":
        log.info("probing γ of %s with %s: some seconds", type(algorithm).__name__, compressor)
        algorithm = dataclasses.replace(algorithm, gamma=probe(algorithm, mixing, d).gamma)  # type: ignore[type-var]
    elif options.get("gamma", 0) is None and hasattr(compressor, "gamma"):
        gamma = step_size(None, _fields(algorithm)["compressor"], d)
        gamma = min(gamma, algorithm.safe_gamma(as_schedule(mixing)))
        algorithm = dataclasses.replace(algorithm, gamma=gamma)  # type: ignore[type-var]
    return attach_watch(algorithm, named or layout, d, check_gamma=partial(_check_gamma_aside, mixing=mixing, d=d))


def _check_gamma_aside(algorithm: Any, gamma: float, mixing: Schedule | Tensor | Topology, d: int) -> bool | None:
    """Whether gossip alone is stable at this γ for a running algorithm; None if the probe cannot run it.

    A user's compressor may have state or draw from the global generators. The run must find both as they were.
    """
    try:
        with keep_generators():
            tried = dataclasses.replace(algorithm, compressor=copy.deepcopy(algorithm.compressor), gamma=gamma)
            return not gamma_is_unstable(tried, mixing, d)
    except Exception as error:  # advice must not end a run
        log.debug("the probe cannot run %s: %r", type(algorithm).__name__, error)
        return None


def _fields(algorithm: Any) -> dict[str, Any]:
    """The fields of a dataclass and their values."""
    known = dataclasses.is_dataclass(algorithm) and not isinstance(algorithm, type)
    return {f.name: getattr(algorithm, f.name) for f in dataclasses.fields(algorithm)} if known else {}


def _plain(algorithm: Algorithm) -> Any:
    """The algorithm with plain SGD for its local optimizer, which gossip alone does not use."""
    options = _fields(algorithm)
    if not {"gamma", "compressor"} <= options.keys():
        raise ValueError(
            f"{type(algorithm).__name__} has no consensus step size of a compressor. An algorithm that has one is a dataclass "
            "with the fields gamma and compressor. Use one such as gossip.Choco."
        )
    return dataclasses.replace(algorithm, optimizer=sgd) if "optimizer" in options else algorithm  # type: ignore[type-var]
