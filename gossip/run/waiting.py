"""A note for asynchronous simulations whose workers wait for replies, which real workers do not."""

import logging

from gossip.clocks.asynchronous.run import AsynchronousRun
from gossip.clocks.live.pair import refuse_unless_pairwise
from graphs import Incompatible

log = logging.getLogger("gossip")
MUCH_WAITING = 0.2  # as a share of the workers' time


def note_waiting(run: AsynchronousRun, setting: str) -> None:
    """Log a note if the workers have waited much for replies, and the live clock, chosen by `setting`, runs the algorithm."""
    share = run.queue._share_of_replies
    if share < MUCH_WAITING:
        return
    try:
        refuse_unless_pairwise(run.algorithm)
    except Incompatible:
        return
    advice = f"Real workers do not wait, and skip exchanges instead. {setting} simulates them"
    summary = f"the simulated workers spent much of their time waiting for replies. {advice}"
    caveat = f"the simulated workers waited for replies, which real ones do not ({setting} simulates those)"
    log.warning(
        "The simulated workers spent %.0f %% of their time waiting for replies. %s.",
        100 * share,
        advice,
        extra={"summary": summary, "caveat": caveat},
    )
