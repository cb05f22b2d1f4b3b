"""The options of an `Oracle`."""

from dataclasses import dataclass

import torch

from gossip.oracle.calls import Loss
from gossip.oracle.objective import Objective, checked_smoothing
from gossip.oracle.paths.compiled import Compile
from gossip.privacy import refuse_noise
from graphs.numbers import whole

PRECISIONS = {"full": None, "bf16": torch.bfloat16}


@dataclass(frozen=True)
class Settings:
    """The arguments of `Oracle`, which explains them."""

    loss: Loss
    clip: float | None = None
    compile: Compile = False
    steps: int | None = None
    precision: str = "full"
    accumulate: int = 1
    label_smoothing: float = 0.0

    def __post_init__(self) -> None:
        if self.clip is not None:
            refuse_noise(self.clip, 0.0)
        if self.compile not in (True, False, "auto"):
            raise ValueError(f"compile must be True, False or 'auto', got {self.compile!r}")
        if self.compile == "auto" and self.steps is None:
            raise ValueError(
                "compile='auto' requires steps, the expected number of calls, to decide whether compiling saves time. Pass "
                "steps, or use compile=True."
            )
        if self.precision not in PRECISIONS:
            raise ValueError(f"precision must be one of {', '.join(PRECISIONS)}, got {self.precision!r}")
        object.__setattr__(self, "accumulate", whole("accumulate", self.accumulate, 1))
        checked_smoothing(self.label_smoothing)

    @property
    def autocast(self) -> torch.dtype | None:
        """The dtype of mixed precision, or None."""
        return PRECISIONS[self.precision]

    @property
    def objective(self) -> Objective:
        """The loss of one batch, or with `accumulate` of one micro-batch together with its denominator."""
        return Objective(self.loss, self.label_smoothing, weighed=self.accumulate > 1)
