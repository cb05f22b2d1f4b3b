"""The table of docs/reference/algorithms.md, measured on the algorithms; `python -m tests.tables` writes it."""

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
    """The options that it can be combined with."""
    words = {"overlap": algorithm.overlaps, "live": live(algorithm), "local steps": algorithm.steps_locally}
    return ", ".join(word for word, can in (words | {"loss": algorithm.restarts}).items() if can)


def live(algorithm: Algorithm) -> bool:
    """Whether the live clock accepts it."""
    try:
        refuse_unless_pairwise(algorithm)
    except gossip.Incompatible:
        return False
    return True


def words_of(cls: type[Algorithm]) -> tuple[str, str]:
    """Its description and its paper, from the first line of its file."""
    line = cast("str", inspect.getdoc(sys.modules[cls.__module__])).partition("\n")[0]
    found = re.fullmatch(r"(?:[^:]*: )?(.*?)(?: \(([^()]*)\))?\.", line)
    assert found, line
    return found[1], found[2] or "–"


def adpsgd() -> tuple[str, ...]:
    """The row of `algorithm=adpsgd`, which has the state and the messages of D-PSGD."""
    name, does = "[AD-PSGD](../how-to/asynchronous.md)", "`algorithm=adpsgd`: `DPSGD` in pairs that wait for no others"
    sizes = messages(gossip.DPSGD), kept(gossip.DPSGD())
    return name, does, "symmetric", "no", *sizes, "live, local steps, loss", "Lian et al. 2018, arXiv 1710.06952"


def algorithms() -> str:
    """Every algorithm with its defaults."""
    rows = [adpsgd()]
    for cls in ALGORITHMS:
        algorithm, (does, paper) = made(cls), words_of(cls)
        link = f"[`{cls.__name__}`](../../gossip/algorithms/{Path(inspect.getfile(cls)).name})"
        needs = ", ".join(sorted(algorithm.requires - {"contractive"})).replace("_", " ") or "–"
        exact = "yes" if algorithm.exact else "no"
        rows.append((link, does, needs, exact, messages(cls), kept(algorithm), can(algorithm), paper))
    return table("algorithm | what it does | W must be | exact | bits | rows | works with | paper", rows)


def laws(module: Any) -> str:
    """The laws of `gossip.testing`, in the order in which they are checked."""
    return table("law | statement", [(f"`{name}`", law.check.__doc__) for name, law in module.LAWS.items()])


TABLES = {
    "algorithms": algorithms,
    "algorithm_laws": lambda: laws(algorithm_laws),
    "compressor_laws": lambda: laws(compressor_laws),
}
