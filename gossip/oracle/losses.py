"""The losses that the toolkit recognises: the cross-entropy and the squared error."""

from collections.abc import Callable

from torch import Tensor, nn
from torch.nn import functional

BLANK = -100  # cross-entropy's default ignore_index


def squared_error(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean of (output − target)². Outputs may be (b, 1) for targets (b,), which `mse_loss` would broadcast.

    >>> import torch
    >>> squared_error(torch.tensor([[1.0], [3.0]]), torch.tensor([1.0, 1.0]))
    tensor(2.)
    """
    return (outputs.reshape(targets.shape) - targets).square().mean()


SQUARED = functional.mse_loss, squared_error


def function_of(loss: Callable) -> Callable:
    """Return the functional form of a default `nn.CrossEntropyLoss()` or `nn.MSELoss()`, and any other loss unchanged.

    >>> function_of(nn.MSELoss()) is functional.mse_loss
    True
    """
    if type(loss) is nn.MSELoss and loss.reduction == "mean":
        return functional.mse_loss
    if type(loss) is not nn.CrossEntropyLoss or loss.weight is not None:
        return loss
    has_defaults = (loss.ignore_index, loss.label_smoothing, loss.reduction) == (BLANK, 0, "mean")
    return functional.cross_entropy if has_defaults else loss
