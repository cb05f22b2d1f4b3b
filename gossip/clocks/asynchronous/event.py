"""One event of an asynchronous run: who mixes, who applies a gradient, who begins the next."""

from typing import NamedTuple


class Event(NamedTuple):
    """At `time`, `rows` mix by the link's W, `steps` apply their gradients, and `begins` start their next.

    A gradient is taken where its worker's model was at `begins`; it is applied before the mixing if `first`, else after.
    `link` names the W, and the memory of what passed along it: ("pair", i, j), ("push", i, j), ("group", number),
    ("all", round) or ("server", i). `updates` counts the gradients that all workers have applied before this event.
    """

    number: int
    time: float
    rows: tuple[int, ...] = ()
    link: tuple | None = None
    steps: tuple[int, ...] = ()
    begins: tuple[int, ...] = ()
    first: bool = False
    updates: int = 0
