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

    The lengths belong to the header, so the meter counts only the bytes of the rows that are sent.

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

        `is_sent` has a truth value for each of their rows. If it has K times as many, each row is repeated for K slots.
        """
        form = MessageCodec.from_parts(parts, lambda index, rows: rows)
        m = len(dense[0])
        copies = len(is_sent) // m
        for rows in dense:  # what is not sent may be NaN
            refuse_in(rows.reshape(m, -1).masked_fill(~is_sent.view(m, copies).any(1, keepdim=True), 0))
        data = torch.cat([part.flatten().contiguous().view(torch.uint8).view(m, -1) for part in form.tensors], 1)
        lengths = torch.full((m,), data.shape[1], device=data.device)
        if (used := form.used) is not None:
            lengths += used.to(data.device) - form.tensors[-1].shape[1]
        dtype = reduce(torch.promote_types, (rows.dtype for rows in dense))
        like_rows = data.new_empty((0, sum(rows[0].numel() for rows in dense)), dtype=dtype)
        return cls(lengths.repeat_interleave(copies) * is_sent, data.repeat_interleave(copies, 0), form, like_rows)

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
