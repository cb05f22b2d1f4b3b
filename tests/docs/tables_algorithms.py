"""The tables of docs/reference/algorithms.md, measured on the algorithms. The site's page for each uses the same facts."""

import dataclasses
import inspect
import re
import sys
from pathlib import Path
from typing import Any, cast

import torch

import gossip.algorithms
import graphs
from gossip import Algorithm, Meter, Network
from gossip.clocks.live.pair import refuse_unless_pairwise
from gossip.state import tree
from gossip.testing import algorithm_laws, compressor_laws
from tests.support.placed import needed
from tests.tables import table

N, D = 8, 1000
ALGORITHMS = sorted(
    (getattr(gossip.algorithms, name) for name in gossip.algorithms.__all__), key=lambda c: c.__name__.lower()
)


def made(cls: type[Algorithm]) -> Algorithm:
    """An instance with the default options."""
    return cls(**needed(cls))


def mixing(algorithm: Algorithm) -> graphs.Schedule:
    """A ring, a path if the algorithm needs a tree, a torus if it needs many neighbours, or its own schedule."""
    options = (graphs.ring(N), graphs.path(N), graphs.torus(2, N // 2), graphs.complete(N), graphs.one_peer_ceca(N))
    for schedule in map(graphs.as_schedule, options):
        try:
            gossip.check(algorithm, schedule)
        except gossip.Incompatible:
            continue
        return schedule
    raise LookupError(f"{algorithm} takes none of these graphs")


def run(algorithm: Algorithm, rounds: int = 3) -> tuple[Network, Any]:
    """The network and the state after some rounds, of which the last alone is metered: the first from there on with a message."""
    net = Network(mixing(algorithm))
    state = algorithm.init(torch.zeros(N, D), net)
    for k in range(100):
        net.meter = Meter(N)
        net.begin(k)
        state = algorithm.communicate(algorithm.compute(state, torch.zeros_like), net)
        if k + 1 >= rounds and net.meter.messages.any():
            return net, state
    raise LookupError(f"{algorithm} has sent nothing in 100 rounds")


def message(algorithm: Algorithm) -> int:
    """Bits of a message of models of D float32 numbers; of an exact average, what a worker sends for it in all."""
    net, _ = run(algorithm)
    bits = int(net.meter.bits.sum())
    return bits // N if algorithm.averages_all else bits // int(net.meter.messages.sum())


def messages(cls: type[Algorithm]) -> str:
    """Bits of a message, and of one that is compressed."""
    plain, fields = f"{message(made(cls)):,}", {f.name for f in dataclasses.fields(cast("Any", cls))}
    if "compressor" not in fields:
        return plain
    return f"{plain}; {message(cast('Any', cls)(compressor=gossip.Natural())):,}"


def kept(algorithm: Algorithm) -> str:
    """Rows of D numbers that a worker's state has besides its model."""
    _, state = run(algorithm)
    tensors = [t for t in tree.nodes(state).values() if isinstance(t, torch.Tensor)]
    return f"{sum(t.numel() for t in tensors) / (N * D) - 1:.0f}"


def can(algorithm: Algorithm) -> str:
    """The features that it can be combined with."""
    features = {
        "local steps": algorithm.steps_locally,
        "overlap": algorithm.overlaps,
        "asynchronous clock": asynchronous(algorithm),
        "live clock": live(algorithm),
        "failures": algorithm.restarts,
    }
    return ", ".join(word for word, can in features.items() if can)


def asynchronous(algorithm: Algorithm) -> bool:
    """Whether the asynchronous clock accepts it."""
    try:
        gossip.Asynchronous().check(algorithm, mixing(algorithm))
    except gossip.Incompatible:
        return False
    return True


def live(algorithm: Algorithm) -> bool:
    """Whether the live clock accepts it."""
    try:
        refuse_unless_pairwise(algorithm)
    except gossip.Incompatible:
        return False
    return True


def words_of(cls: type[Algorithm]) -> tuple[str, str, str]:
    """Its name in the literature, its description and its paper, from the first line of its file."""
    line = cast("str", inspect.getdoc(sys.modules[cls.__module__])).partition("\n")[0]
    found = re.fullmatch(r"(?:([^:]*): )?(.*?)(?: \(([^()]*)\))?\.", line)
    assert found, line
    return found[1] or cls.__name__, found[2], found[3] or "–"


def requirements(algorithm: Algorithm) -> str:
    """The properties that its mixing matrix must have."""
    return ", ".join(sorted(algorithm.requires - {"contractive"})).replace("_", " ") or "–"


def source(cls: type[Algorithm]) -> str:
    """The link to its file, which the site turns into a link to its page."""
    return f"../../gossip/algorithms/{Path(inspect.getfile(cls)).name}"


def algorithms() -> str:
    """What every algorithm does."""
    does = "asynchronous D-PSGD, in which a worker averages with one random neighbour at a time"
    rows = [("[AD-PSGD](../how-to/asynchronous.md)", "`DPSGD`", does, "no", "Lian et al. 2018, arXiv 1710.06952")]
    for cls in ALGORITHMS:
        name, does, paper = words_of(cls)
        rows.append((f"[{name}]({source(cls)})", f"`{cls.__name__}`", does, "yes" if made(cls).exact else "no", paper))
    return table("algorithm | class | what it does | exact | paper", sorted(rows, key=lambda row: row[0].lower()))


def costs() -> str:
    """What every algorithm needs and supports, with its default options."""
    rows = [(f"`{c.__name__}`", requirements(made(c)), messages(c), kept(made(c)), can(made(c))) for c in ALGORITHMS]
    return table("class | W must be | bits per message | extra memory | supports", rows)


def laws(module: Any) -> str:
    """The laws of `gossip.testing`, in the order in which they are checked."""
    return table("law | statement", [(f"`{name}`", law.check.__doc__) for name, law in module.LAWS.items()])


TABLES = {
    "algorithms": algorithms,
    "algorithm_costs": costs,
    "algorithm_laws": lambda: laws(algorithm_laws),
    "compressor_laws": lambda: laws(compressor_laws),
}
