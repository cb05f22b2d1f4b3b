"""The former path of `gossip.average_`."""

from typing import Any

from gossip.wrapping.base import WrappedOptimizer as Resumable  # noqa: F401


def __getattr__(name: str) -> Any:
    if name != "average_":
        raise AttributeError(name)
    from gossip.wrapping.rounds import average_

    return average_
