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
from experiments.train import CONF
from gossip import Algorithm, Meter, Network
from gossip.clocks.live.pair import refuse_unless_pairwise
from gossip.state import tree
from tests.support.placed import needed
from tests.tables import table

N, D = 8, 1000
# Those with synchronous rounds.
ALGORITHMS = [getattr(gossip, name) for name in sorted(gossip.algorithms.__all__, key=str.lower) if name != "ADPSGD"]
MAIN = gossip.DPSGD, gossip.ADPSGD, gossip.Choco, gossip.AllReduce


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
    plain = f"{message(made(cls)):,}"
    if not compresses(cls):
        return plain
    return f"{plain}; {message(cast('Any', cls)(compressor=gossip.Natural())):,}"


def kept(algorithm: Algorithm) -> str:
    """Rows of D numbers that a worker's state has besides its model."""
    _, state = run(algorithm)
    tensors = [t for t in tree.nodes(state).values() if isinstance(t, torch.Tensor)]
    return f"{sum(t.numel() for t in tensors) / (N * D) - 1:.0f}"


def accepts(algorithm: Algorithm, mixing: Any) -> bool:
    """Whether it runs on this graph or schedule."""
    try:
        gossip.check(algorithm, graphs.as_schedule(mixing))
    except gossip.Incompatible:
        return False
    return True


def has_server(algorithm: Algorithm) -> bool:
    """Whether its workers exchange with a server, whatever the graph."""
    return isinstance(algorithm, gossip.FedAvg)


def uses_graph(algorithm: Algorithm) -> bool:
    """Whether its messages follow the run's graph."""
    return not algorithm.averages_all and not has_server(algorithm)


def compresses(algorithm: Algorithm | type[Algorithm]) -> bool:
    """Whether it takes a compressor."""
    return "compressor" in {f.name for f in dataclasses.fields(cast("Any", algorithm))}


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
    return f"../../{cls.__module__.replace('.', '/')}.py"


def find_choice(cls: type[Algorithm]) -> str:
    """The value of `algorithm=` that selects it, which is the name of its module."""
    name = Path(inspect.getfile(cls)).stem
    assert f"_target_: gossip.{cls.__name__}" in (CONF / "algorithm" / f"{name}.yaml").read_text(encoding="utf-8"), name
    return name


def cite(paper: str) -> str:
    """The authors and the year, as a link to the first arXiv number if there is one."""
    found = re.match(r"(.*?)(?:, )?arXiv (\d{4}\.\d{4,5})", paper)
    return f"[{found[1] or 'arXiv'}](https://arxiv.org/abs/{found[2]})" if found else paper


def describe(cls: type[Algorithm]) -> tuple[str, ...]:
    """Its row in the tables of algorithms."""
    name, does, paper = words_of(cls)
    choice = "adpsgd" if cls is gossip.ADPSGD else find_choice(cls)  # its config names a function
    return f"[{name}]({source(cls)})", f"`{cls.__name__}`", f"`{choice}`", does, cite(paper)


def algorithms() -> str:
    """What every algorithm does: the main ones, and then each family with the sentence of its folder."""
    head = "algorithm | class | `algorithm=` | what it does | paper"
    parts = [table(head, map(describe, MAIN))]
    families: dict[str, list[type[Algorithm]]] = {}
    for cls in sorted(set(ALGORITHMS) - set(MAIN), key=lambda cls: words_of(cls)[0].lower()):
        families.setdefault(cls.__module__.rpartition(".")[0], []).append(cls)
    for package, members in sorted(families.items()):
        title = package.rpartition(".")[2].replace("_", " ").capitalize()
        parts += [f"### {title}", inspect.getdoc(sys.modules[package]), table(head, map(describe, members))]
    return "\n\n".join(parts)


def features() -> str:
    """The algorithms that have each feature, with their default options."""
    changing, directed = graphs.matchings(graphs.complete(N)), graphs.push(graphs.star(N))
    tests = {
        "is exact on heterogeneous data": lambda a: a.exact,
        "takes a compressor": compresses,
        "averages over all workers, without a graph": lambda a: a.averages_all,
        "uses a server, without a graph": has_server,
        "accepts time-varying graphs": lambda a: uses_graph(a) and accepts(a, changing),
        "accepts column stochastic weights": lambda a: uses_graph(a) and accepts(a, directed),
        "supports [overlap](#overlap)": lambda a: a.overlaps,
        "runs under the [asynchronous clock](../how-to/asynchronous.md)": asynchronous,
        "runs under the live clock": live,
        "does not allow several local steps": lambda a: not a.steps_locally,
        "cannot continue after a [failure](../how-to/faults.md)": lambda a: not a.restarts,
    }
    instances = [made(cls) for cls in ALGORITHMS]
    rows = []
    for what, has in tests.items():
        candidates = [gossip.ADPSGD(), *instances] if has in (asynchronous, live) else instances
        names = sorted((type(a).__name__ for a in candidates if has(a)), key=str.lower)
        rows.append((what, ", ".join(f"`{name}`" for name in names)))
    return table("the algorithm | classes", rows)


TABLES = {"algorithms": algorithms, "algorithm_features": features}
