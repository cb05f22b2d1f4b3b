"""The backends of `scaled_dot_product_attention` that work under `torch.func.vmap`."""

import contextlib
from typing import Any

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel


def restrict_attention(device: torch.device) -> contextlib.AbstractContextManager[Any]:
    """Return a context that limits attention to the backends that work under vmap, and restores torch's settings on exit.

    The CPU's fused attention has no batching rule. Under vmap, CUDA's memory-efficient and cuDNN kernels are not asked for the
    log-sum-exp that their backward pass needs, and a mask that the workers share is not expanded for them.
    """
    backends = [SDPBackend.MATH]
    if device.type != "cpu" and torch.backends.cuda.flash_sdp_enabled():
        backends.append(SDPBackend.FLASH_ATTENTION)
    return sdpa_kernel(backends)
