"""Decorators that let `Live` accept the arguments of earlier releases, with a DeprecationWarning."""

from functools import wraps
from typing import Any

from torch import Tensor

from gossip._compat.former_signatures import F, declare
from gossip.algorithms import DPSGD, Choco
from gossip.compress import Identity
from graphs._compat.aliases import warn


def algorithm_optional(init: F) -> F:
    """Decorate `Live.__init__` to accept the deprecated form `Live(x, topology, rank, store, compressor=…, gamma=…, life=…)`."""

    @wraps(init)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> None:
        if "life" in kwargs:
            warn("Live(life=…)", "Live(restarts=…)")
            kwargs["restarts"] = kwargs.pop("life")
        if "algorithm" not in kwargs and (not args or isinstance(args[0], Tensor)):
            warn("Live(x, …)", "Live(gossip.DPSGD(), x, …) or Live(gossip.Choco(compressor=…, gamma=…), x, …)")
            compressor = kwargs.pop("compressor", None) or Identity()
            gamma = kwargs.pop("gamma", None)
            if isinstance(compressor, Identity) and gamma in (None, 1):
                args = (DPSGD(), *args)
            else:
                args = (Choco(compressor=compressor, gamma=gamma), *args)
        init(self, *args, **kwargs)

    return declare(wrapper, ("algorithm", "x", "topology", "rank", "store"), ("compressor", "gamma", "life"))


def accepts_most(scale: F) -> F:
    """Decorate `Live.scale` to accept `most`, the deprecated name of `limit`."""

    @wraps(scale)
    def wrapper(self: Any, *args: float, **kwargs: float) -> float:
        if "most" in kwargs:
            warn("Live.scale(most=…)", "Live.scale(limit=…)")
            kwargs["limit"] = kwargs.pop("most")
        return scale(self, *args, **kwargs)

    return declare(wrapper, keywords=("most",))
