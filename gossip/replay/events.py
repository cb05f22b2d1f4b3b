"""Advances an asynchronous run by compiled events, and chooses those that are checked."""

import logging

import numpy as np
import torch

from gossip.clocks.asynchronous.run import AsynchronousRun
from gossip.clocks.asynchronous.table import KIND, MIXES, PEER, WORKER, list_events, tabulate
from gossip.clocks.gradient_watch import ROW_RULE
from gossip.replay.checks import TOLERANCES, Checks, NotRepeatable, _find_largest, _is_close, explain
from gossip.replay.event_trial import EventTrials
from gossip.replay.limits import Declined, is_tabulated, warn_not_compiled
from gossip.state import tree
from gossip.step_size import lag
from gossip.utils.once import warn_once

log = logging.getLogger("gossip")
UPDATES_AT_ONCE = 4096
IN_FLIGHT = (
    "Between two records, the script has changed {}. If the gradients read it, those that had started keep its former "
    "value. Without compile=true, some of them are computed later, and would see the new one."
)


class EventReplay(Checks[AsynchronousRun, EventTrials]):
    """Advances a run of `rounds` rounds. The queue fills a table, whose events run all or not at all.

    It checks the first event on each path, and an event of each kind after the rounds 2, 4, 8, … and at the end.
    """

    def __init__(self, run: AsynchronousRun, rounds: int) -> None:
        super().__init__(run, rounds)
        self._last_update = rounds * run.queue._updates_per_round
        self._next_check = 0  # in updates

    def advance(self, updates: float, seconds: float) -> None:
        """Run up to `updates` gradients or `seconds`. If the events are declined, leave the run to ordinary ones."""
        run, queue = self._run, self._run.queue
        has_stopped = True
        while queue.updates < updates and queue.next_time <= seconds:
            run.evaluate_begun()
            if is_due := queue.updates >= self._next_check:
                # The first table so starts a gradient. If that is declined, the run has the bits of an ordinary one.
                self._next_check = 2 * max(queue.updates, queue._updates_per_round)
            table = tabulate(queue, min(updates, self._next_check, queue.updates + UPDATES_AT_ONCE), seconds)
            try:
                self._prepare(table, has_stopped)
                order = self._replay_or_restore(is_due)
            except NotRepeatable:
                raise
            except Exception as error:  # the ordinary events decide whether the run fails
                log.debug("A trial event has failed.", exc_info=error)
                run._use_driver(None)
                run._run_ordinary(updates, seconds, list_events(table))
                warn_not_compiled(explain(error))
                return
            run._book_events(table, order, [each.outcome.effects.messages for each in self.recordings])
            has_stopped = False

    def _prepare(self, rows: np.ndarray, has_stopped: bool) -> None:
        """Give the trials and the loop a new table."""
        self.follow_layout(self._run.progress, EventTrials)
        if has_stopped and (name := self.follow_script()):
            warn_once(log, IN_FLIGHT.format(name), about=self)
        self._trials.rows = rows
        self._trials.first = self._trials.position
        self._loop.horizon = self._trials.first + len(rows)

    def _replay_or_restore(self, is_due: bool) -> np.ndarray:
        leaves = list(tree.leaves(self._run.progress).values())
        copies = [leaf.clone() for leaf in leaves]
        try:
            return self._replay(is_due)
        except Exception:
            for leaf, copy in zip(leaves, copies):
                leaf.copy_(copy)
            raise

    def _replay(self, is_due: bool) -> np.ndarray:
        """Run the events of the table, and return the path of each."""
        trials, loop = self._trials, self._loop
        kinds = trials.rows[:, KIND]
        is_last = self._run.queue.updates >= self._last_update
        last = set((len(kinds) - 1 - np.unique(kinds[::-1], return_index=True)[1]).tolist() if is_last else ())
        watch = self._run.algorithm._get_lag_watch()
        looks, exchanges = self._find_looks(watch)
        checked = {*looks, *last, *(np.unique(kinds, return_index=True)[1].tolist() if is_due else ())}
        order = np.empty(len(kinds), np.int64)
        for stop in sorted({*checked, len(kinds)}):
            while (place := trials.position - trials.first) < stop:
                progress = None
                if not (place in checked or self.misses):
                    progress = loop.run(trials.position, trials.first + stop)
                if progress is None and self.check(is_last=place in last):
                    if watch is not None and place in looks:
                        watch.exchanges = looks[place]
                        trials.run_ordinary(self._run.algorithm)
                    progress = loop.run(trials.position, trials.position + 1)
                if progress is None:
                    raise Declined("an event uses negative indices, or rounding decides one of its branches")
                order[place : place + len(progress.order)] = progress.order
                trials.position += len(progress.order)
        if is_due and not is_tabulated(trials.task):
            self._decline_coupled_rows()
        if watch is not None:
            watch.exchanges = exchanges
        return order

    def _decline_coupled_rows(self) -> None:
        """Decline if a worker's gradient depends on the other rows of its call. Ordinary events evaluate many rows at once."""
        variables = self._save_variables(is_quick=self._trials.first > 0)
        try:
            alone, together = self._trials.evaluate_rows()
            if variables.find_change():  # the calls have not seen the same values
                return
        finally:
            self._restore(variables)
        has_float32 = any(each.program.has_float32 for each in self.recordings)
        tolerance = TOLERANCES[torch.float32 if has_float32 else together.dtype]
        if not _is_close(alone, together, tolerance * _find_largest(together)):
            reason = (
                "the gradient of one row differs from that row of a batch, which can make ordinary events wrong too"
            )
            raise Declined(f"{reason}. {ROW_RULE}")

    def _find_looks(self, watch: lag.LagWatch | None) -> tuple[dict[int, int], int]:
        """Return a `lag_watch`'s count before each event in which it reads the state, by place, and its count at the end."""
        if watch is None or watch.done:
            return {}, 0
        rows = self._trials.rows
        places = np.flatnonzero(rows[:, KIND] & MIXES & (rows[:, WORKER : PEER + 1] == 0).any(1)).tolist()
        counted = enumerate(places, watch.exchanges)  # the exchanges of worker 0
        return {place: count for count, place in counted if (count + 1) % lag.EVERY == 0}, watch.exchanges + len(places)
