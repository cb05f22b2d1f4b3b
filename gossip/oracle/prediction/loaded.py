"""Runs one model on many blocks of samples, with its parameters and buffers loaded only once."""

import contextlib
from collections.abc import Callable, Generator
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from gossip.devices import copy_all
from gossip.oracle.calls import cloned
from gossip.oracle.prediction.pooling import FastPooling, max_pool
from gossip.oracle.replica import Buffers, Replica
from gossip.oracle.runner import Runner


class Loader:
    """Tests models in a working copy that stays loaded between passes."""

    def __init__(self, runner: Runner) -> None:
        self.runner = runner
        modules = list(runner.model.modules())
        convolves = any(isinstance(module, nn.Conv2d) for module in modules)
        attends = any(isinstance(module, nn.MultiheadAttention) for module in modules)
        # Like any function mode, `FastPooling` would switch off the fused path of attention.
        self._catches_pooling = runner.layout.device.type == "cpu" and convolves and not attends

    @contextlib.contextmanager
    def load(self, x: Tensor, buffers: Buffers) -> Generator[Callable[[Any], Any]]:
        """Yield a function from inputs to the outputs of the model x (d,). It is loaded again if a pass has written to it."""
        loading = contextlib.ExitStack()
        loaded_state = None
        custom: list[Tensor] = []
        saved: list[Tensor] = []

        def forward(inputs: Any) -> Any:
            nonlocal loaded_state, custom, saved
            replica = self.runner.replica("loaded", training=False)
            if loaded_state != replica._stamp_state():
                loading.close()
                for module in replica.module.modules():
                    if x.is_cpu and type(module) is nn.MaxPool2d:
                        vars(module).setdefault("forward", partial(max_pool, module))
                loading.enter_context(replica.holding(buffers))
                loading.enter_context(self.runner.at_copy(replica, x))
                loaded_state = replica._stamp_state()
                custom = replica._get_custom_buffers()
                saved = [buffer.clone() for buffer in custom]
            else:
                copy_all(custom, saved)
            return self._test(replica, cloned(inputs))

        with torch.no_grad(), loading:
            yield lambda inputs: self.runner.with_format_fallback(partial(forward, inputs))

    def _test(self, replica: Replica, inputs: Any) -> Any:
        """Run a forward pass under `FastPooling`, until a pass has no use for it. It changes no value, but slows every call."""
        if not self._catches_pooling:
            return self.runner.forward(replica, inputs)
        with FastPooling() as pooling:
            outputs = self.runner.forward(replica, inputs)
        self._catches_pooling = pooling.is_useful
        return outputs
