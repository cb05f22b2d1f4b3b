"""Makes stored samples into what a model takes: on its device, in its dtype, under the names of its arguments."""

import copy
import inspect
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence

from experiments.data.supervised import pixels
from experiments.data.supervised.sources import TARGETS, Source, Tensors
from gossip import devices
from gossip.oracle.calls import Batch, mapped, tensors

RESIDENT = 1 << 30  # bytes of samples up to which all are kept on the device


class Feeder:
    """Converts batches for a model.

    A single tensor of inputs gets the model's dtype and the factor `scale`; whole numbers stay whole for a model with an
    `nn.Embedding`. Of several inputs only those of floating point are converted.

    Args:
        example: inputs as they are stored.
    """

    def __init__(self, model: nn.Module, example: Any, scale: float, dtype: torch.dtype, device: torch.device) -> None:
        self.dtype, self.device = dtype, device
        inner: Any = model
        if hasattr(inner, "get_base_model"):  # PEFT passes all arguments on
            inner = inner.get_base_model()
        self._parameters = inspect.signature(inner.forward).parameters if isinstance(example, Mapping) else {}
        example = self._named(example)
        self.raw = example.dtype if isinstance(example, Tensor) else None
        indexes = any(isinstance(m, nn.Embedding | nn.EmbeddingBag) for m in model.modules())
        self.input_dtype = torch.int64 if indexes and self.raw and not self.raw.is_floating_point else dtype
        self.scale = scale if self.input_dtype is dtype else 1.0
        self._buffers: dict[str, Tensor] = {}

    def stored(self, samples: Source) -> Source:
        """Tensors as they are kept during the run: small ones on the device. Other sources stay as they are."""
        if not isinstance(samples, Tensors):
            return samples
        inputs, targets = samples.inputs, mapped(self._target, samples.targets)
        if sum(t.nbytes for t in tensors((inputs, targets))) <= RESIDENT:
            if self.scale == 1 or self.raw == torch.float64:
                inputs = mapped(lambda t: t.to(self.dtype) if t.is_floating_point() else t, inputs)
            inputs, targets = mapped(lambda t: t.to(self.device), (inputs, targets))
        return Tensors(inputs, targets)

    def __call__(self, batch: Batch) -> Batch:
        """A converted batch."""
        inputs, targets = self._named(batch[0]), mapped(lambda t: self._moved(self._target(t)), batch[1])
        if isinstance(inputs, Tensor):
            inputs = self._moved(inputs).to(self.input_dtype)
            return inputs if self.scale == 1 else inputs * self.scale, targets
        return self._converted(inputs), targets

    def _converted(self, value: Any) -> Any:
        """Nested inputs on the device, with their floating-point tensors in the model's dtype."""
        if isinstance(value, Tensor):
            return self._moved(value)
        if isinstance(value, PackedSequence):  # its batch sizes stay on the CPU
            return value._replace(data=self._moved(value.data)).to(self.device)
        if hasattr(value, "stores") and hasattr(value, "apply"):  # graphs of PyG, which `apply` changes in place
            return copy.copy(value).apply(lambda item: mapped(self._moved, item)).to(self.device)
        if isinstance(value, Mapping):
            return {key: self._converted(item) for key, item in value.items()}
        if hasattr(value, "to"):
            return value.to(self.device)
        if isinstance(value, tuple | list):
            return getattr(value, "_make", type(value))([self._converted(item) for item in value])
        return value

    def selected(self, samples: Tensors, index: Tensor) -> Batch:
        """The converted batch of these samples, valid until the next call: plain tensors use the same memory each time."""
        inputs, targets = samples.inputs, samples.targets
        if not (isinstance(inputs, Tensor) and isinstance(targets, Tensor) and inputs.device.type == self.device.type):
            return self(samples.read(index))
        index, count = index if inputs.is_cpu else devices.upload(index, self.device), index.shape[0]
        inputs = torch.index_select(inputs, 0, index, out=self._buffer("raw", count, inputs))
        targets = torch.index_select(targets, 0, index, out=self._buffer("targets", count, targets))
        if inputs.dtype != self.input_dtype:
            inputs = self._buffer("inputs", count, inputs, self.input_dtype).copy_(inputs)
        return inputs if self.scale == 1 else inputs.mul_(self.scale), targets

    def can_standardise(self, inputs: Any, normalise: Any) -> bool:
        """Whether `standardised` takes these inputs and this function."""
        plain = self.input_dtype == torch.float32 and self.device.type == "cpu" and isinstance(self.scale, int | float)
        return plain and pixels.can_standardise(inputs, normalise)

    def standardised(self, batch: Batch, normalise: Any, index: Tensor | None = None) -> Batch:
        """A batch that is converted and normalised in one pass. With `index`, only these samples, valid until the next call."""
        inputs, targets = batch
        if index is None:
            out = inputs.new_empty(inputs.shape, dtype=self.input_dtype)
        else:
            out = self._buffer("inputs", len(index), inputs, self.input_dtype)
            inputs, targets = mapped(lambda t: t.index_select(0, index), batch)
        return pixels.standardise(inputs, self.scale, normalise, out), mapped(self._target, targets)

    def _named(self, inputs: Any) -> Any:
        """The items of a dict that the model takes. Targets are passed only to a model that names them."""
        if not isinstance(inputs, Mapping):
            return inputs
        names = self._parameters
        if "labels" in names and "labels" not in inputs and "label" in inputs:
            inputs = {**inputs, "labels": inputs["label"]}
        named = {key: value for key, value in inputs.items() if key in names}
        others = {k: v for k, v in inputs.items() if k not in names and k not in TARGETS and isinstance(v, Tensor)}
        if any(p.kind is p.VAR_KEYWORD for p in names.values()):
            return named | others
        return named or (next(iter(others.values())) if len(others) == 1 else others)

    def _target(self, t: Tensor) -> Tensor:
        return t.to(self.dtype) if t.is_floating_point() else t.long()  # cross_entropy needs int64

    def _moved(self, t: Tensor) -> Tensor:
        return devices.upload(t, self.device, self.dtype if t.is_floating_point() else None)

    def _buffer(self, name: str, length: int, like: Tensor, dtype: torch.dtype | None = None) -> Tensor:
        """The first `length` rows of a buffer that is reused in the next calls, and grows if needed."""
        buffer = self._buffers.get(name)
        if buffer is None or buffer.shape[0] < length:
            buffer = torch.empty(length, *like.shape[1:], dtype=dtype or like.dtype, device=self.device)
            self._buffers[name] = buffer
        return buffer if buffer.shape[0] == length else buffer[:length]
