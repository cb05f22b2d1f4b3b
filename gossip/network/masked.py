"""A message that only some workers send, or that goes to only some neighbours."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cached_property, reduce

import torch
from torch import Tensor

from gossip.network.codec import MessageCodec
from gossip.network.payload import Payload, refuse_in


@dataclass(frozen=True)
class Masked(Payload):
    """The parts of a message as one payload of variable length, in which a row that is not sent has no bytes, and decodes to 0.

    It is the last part of its message. Its lengths and the parts before it, such as the mask, belong to the header. So the meter
    counts only the bytes of the rows that are sent.

    Attributes:
        lengths: (rows,) the number of bytes that each row sends.
        data: (rows, capacity) the bytes of all parts.
        form: the sender's message, from which a receiver takes only the types and shapes.
        like_rows: an empty tensor (0, D) with the dtype and the width of the decoded parts, side by side.

    >>> message = Masked.of((torch.ones(2, 3),), torch.tensor([False, True]), torch.ones(2, 3))
    >>> message.used.tolist(), message.dense().tolist()
    ([0, 12], [[0.0, 0.0, 0.0], [1.0, 1.0, 1.0]])
    """

    lengths: Tensor
    data: Tensor
    form: MessageCodec
    like_rows: Tensor

    @classmethod
    def of(cls, parts: tuple[Tensor | Payload, ...], is_sent: Tensor, *dense: Tensor) -> Masked:
        """Pack the parts, whose decoded values are `dense`.

        `is_sent` is (m,), or (m, K) for `Network.send_each`. The parts then have m · K rows, or m rows that serve all slots.

        Raises:
            NotFinite: a row that is sent holds NaN or an infinity. The others may.
        """
        form = MessageCodec.from_parts(parts, lambda index, rows: rows)
        count = len(dense[0])
        data = torch.cat([_as_bytes(part).view(count, -1) for part in form.tensors], 1)
        lengths = torch.full((count,), data.shape[1], device=data.device)
        if (used := form.used) is not None:
            lengths += used.to(data.device) - form.tensors[-1].shape[1]
        dtype = reduce(torch.promote_types, (rows.dtype for rows in dense))
        like_rows = data.new_empty((0, sum(rows[0].numel() for rows in dense)), dtype=dtype)
        is_copy_sent = is_sent.reshape(count, -1)
        data = data[:, None].expand(*is_copy_sent.shape, -1).flatten(0, 1)
        message = cls((lengths[:, None] * is_copy_sent).flatten(), data, form, like_rows)
        refuse_in(message.dense().view(len(is_sent), -1))
        return message

    def parts(self) -> tuple[Tensor, ...]:
        return self.lengths, self.data

    def like(self, parts: tuple[Tensor, ...]) -> Masked:
        return replace(self, lengths=parts[0], data=parts[1])

    @property
    def used(self) -> Tensor:
        return self.lengths.cpu()

    def dense(self) -> Tensor:
        return self._decoded

    @cached_property
    def _decoded(self) -> Tensor:
        result = self.like_rows.new_zeros(len(self.data), self.like_rows.shape[1])
        sent = self.lengths.nonzero()[:, 0]
        if len(sent):
            patterns = self.form.tensors
            pieces = self.data.split([math.prod(each.shape[1:]) * each.element_size() for each in patterns], 1)
            tensors = tuple(
                piece[sent].flatten().view(each.dtype).view(len(sent), *each.shape[1:])
                for piece, each in zip(pieces, patterns)
            )
            rows = [payload.dense().reshape(len(sent), -1) for payload in self.form.with_tensors(tensors).payloads]
            result[sent] = torch.cat(rows, 1).to(result.dtype)
        return result


def _as_bytes(part: Tensor) -> Tensor:
    """Return the bytes of a tensor as a vector. A single element counts as contiguous with any stride, but `view` needs 1."""
    return part.contiguous().as_strided((part.numel(),), (1,)).view(torch.uint8)
