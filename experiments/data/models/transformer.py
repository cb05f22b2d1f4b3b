"""A small causal transformer that predicts the next character: GPT-2's layers (Radford et al. 2019) in plain torch."""

import torch
from torch import Tensor, nn


class GPT(nn.Module):
    """A causal transformer that maps (b, t) token ids below `vocabulary` to (b, t, vocabulary) next-token logits, t ≤ context.

    >>> GPT(context=8, vocabulary=5)(torch.zeros(2, 8, dtype=int)).shape
    torch.Size([2, 8, 5])
    """

    def __init__(self, context: int, vocabulary: int, layers: int = 4, width: int = 64, heads: int = 4) -> None:
        super().__init__()
        if min(layers, width, heads) < 1 or width % heads:
            raise ValueError(
                f"GPT sizes must be >= 1, and width must be divisible by heads, got layers = {layers}, width = {width}, "
                f"heads = {heads}."
            )
        self.token = nn.Embedding(vocabulary, width)
        self.place = nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, vocabulary)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.token(tokens) + self.place.weight[: tokens.shape[-1]]
        return self.head(self.norm(self.blocks(x)))


class Block(nn.Module):
    """A transformer block with causal attention: x += attention(norm(x)), then x += mlp(norm(x))."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.norm = nn.LayerNorm(width)
        self.mix = nn.Linear(width, 3 * width)
        self.join = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        b, t, width = x.shape
        q, k, v = self.mix(self.norm(x)).view(b, t, 3, self.heads, -1).permute(2, 0, 3, 1, 4).unbind()
        # torch's built-in attention has no vmap rule, so it warns and is slower than this explicit form.
        future_mask = torch.ones(t, t, dtype=torch.bool, device=x.device).triu(1)
        attended = (q @ k.transpose(-1, -2) / q.shape[-1] ** 0.5).masked_fill(future_mask, -torch.inf).softmax(-1) @ v
        x = x + self.join(attended.transpose(1, 2).reshape(b, t, width))
        return x + self.mlp(x)
