"""Models that predict a rating from the indices of a user and an item."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn


class Factorisation(nn.Module):
    """Matrix factorisation with biases: r(u, i) = b_u + c_i + p_uᵀ q_i, with p and q in R^rank (Koren, Bell and Volinsky 2009).

    >>> Factorisation(users=3, items=5, rank=2)(torch.tensor([[0, 4], [2, 1]])).shape
    torch.Size([2])
    """

    def __init__(self, users: int, items: int, rank: int = 8) -> None:
        super().__init__()
        self.user = _make_embedding(users, rank + 1)
        self.item = _make_embedding(items, rank + 1)

    def forward(self, pairs: Tensor) -> Tensor:
        p = self.user(pairs[..., 0])
        q = self.item(pairs[..., 1])
        return p[..., 0] + q[..., 0] + (p[..., 1:] * q[..., 1:]).sum(-1)


class Neural(nn.Module):
    """Neural collaborative filtering: an MLP on the embeddings of a user and an item (He et al. 2017, arXiv 1708.05031).

    >>> Neural(users=3, items=5, rank=2)(torch.tensor([[0, 4], [2, 1]])).shape
    torch.Size([2])
    """

    def __init__(self, users: int, items: int, rank: int = 8, hidden: Sequence[int] = (32,)) -> None:
        super().__init__()
        self.user = _make_embedding(users, rank)
        self.item = _make_embedding(items, rank)
        widths = [2 * rank, *hidden]
        layers = [layer for a, b in zip(widths, widths[1:]) for layer in (nn.Linear(a, b), nn.ReLU())]
        self.mlp = nn.Sequential(*layers, nn.Linear(widths[-1], 1))

    def forward(self, pairs: Tensor) -> Tensor:
        return self.mlp(torch.cat([self.user(pairs[..., 0]), self.item(pairs[..., 1])], -1))[..., 0]


def _make_embedding(count: int, width: int) -> nn.Embedding:
    """Build an embedding with small random values. Large products would be noise, and at 0 there is no gradient."""
    embedding = nn.Embedding(count, width)
    nn.init.normal_(embedding.weight, std=0.1)
    return embedding
