"""Loads the loss of `task.loss`, and fits it to the shapes of the built-in regression tasks."""

import copy
import inspect
import logging
import math
from typing import Any

import torch
from torch import Tensor, nn

from experiments.data.models import seeded
from experiments.data.models.factories import attribute, source
from experiments.data.supervised.losses import Loss
from experiments.data.supervised.probing import check_no_broadcasting, probe
from gossip.oracle.criteria import DISTANCES
from gossip.oracle.losses import squared_error
from gossip.utils.caveat import Caveat

log = logging.getLogger(__name__)
LossChoice = Loss | str | None


def load_loss(choice: LossChoice) -> Loss | None:
    """Return the loss for a function, a module, a class, or FILE.py:NAME of one. None stands for the task's default."""
    loss: Any = choice
    if isinstance(choice, str):
        path, _, name = choice.rpartition(":")
        if not path.endswith(".py"):
            raise ValueError(
                f"task.loss must have the form FILE.py:NAME, got {choice!r}. In Python, pass an object such as nn.MSELoss()."
            )
        loss = attribute(source(path), name, path)
    if inspect.isclass(loss):
        try:
            loss = seeded(0, loss)
        except TypeError as error:
            raise ValueError(f"The loss {choice} cannot be built ({error}). Give an instance instead.") from error
    if choice is not None and not callable(loss):
        raise ValueError(f"The loss {choice} must be a function of (outputs, targets), got {type(loss).__name__}.")
    if isinstance(loss, nn.Module) and any(parameter.requires_grad for parameter in loss.parameters()):
        log.warning("The parameters of the loss are not trained. To train them, move them into the model.")
    return loss


class _OfFlatOutputs(nn.Module):
    def __init__(self, loss: Loss) -> None:
        super().__init__()
        self.loss = loss

    def forward(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return self.loss(outputs.reshape(targets.shape), targets)


def is_distance(loss: Loss) -> bool:
    """Return whether a loss is one of torch's distances between outputs and targets."""
    loss = loss.loss if isinstance(loss, _OfFlatOutputs) else getattr(loss, "func", loss)
    return loss in (squared_error, *DISTANCES) or type(loss) in (nn.MSELoss, nn.L1Loss, nn.HuberLoss, nn.SmoothL1Loss)


def fit_to_regression(loss: Loss, device: torch.device) -> Loss:
    """Flatten the outputs (b, 1) for a loss that would compare each of them with all targets (b,), as `nn.L1Loss` does.

    Also warn if the loss changes when outputs and targets are shifted alike, because the task has standardized its targets.
    """
    probed = copy.deepcopy(loss).to(device) if isinstance(loss, nn.Module) else loss
    outputs = torch.tensor([-1.0, 0.5, 2.0])
    targets = torch.tensor([-1.5, 0.25, 1.0])

    def ignores_order(outputs: Tensor) -> bool:
        return _are_close(*(probe(probed, outputs, each, device) for each in (targets, targets.flip(0))))

    needs_flat_outputs = False
    if not ignores_order(outputs):  # otherwise the loss itself gives the targets a second axis
        needs_flat_outputs = ignores_order(outputs[:, None])
        if not needs_flat_outputs:
            check_no_broadcasting("task.loss", probed, outputs.dtype, device)
    if not needs_flat_outputs:
        outputs = outputs[:, None]
    centred, positive = (probe(probed, outputs + shift, targets + shift, device) for shift in (0, 4))
    if positive is not None and not _are_close(centred, positive):
        text = (
            "task.loss depends on where the targets' zero is, but it gets standardized targets, some of which are negative. "
            "For the raw targets, use task=python, or pass the data to experiments.run."
        )
        log.warning(Caveat(text, "the custom loss got standardized targets"))
    return _OfFlatOutputs(loss) if needs_flat_outputs else loss


def _are_close(first: float | None, second: float | None) -> bool:
    return first is not None and second is not None and math.isclose(first, second, rel_tol=1e-5)
