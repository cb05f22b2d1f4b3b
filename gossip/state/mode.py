"""Switches a user's module between training and evaluation."""

from torch import nn

from graphs.signatures import read_signature


def set_mode(module: nn.Module, training: bool) -> None:
    """Call the module's `train`, which may require the mode, or take none."""
    if read_signature(module.train).parameters:
        module.train(training)
    elif training:
        module.train()
    else:
        module.eval()
