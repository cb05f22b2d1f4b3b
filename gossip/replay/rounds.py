"""Advances a synchronous run by compiled rounds, and chooses those that are checked."""

import logging
import math

from gossip.replay.checks import Checks, NotRepeatable, explain
from gossip.replay.limits import Declined, is_tabulated, warn_not_compiled
from gossip.replay.loop import Progress
from gossip.replay.stand_ins import skip_steps
from gossip.replay.trial import Trials
from gossip.run.lockstep import LockstepRun
from gossip.step_size import lag

log = logging.getLogger("gossip")
MAX_ORDINARY = 3  # the number of rounds that no path can run, such as the one that creates a momentum buffer
MIN_CHECK_GAP = 100  # the rounds from a check to one after a stop; more checks would cost what compiling saves


class Replay(Checks[LockstepRun, Trials]):
    """Advances a run of `rounds` rounds.

    It checks the first round on each path, the rounds 1, 2, 4, 8, … and the last, and with a user's gradient also rounds
    after stops. Recordings and checks are undone, so the results do not depend on where the run stops or resumes.
    """

    def __init__(self, run: LockstepRun, rounds: int) -> None:
        super().__init__(run, rounds)
        self._ordinary_rounds = 0
        self._stop = 0
        self._last_checked = 0

    def advance(self, stop: int) -> None:
        """Run at least one round, and at most up to `stop`. If the rounds are declined, leave the run to ordinary ones."""
        run = self._run
        progress = None
        reason = None
        try:
            progress = self._replay(stop)
        except NotRepeatable:
            raise
        except Exception as error:  # whatever fails in a recording, the ordinary round decides whether the run fails
            log.debug("A trial round has failed.", exc_info=error)
            reason = explain(error)
        if progress is not None:
            self._account_for(progress)
            return
        self._loop.forget_tables()
        run.run_round()
        if reason is not None:
            warn_not_compiled(reason)
            run._use_driver(None)

    def _replay(self, stop: int) -> Progress | None:
        """Run compiled rounds, or return None if the next round must be an ordinary one."""
        run = self._run
        self.follow_layout(run.engine.state, Trials)
        if any(optimizer.scheduler is not None for optimizer in self._trials.optimizers.values()):
            self._loop.horizon = stop  # there, the script may change the rate
        round = run.round
        if round == self._stop:
            self.follow_script()
        next_check = self._find_next_check(stop)
        if round < next_check and (progress := self._loop.run(round, min(stop, next_check, self._find_next_look()))):
            return progress
        self._last_checked = round
        if self.check(is_last=round == self._rounds - 1):
            return self._loop.run(round, round + 1)
        self._ordinary_rounds += 1
        if self._ordinary_rounds > MAX_ORDINARY:
            raise Declined("rounds keep adding, reshaping or sharing tensors of the state, or use negative indices")
        return None

    # -- what ordinary rounds do besides changing the state's tensors --------------------------------------------------

    def _account_for(self, progress: Progress) -> None:
        run = self._run
        optimizers = self._trials.optimizers
        steps = len(progress.order) * run.local_steps
        paths = [each.outcome.effects for each in self.recordings]
        run._book_rounds(progress.order, paths, self.read_losses(progress.last))
        for optimizer in optimizers.values():
            skip_steps(optimizer, steps)
        self._inform_lag_watch(progress)

    def _get_lag_watch(self) -> lag.LagWatch | None:
        watch = self._run.algorithm._get_lag_watch()
        return watch if watch and not watch.done else None

    def _find_next_look(self) -> int:
        """Return the first round after which the algorithm's `lag_watch` may read the state."""
        per_round = max((len(each.outcome.effects.observations) for each in self.recordings), default=0)
        watch = self._get_lag_watch()
        if watch is None or not per_round:
            return self._rounds
        return self._run.round + math.ceil((lag.EVERY - watch.exchanges % lag.EVERY) / per_round)

    def _inform_lag_watch(self, progress: Progress) -> None:
        """Count the exchanges before the last round, and repeat the calls of that round."""
        run = self._run
        watch = self._get_lag_watch()
        if watch is None or run.net.n == 1:
            return
        calls = [recording.outcome.effects.observations for recording in self.recordings]
        watch.exchanges += sum(count * len(each) for count, each in zip(progress.uses, calls)) - len(
            calls[progress.last]
        )
        for arguments in calls[progress.last]:
            watch.observe(run.algorithm, run.engine.state, run.net, *arguments)

    # -- checks --------------------------------------------------------------------------------------------------------

    def _find_next_check(self, stop: int) -> int:
        """Return the next round that must be compared with an ordinary one."""
        round = self._run.round
        has_stopped = round == self._stop
        self._stop = stop
        # At a stop, the script may have changed what its gradient function reads.
        is_due = has_stopped and round >= self._last_checked + MIN_CHECK_GAP and not is_tabulated(self._run.task)
        return round if is_due or self.misses else min(1 << (round - 1).bit_length(), self._rounds - 1)
