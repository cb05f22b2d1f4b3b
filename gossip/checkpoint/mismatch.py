"""The error for a checkpoint that would load if the run had other options."""

from gossip.checkpoint.schema import CheckpointError


class OptionMismatch(CheckpointError):
    """A run's options differ from those of its checkpoint. The command replaces the remedy with the overrides to pass.

    Args:
        problem: what differs.
        remedy: what the user can do about it.
        key: the config key that differs, if it is known.
        can_average: whether the run could start from the checkpoint's averaged model instead.
    """

    def __init__(self, problem: str, remedy: str = "", *, key: str = "", can_average: bool = False) -> None:
        super().__init__(f"{problem} {remedy}".rstrip())
        self.problem = problem
        self.key = key
        self.can_average = can_average
