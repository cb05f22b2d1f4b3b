"""Cycle times of graphs designed for five networks, against those of Marfoq et al. 2020 and Do et al. 2023."""

from functools import partial
from typing import Any

import numpy as np

import graphs
from experiments.studies.published.claim import CODE, PAPER, Claim
from graphs.analysis.max_plus import Delays
from graphs.properties import entries

NETWORKS = {
    "Gaia": graphs.gaia,
    "AWS": graphs.aws_na,
    "Géant": graphs.geant40,
    "Exodus": graphs.exodus,
    "Ebone": graphs.ebone,
}
# bytes of a model and seconds of a local step
TASKS = {
    "iNaturalist": (44_961_717 / 8, 0.0254),
    "FEMNIST": (4_843_243 / 8, 0.0046),
    "Sent140": (19_269_416 / 8, 0.0098),
}
METHODS = ("star", "spanning tree", "bottleneck tree", "ring", "MATCHA, lines", "MATCHA, pairs")
ROUNDS = 200  # the number of rounds over which MATCHA's time is averaged

FAST: dict[str, tuple[float, ...]] = {  # milliseconds at 10 Gbit/s per host
    "iNaturalist, Gaia": (390.9, 138.1, 138.1, 118.1, 227.4, 227.4),
    "iNaturalist, AWS": (288.1, 89.7, 89.7, 81.3, 123.9, 123.9),
    "iNaturalist, Géant": (622.3, 101.0, 101.0, 109.0, 107.9, 452.5),
    "iNaturalist, Ebone": (901.7, 121.8, 121.8, 95.3, 122.5, 579.9),
    "FEMNIST, Gaia": (289.8, 77.2, 77.2, 57.2, 166.4, 166.4),
    "FEMNIST, AWS": (98.8, 28.7, 28.7, 20.3, 57.7, 57.7),
    "FEMNIST, Exodus": (265.2, 84.4, 84.4, 24.7, 84.7, 211.5),
    "Sent140, Gaia": (323.8, 96.8, 96.8, 76.8, 186.0, 186.0),
    "Sent140, Géant": (310.5, 59.7, 59.7, 54.9, 66.6, 222.6),
    "Sent140, Ebone": (444.2, 80.5, 80.5, 43.9, 81.1, 262.2),
}
SLOW: dict[str, tuple[float, ...]] = {  # at 100 Mbit/s per host
    "iNaturalist, AWS": (18983.2, 1385.7, 952.8, 485.9),
    "iNaturalist, Géant": (35188.4, 2753.8, 984.7, 491.1),
    "iNaturalist, Exodus": (70350.7, 3176.9, 1023.5, 488.1),
}
REMARKS = {
    ("iNaturalist, Géant", "star"): "their way to one host is by a third, with the bandwidth of its last line only",
    ("iNaturalist, Exodus", "spanning tree"): "many trees are equally short, and differ in degree",
    ("iNaturalist, Exodus", "bottleneck tree"): "their path depends on the order of the hosts",
}


def links(network: str, nic: float = 1.25e9) -> graphs.Links:
    """Build the papers' model of the latencies and bandwidths in a network.

    The latency is 4 ms plus 0.0085 ms per km. A physical link has 1 Gbit/s, and a path over h links gets 1/h of that.
    """
    return graphs.fibre(NETWORKS[network](), 125e6, nic=nic, speed=1e3 / 0.0085, start=4e-3, shared=True)


def matcha(base: graphs.Topology, on: graphs.Links, bytes: float, compute: float) -> float:
    """Return the mean seconds of MATCHA's rounds that send any message, if all workers wait for the slowest exchange."""
    schedule = graphs.matcha(base, 0.5)
    delays = Delays(on, base.n, bytes, compute, pipelined=True)
    seconds = []
    for k in range(ROUNDS):
        i, j, _ = entries(schedule(k))
        sent = i != j
        if bool(sent.any()):
            _, _, arc_seconds = delays(j[sent].numpy(), i[sent].numpy())
            seconds.append(arc_seconds.max())
    return float(np.mean(seconds))


def milliseconds(method: str, setting: str, nic: float) -> float:
    """Return a method's milliseconds per round in `setting`, a "task, network" row of the papers' tables."""
    task, network = setting.split(", ")
    bytes, compute = TASKS[task]
    network_links = links(network, nic)
    if method == "star":
        return 1e3 * graphs.server_time(network_links, bytes, compute)
    if method.startswith("MATCHA"):
        base = NETWORKS[network]() if method.endswith("lines") else graphs.complete(network_links.n or 0)
        return 1e3 * matcha(base, network_links, bytes, compute)
    options: dict[str, Any] = {} if method == "spanning tree" else {"pipelined": True}
    graph = getattr(graphs.design, method.replace(" ", "_"))(network_links, bytes, compute, **options)
    return 1e3 * graphs.cycle_time(graph, network_links, bytes, compute, pipelined=True)


def rows(table: dict[str, tuple[float, ...]], nic: float, source: str, origin: str) -> list[Claim]:
    """Build a claim for each cell of a table of published cycle times."""
    claims = []
    for setting, numbers in table.items():
        for method, published in zip(METHODS, numbers):
            remark = REMARKS.get((setting, method), "")
            if method.startswith("MATCHA"):
                within = 0.04
            elif remark:
                within = 0.02
            else:
                within = 0.1 / published  # the tables have one decimal
            smaller_agrees = method in ("bottleneck tree", "ring")
            label = f"{setting}, {8 * nic / 1e9:g} Gbit/s"
            ours = partial(milliseconds, method, setting, nic)
            claims.append(
                Claim(
                    source,
                    label,
                    f"ms a round, {method}",
                    published,
                    ours,
                    within,
                    remark=remark,
                    at_most=smaller_agrees,
                    origin=origin,
                )
            )
    return claims


CLAIMS = rows(FAST, 1.25e9, "Do et al. 2023, arXiv 2207.09657, table 3", PAPER) + rows(
    SLOW, 12.5e6, "Marfoq et al. 2020, arXiv 2010.12229", CODE
)
