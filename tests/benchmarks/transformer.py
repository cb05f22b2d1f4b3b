"""The parameters of a transformer with given gradients, for benchmarks that leave out the model's own arithmetic."""

import math
import time
from typing import Any

import torch
from torch import Tensor, nn

Shape = tuple[int, ...]


def block_shapes(width: int) -> list[Shape]:
    """The shapes of one block of GPT-2: 12 width² weights, their biases, and two layer norms."""
    attention = [(3 * width, width), (3 * width,), (width, width), (width,)]
    mlp = [(4 * width, width), (4 * width,), (width, 4 * width), (width,)]
    norm = [(width,), (width,)]
    return norm + attention + norm + mlp


def count_parameters(width: int, layers: int) -> int:
    """The number of parameters of a `Transformer`."""
    return layers * sum(map(math.prod, block_shapes(width)))


class Transformer(nn.Module):
    """Blocks without embeddings, with equal weights at all workers. The backward pass gives random gradients.

    Args:
        worker: the seed of the gradients.
        sleep: seconds of a forward and a backward pass, in the ratio 1 : 2. The backward pass sleeps before each block, so
            DDP can send the gradients of the later blocks meanwhile, as it would on a GPU.
    """

    def __init__(self, width: int, layers: int, worker: int, sleep: float = 0.0) -> None:
        super().__init__()
        weights = torch.Generator().manual_seed(0)
        self.blocks = nn.ModuleList(
            nn.ParameterList(0.02 * torch.randn(shape, generator=weights) for shape in block_shapes(width))
            for _ in range(layers)
        )
        self.sleep = sleep
        self.generator = torch.Generator().manual_seed(1 + worker)
        self.noise = torch.randn(5 * width * width, generator=self.generator)

    def draw_gradient(self, shape: torch.Size) -> Tensor:
        """A copy of a random part of the noise, which costs much less than new random numbers."""
        start = int(torch.randint(len(self.noise) - shape.numel(), (), generator=self.generator))
        return self.noise[start : start + shape.numel()].view(shape).clone()

    def forward(self) -> Tensor:
        time.sleep(self.sleep / 3)
        loss = torch.zeros(())
        for block in self.blocks:
            loss = _Block.apply(loss, self, *block.parameters())
        return loss


class _Block(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, loss: Tensor, model: Transformer, *parameters: Tensor) -> Tensor:
        ctx.model, ctx.shapes = model, [p.shape for p in parameters]
        return loss.clone()

    @staticmethod
    def backward(ctx: Any, incoming: Tensor) -> tuple[Tensor | None, ...]:
        model = ctx.model
        time.sleep(2 / 3 * model.sleep / len(model.blocks))
        return incoming, None, *map(model.draw_gradient, ctx.shapes)
