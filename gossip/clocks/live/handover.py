"""The message with which a restarted live worker gets its neighbour's state."""

import logging

import torch
from torch import Tensor

from gossip.checkpoint.newcomer import Handover
from gossip.clocks.live.edge import Edge, EdgeClosed
from gossip.network.serialization import decode, encode

log = logging.getLogger("gossip")
# A message is rejected if it is longer than MAX_MODELS times the model's size plus MAX_BYTES.
MAX_MODELS = 64
MAX_BYTES = 1 << 30


def encode_handover(handover: Handover) -> Tensor:
    """Serialize a `Handover` into a new uint8 tensor.

    If the state of an optimizer or scheduler is not plain data, warn and include only the model and the step count.
    """
    try:
        data = encode(handover.to_dict())
    except TypeError as error:
        log.warning("A restarted neighbour gets this worker's model only, and its optimizer starts anew. %s", error)
        data = encode(Handover.of(handover.model, {}, handover.state.steps, "live").to_dict())
    return torch.frombuffer(data, dtype=torch.uint8)


def receive_handover(edge: Edge, length: int, like: Tensor) -> Handover:
    """Receive and decode the `Handover` of `length` bytes that the neighbour has announced. Its model must be shaped as `like`.

    Raises:
        EdgeClosed: the connection has failed, or the message is too long, unreadable, or holds a model of another shape.
    """
    if not 0 < length <= MAX_MODELS * like.nbytes + MAX_BYTES:
        raise EdgeClosed(f"worker {edge.peer} announced a state of {length} bytes for a model of {like.nbytes}")
    data = bytearray(length)
    edge.receive(torch.frombuffer(data, dtype=torch.uint8))
    try:
        handover = Handover.from_dict(decode(data))
        shape = handover.model.shape
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise EdgeClosed(f"worker {edge.peer} sent a state that cannot be read: {error}") from error
    if shape != like.shape:
        raise EdgeClosed(
            f"worker {edge.peer} sent a model of shape {tuple(shape)}, and this one has {tuple(like.shape)}"
        )
    return handover
