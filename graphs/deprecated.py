"""The former modules and names of `graphs`. They keep working, with a DeprecationWarning that names the replacement."""

from graphs.aliases import Aliases

# A module that was moved, merged or split: the modules that now define its names.
MOVED: dict[str, list[str]] = {
    "graphs.advise": ["graphs.advice"],
    "graphs.ceca": ["graphs.two_state_averaging"],
    "graphs.chance": ["graphs.random_schedules", "graphs.link_budget"],
    "graphs.draw": ["graphs.pictures"],
    "graphs.fdla": ["graphs.fastest_weights"],
    "graphs.laplacian": ["graphs.connectivity"],
    "graphs.real": ["graphs.real_networks"],
    "graphs.seeded": ["graphs.random_graphs", "graphs.equitopo", "graphs.streams"],
}
# A function, class or constant: its present name.
RENAMED: dict[str, str] = {
    "graphs.delimited.sheet.read": "graphs.delimited.reading.read",
    "graphs.schedules.one_peer_exponential": "graphs.finite.one_peer_exponential",
    "graphs.topology.join": "graphs.convert.join",
}


def install() -> None:
    """Serve the former names."""
    Aliases(MOVED, RENAMED).install()
