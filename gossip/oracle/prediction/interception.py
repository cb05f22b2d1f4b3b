"""Tells whether code that changes or follows torch's operators is active. It would miss a substitute for an operator."""

import torch

from gossip.oracle.criteria import Observer


def is_intercepted() -> bool:
    """Return whether this thread is under a mode, a tracer, a transform such as `vmap`, or forward differentiation.

    Function modes do not count if they look only at losses, or set the default device.

    >>> with torch.device("cpu"):
    ...     is_intercepted()
    False
    """
    if torch.compiler.is_compiling() or torch.jit.is_tracing():
        return True
    try:
        modes = torch.overrides._get_current_function_mode_stack()
        is_transformed = torch._C._are_functorch_transforms_active() or torch.autograd.forward_ad._current_level >= 0
        is_dispatched = torch._C._len_torch_dispatch_stack() > 0
    except AttributeError:  # these are private, so a later torch may lack them
        return True
    others = {type(mode) for mode in modes} - {Observer}
    return is_transformed or is_dispatched or any(kind.__module__ != "torch.utils._device" for kind in others)
