"""A context for the passes that examine a model instead of training it."""

import contextlib
import sys
from typing import Any

import torch


def uncompiled() -> contextlib.AbstractContextManager[Any]:
    """Return a context in which code that went through `torch.compile` runs eagerly."""
    has_compiler = "torch._dynamo" in sys.modules  # importing it takes seconds
    return torch.compiler.set_stance("force_eager") if has_compiler else contextlib.nullcontext()
