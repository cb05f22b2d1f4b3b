"""Tells the baseline without communication from a graph that lacks its edges by mistake."""

from graphs.topology import Topology


class Solo(Topology):
    """A topology that has no edges by design."""
