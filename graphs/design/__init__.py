"""Topology design for given latencies and bandwidths: trees, rings, clusters, matchings, and a search for fast consensus.

Each function takes `graphs.Links`, the bytes M of a message and the seconds c of a round's local steps. It returns a
`Topology` with the hosts' names, positions and kilometres, or a `Schedule`.

>>> import graphs
>>> links = graphs.fibre(graphs.gaia(), bandwidth=125e6)
>>> ring, star = graphs.design.ring(links, 5e6), graphs.star(11)
>>> round(graphs.cycle_time(ring, links, 5e6), 3), round(graphs.cycle_time(star, links, 5e6), 3)
(0.066, 0.119)
"""

from graphs.design.edge_swaps import consensus_rate, search
from graphs.design.near_and_far import two_level
from graphs.design.paired import matcha, matchings
from graphs.design.tours import ring
from graphs.design.trees import bottleneck_tree, spanning_tree

__all__ = [
    "bottleneck_tree",
    "consensus_rate",
    "matcha",
    "matchings",
    "ring",
    "search",
    "spanning_tree",
    "two_level",
]
