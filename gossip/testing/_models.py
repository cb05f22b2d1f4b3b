"""The audit that a run makes of a user's model, as a function."""

from typing import Any

from torch import nn

from gossip.oracle.audit.comparison import Comparison
from gossip.oracle.audit.verdict import judge
from gossip.oracle.calls import Loss, default_loss
from gossip.state.layout import Layout
from gossip.testing.laws import LawViolation, Report


def check_model(model: nn.Module, inputs: Any, targets: Any = None, *, loss: Loss | None = None) -> Report:
    """Check that simulated workers train and test a model as a plain loop does, whatever its size.

    Two workers take two steps and a test on the CPU, beside plain copies of the model. Gradients, weights and test outputs must
    agree to a relative 1e-5. The weights move at random, so that a layer that starts at zero hides nothing. Each step takes two
    to four of the samples, or all if the batch cannot be cut, or if your own code gets its labels.

    Only copies run, which have their own closures and hooks. Random generators are restored, and so are the numbers, lists and
    dicts in the layers' classes and in the global variables that their methods name. Other side effects remain, such as a hook
    that prints. A sound model makes 16 forward passes.

    A run's audit is the same check. It cannot see:

    - state that acts only after more than two steps, on rare samples or in large batches;
    - faults that occur only under `vmap`, `compile`, mixed precision, accumulation or clipping, or on a GPU;
    - the averaged model's buffers, and state that a resume or your own `__deepcopy__` loses.

    A run skips it with a warning if the model cannot run on a CPU, does not repeat with equal seeds, or has hooks that cannot be
    copied.

    Args:
        inputs: one batch (b, …), or a tuple of positional arguments, or a dict of keyword arguments.
        targets: (b, …), or None for a model that returns its loss.
        loss: as for `gossip.Oracle`.

    Raises:
        LawViolation: the two differ. The message names the layer and a remedy.
        ValueError: the plain loop fails on this batch, or does not repeat.

    >>> import torch
    >>> check_model(torch.nn.Linear(3, 2), torch.randn(8, 3), torch.arange(8) % 2)
    Linear obeys: plain_loop
    """
    if not isinstance(model, nn.Module):
        raise TypeError(f"model must be an instance of torch.nn.Module, got {model!r}")
    dtype = Layout.of(model).dtype
    verdict = judge(lambda: Comparison(model, loss or default_loss, (inputs, targets), dtype), is_forced=True)
    if verdict.status == "failed":
        raise LawViolation(verdict.reason, "plain_loop", violations=[LawViolation(verdict.reason, "plain_loop")])
    if verdict.status == "skipped":
        raise ValueError(f"{type(model).__name__} was not checked: {verdict.reason}")
    return Report(type(model).__name__, {"plain_loop": 1})
