"""EvoNorm-S0, a normalisation and activation in one that uses no statistics of the batch (Liu et al. 2020, arXiv 2004.02967)."""

import torch
from torch import Tensor, nn


class EvoNorm(nn.Module):
    """Applies EvoNorm-S0 to images (b, C, h, w): y = γ x σ(v x) / √(s² + ε) + β.

    s² is the variance of x within one sample's group of channels. γ (`weight`), v and β (`bias`) have one element per channel,
    and start at 1, 1 and 0.

    >>> EvoNorm(1, 1)(torch.tensor([[[[0.0, 20.0]]]])).detach().flatten()
    tensor([0., 2.])
    """

    def __init__(self, groups: int, channels: int, eps: float = 1e-5) -> None:
        super().__init__()
        if groups < 1 or channels % groups:
            raise ValueError(f"groups must be a positive divisor of the {channels} channels, got {groups}.")
        self.groups = groups
        self.eps = eps
        self.weight = nn.Parameter(torch.ones(channels))
        self.v = nn.Parameter(torch.ones(channels))
        self.bias = nn.Parameter(torch.zeros(channels))

    def forward(self, x: Tensor) -> Tensor:
        weight, v, bias = (p[:, None, None] for p in (self.weight, self.v, self.bias))
        wide = x.to(torch.promote_types(x.dtype, torch.float32))  # the means of bfloat16 would be too coarse
        centred = wide - self._average_groups(wide)
        scale = torch.rsqrt(self._average_groups(centred * centred) + self.eps).to(weight.dtype) * weight
        return torch.addcmul(bias, x * torch.sigmoid(v * x), scale)

    def _average_groups(self, x: Tensor) -> Tensor:
        """Return the mean (b, C, 1, 1) of each channel's group. Regrouping x itself is slow in the channels-last format."""
        channels = x.mean((2, 3), keepdim=True).unflatten(1, (self.groups, -1))
        return channels.mean(2, keepdim=True).expand_as(channels).flatten(1, 2)
