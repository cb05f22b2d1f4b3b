"""Starts a wrapped run: lists what must be equal at all ranks, and broadcasts the model and the optimizer of rank 0."""

import re
from typing import Any

import torch
from torch import Tensor

from gossip.algorithm import Algorithm
from gossip.checkpoint.schema import hash_tensor
from gossip.network.transports.transport import Transport
from gossip.run.penalty import get_method_l1
from gossip.wrapping.model.model_row import ModelRow
from gossip.wrapping.model.parameters import local_shard, numeric_options
from gossip.wrapping.model.row_state import tensors_outside_row


def needs_equal_steps(algorithm: Algorithm) -> bool:
    """Return whether all ranks need the same learning rate, as replicas that never mix do, and methods with a penalty."""
    return (algorithm.averages_all and not algorithm.steps_locally) or get_method_l1(algorithm) != 0


def describe_worker(row: ModelRow, algorithm: Algorithm) -> dict[str, Any]:
    """Describe this worker's parameters, buffers, optimizer and algorithm in a dict that must be equal at all workers."""
    facts = {"model=": "not given" if row.model is None else "given", "optimizer": type(row.optimizer).__name__}
    strides = dict(zip(row.params, row.layout.strides))
    for i, (name, p) in enumerate(zip(row.names, row.all_params)):
        shape = local_shard(p).shape
        description = f"{name} {tuple(shape)} {p.dtype}".lstrip()
        if not row.holds(p):
            description += " frozen"
        elif strides[p] != torch.empty(shape, device="meta").stride():
            description += f" in memory by strides {strides[p]}"
        facts[f"parameter {i}"] = description
    for i, tensor in enumerate(tensors_outside_row(row)):
        facts[f"frozen parameter or buffer {i}"] = f"{tuple(tensor.shape)} {tensor.dtype}"
    if needs_equal_steps(algorithm):
        facts |= numeric_options(row.optimizer)
    facts["algorithm"] = re.sub(" at 0x[0-9a-f]+", "", repr(algorithm))
    return facts


def broadcast_worker(row: ModelRow, transport: Transport, x: Tensor) -> None:
    """Broadcast rank 0's row x, the rest of its model, and its optimizer state. Every rank must call it."""
    transport.broadcast_(x, what="start all at the model")
    broadcast_differing(transport, tensors_outside_row(row))
    has_stepped = transport.gather(len(row.optimizer.state) > 0, "compare the optimizers' steps")
    if any(has_stepped):
        row.optimizer.load_state_dict(_broadcast_state_dict(row.optimizer, transport, x.device))


def broadcast_differing(transport: Transport, tensors: list[Tensor]) -> None:
    """Broadcast from rank 0 only the tensors that differ between ranks.

    A frozen pretrained model is equal everywhere, and sending it would take minutes on a slow link.
    """
    digests = transport.gather([hash_tensor(tensor) for tensor in tensors], "compare frozen parameters and buffers")
    for tensor, *by_rank in zip(tensors, *digests):
        if len(set(by_rank)) > 1:
            transport.broadcast_(tensor, what="start all at the model")


def _broadcast_state_dict(
    optimizer: torch.optim.Optimizer, transport: Transport, device: torch.device
) -> dict[str, Any]:
    """Return the state dict of rank 0's optimizer at every rank.

    Rank 0 first sends the dict without its moments. The moments follow one by one, and are received into a rank's existing
    moments where shape and dtype match, so that no rank needs a copy of all of them.
    """
    what = "start all with the optimizer of rank 0"
    saved = {}
    if transport.rank == 0 or len(optimizer.state) > 0:
        saved = optimizer.state_dict()
    own_moments = {
        (key, name): value
        for key, entries in saved.get("state", {}).items()
        if isinstance(entries, dict)
        for name, value in entries.items()
        if type(value) is Tensor and value.layout == torch.strided and value.ndim
    }
    outline = None
    if transport.rank == 0:
        without_moments = dict(saved.get("state", {}))
        for key, name in own_moments:
            without_moments[key] = without_moments[key] | {name: None}
        if own_moments:
            saved = saved | {"state": without_moments}
        specs = [[key, name, list(t.shape), t.new_empty(0, device="cpu")] for (key, name), t in own_moments.items()]
        outline = [saved, specs]
    state_dict, specs = transport.deal([outline] * transport.size, what)
    for key, name, shape, like in specs:
        moment = own_moments.get((key, name))
        if moment is None or (list(moment.shape), moment.dtype) != (list(shape), like.dtype):
            moment = like.new_empty(shape, device=device)
        state_dict["state"][key][name] = transport.broadcast_(moment, what=what)
    return state_dict
