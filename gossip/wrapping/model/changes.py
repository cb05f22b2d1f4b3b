"""Finds the parameters outside a worker's row that have changed since `wrap`, such as a momentum teacher."""

import functools
import sys
from collections.abc import Iterable

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from gossip.checkpoint.description import strip_wrappers
from gossip.wrapping.model.parameters import is_sharded, local_shard

_CHUNK = 1 << 18  # elements that are widened to 64 bits at once
_INTEGERS = {1: torch.uint8, 2: torch.int16}  # by size; larger elements are read as several int32


def compute_checksum(tensor: Tensor) -> tuple[tuple[int, ...], torch.dtype, int]:
    """Return the shape, the dtype and a checksum of all bits of a tensor, computed on its device.

    Each chunk gives Σ_k w_k b_k mod 2⁶⁴, for its bit patterns b_k of up to 32 bits and fixed random w_k. A change goes unnoticed
    with a probability of at most 2⁻³².

    >>> x = torch.tensor([1.0, 2.0])
    >>> [compute_checksum(x) == compute_checksum(other) for other in (x.clone(), x.flip(0), -x)]
    [True, False, False]
    """
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous()
    bits = flat.as_strided((flat.numel(),), (1,)).view(_INTEGERS.get(flat.itemsize, torch.int32))
    weights = _draw_weights(bits.device)
    sums = [chunk.long().mul_(weights[: len(chunk)]).sum() for chunk in bits.split(_CHUNK)]
    return tuple(tensor.shape), tensor.dtype, hash(tuple(torch.stack(sums).tolist()))


@functools.cache
def _draw_weights(device: torch.device) -> Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randint(-(2**63), 2**63 - 1, (_CHUNK,), generator=generator, device="cpu").to(device)


def has_plain_values(p: Tensor) -> bool:
    """Return whether a parameter's values are an ordinary dense tensor, which a checkpoint can hold."""
    if nn.parameter.is_lazy(p):
        return False
    values = local_shard(p).data
    return type(values) is Tensor and values.layout == torch.strided and not (values.is_meta or values.is_quantized)


def _reshard(model: nn.Module) -> None:
    """Make the FSDP2 modules of a model show their shards. After a forward pass, the root module shows whole parameters."""
    fsdp = sys.modules.get("torch.distributed.fsdp")  # without this import, the model cannot be sharded
    for module in model.modules():
        if fsdp is not None and isinstance(module, fsdp.FSDPModule):
            module.reshard()


class ChangeTracker:
    """Compares a model's parameters with checksums from the start of the run, so it needs no copy of them.

    Torch's version counters would not do, as they miss writes through `p.data`.

    Args:
        model: None if it is not known. Then nothing is tracked.

    >>> model = nn.Linear(2, 1)
    >>> tracker = ChangeTracker(model)
    >>> tracker.start()
    >>> _ = model.bias.data.add_(1)
    >>> list(tracker.find_changed())
    ['bias']
    """

    def __init__(self, model: nn.Module | None) -> None:
        self._model = model
        self._has_started = False
        # After a forward pass, FSDP2 may show the whole parameters in place of the sharded ones.
        self._sharded: dict[str, Tensor] = {}
        self._by_object = WeakIdKeyDictionary()  # finds a parameter that was renamed
        self._by_name: dict[str, object] = {}  # finds one that was replaced
        self._loaded: set[str] = set()

    def start(self, skipped: Iterable[Tensor] = ()) -> None:
        """Record checksums of the current values as the baseline, except for the `skipped` parameters (those of the row)."""
        self._has_started = True
        if self._model is not None:
            _reshard(self._model)
            self._sharded = {strip_wrappers(name): p for name, p in self._model.named_parameters() if is_sharded(p)}
        for name, p in self.list_parameters(skipped).items():
            self._by_name[name] = compute_checksum(local_shard(p).data)
            self._by_object[p] = self._by_name[name]

    def list_parameters(self, skipped: Iterable[Tensor] = ()) -> dict[str, Tensor]:
        """Return the model's parameters by name, except the `skipped` ones."""
        if self._model is None:
            return {}
        named = {strip_wrappers(name): p for name, p in self._model.named_parameters()} | self._sharded
        skipped = set(skipped)
        return {name: p for name, p in named.items() if p not in skipped and has_plain_values(p)}

    def mark_loaded(self, names: Iterable[str]) -> None:
        """Mark the parameters `names`, loaded from a checkpoint, as changed, so that the next checkpoint holds them too."""
        self._loaded.update(names)

    def find_changed(self, skipped: Iterable[Tensor] = ()) -> dict[str, Tensor]:
        """Return the parameters that are new or have changed since `start`, by name, except the `skipped` ones."""
        if not self._has_started:
            return {}
        changed = {}
        for name, p in self.list_parameters(skipped).items():
            baseline = self._by_object.get(p, self._by_name.get(name))
            if name in self._loaded or compute_checksum(local_shard(p).data) != baseline:
                changed[name] = p
        return changed
