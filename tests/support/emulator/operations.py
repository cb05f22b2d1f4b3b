"""What torch expects of an accelerator beyond the CPU's kernels: autocast, the fused cell of an LSTM, and moved parameters."""

from functools import partial

import torch

LIBRARIES = []  # registrations last as long as these


def autocast(operation, dtype, *args, **kwargs):
    dtype = dtype or torch.get_autocast_dtype("gpu")
    with torch.autocast("gpu", enabled=False):
        return operation(*(a.to(dtype) if torch.is_tensor(a) and a.is_floating_point() else a for a in args), **kwargs)


def lstm_cell(input_gates, hidden_gates, cell, input_bias=None, hidden_bias=None):
    gates = input_gates + hidden_gates + (0 if input_bias is None else input_bias + hidden_bias)
    admit, forget, candidate, output = gates.chunk(4, 1)
    cell = forget.sigmoid() * cell + admit.sigmoid() * candidate.tanh()
    return output.sigmoid() * cell.tanh(), cell, gates


def register() -> None:
    others, aten = LIBRARIES[:] = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
    others.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    low = dict.fromkeys(("linear", "conv2d", "matmul", "addmm", "bmm", "baddbmm", "scaled_dot_product_attention"))
    high = dict.fromkeys(("layer_norm", "group_norm", "exp"), torch.float32)
    for name, dtype in (low | high).items():  # a part of CUDA's two lists
        aten.impl(name, partial(autocast, getattr(torch.ops.aten, name).default, dtype), "AutocastPrivateUse1")
    for key in (
        "PrivateUse1",
        "AutogradPrivateUse1",
    ):  # as with CUDA, `module.to` keeps the parameters, and so their ties
        aten.impl(
            "_has_compatible_shallow_copy_type", lambda a, b: a.layout == b.layout and a.is_meta == b.is_meta, key
        )
    aten.impl("_thnn_fused_lstm_cell", lstm_cell, "AutogradPrivateUse1")
