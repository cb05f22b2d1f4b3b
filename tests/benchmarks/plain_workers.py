"""A researcher's own simulator: one model and one optimizer for each worker, and a loop over them.

The parameters are views of one matrix, so mixing is one product. Messages are compressed as whole rows, and are not packed.
"""

import copy
import heapq
import random

import torch
from torch import Tensor, nn


def keep_signs(x: Tensor) -> Tensor:
    return x.sign() * x.abs().mean(1, keepdim=True)


def keep_largest(x: Tensor) -> Tensor:
    index = x.abs().topk(x.shape[1] // 100, sorted=False).indices
    return torch.zeros_like(x).scatter_(1, index, x.gather(1, index))


def keep_random(x: Tensor) -> Tensor:
    return x * (torch.rand_like(x) < 0.01)


def quantize(x: Tensor, levels: int = 16) -> Tensor:
    step = x.norm(dim=1, keepdim=True).clamp(min=1e-30) / levels
    return (x / step + torch.rand_like(x)).floor() * step / (1 + x.shape[1] ** 0.5 / levels)


COMPRESSORS = {"choco_sign": keep_signs, "choco_topk": keep_largest, "choco_randk": keep_random, "choco_qsgd": quantize}


class PlainWorkers:
    """Trains the model of a task on its batches, on a ring. Worker 0 of AD-PSGD is ten times slower than the others."""

    def __init__(self, task, recipe: str, precision: str, **sgd) -> None:
        self.task = task
        self.recipe = recipe
        self.is_mixed = precision == "bf16"
        self.x = task.initial().repeat(task.n, 1)
        self.public = self.x.clone()
        self.models = [copy.deepcopy(task.oracle.model) for _ in range(task.n)]
        self.moved = []  # cuDNN keeps recurrent weights in a buffer of its own
        for model, row in zip(self.models, self.x):
            for p, view in zip(model.parameters(), task.layout.pieces(row)):
                p.data = view
            for layer in model.modules():
                if isinstance(layer, nn.RNNBase):
                    layer.flatten_parameters()
            pairs = zip(model.parameters(), task.layout.pieces(row))
            self.moved += [(p.data, view) for p, view in pairs if p.data_ptr() != view.data_ptr()]
        self.optimizers = [torch.optim.SGD(model.parameters(), **sgd) for model in self.models]
        identity = torch.eye(task.n, device=self.x.device)
        self.W = (identity + identity.roll(1, 0) + identity.roll(-1, 0)) / 3
        self.events = [(self.get_seconds(worker), worker) for worker in range(task.n)]
        heapq.heapify(self.events)
        self.partners = random.Random(0)
        self.round = 0

    def get_seconds(self, worker: int) -> int:
        return 1 if worker else 10

    def forward(self, worker: int, inputs: Tensor) -> Tensor:
        with torch.autocast(self.x.device.type, torch.bfloat16, enabled=self.is_mixed):
            return self.models[worker](inputs).float()

    @torch.enable_grad()
    def step(self, worker: int, inputs: Tensor, targets: Tensor) -> None:
        self.optimizers[worker].zero_grad()
        self.task.loss(self.forward(worker, inputs), targets).backward()
        self.optimizers[worker].step()

    @torch.no_grad()
    def run_round(self) -> None:
        n = self.task.n
        inputs, targets = self.task.batch(torch.arange(n), self.round)
        self.round += 1
        for i in range(n):
            if self.recipe != "adpsgd":
                self.step(i, inputs[i], targets[i])
                continue
            time, worker = heapq.heappop(self.events)
            self.step(worker, inputs[i], targets[i])
            partner = (worker + self.partners.choice((1, -1))) % n
            self.x[partner] = self.x[worker].lerp_(self.x[partner], 0.5)
            heapq.heappush(self.events, (time + self.get_seconds(worker), worker))
        if self.moved:
            torch._foreach_copy_([view for _, view in self.moved], [p for p, _ in self.moved])
        if self.recipe == "dpsgd":
            self.x.copy_(self.W @ self.x)
        elif self.recipe in COMPRESSORS:
            self.public += COMPRESSORS[self.recipe](self.x - self.public)
            self.x.add_(self.W @ self.public - self.public, alpha=0.01)
        if self.moved:
            torch._foreach_copy_(*map(list, zip(*self.moved)))

    @torch.no_grad()
    def evaluate(self, blocks: list[tuple[Tensor, Tensor]]) -> Tensor:
        """Return each worker's test loss and accuracy (n, 2), for blocks of equal size."""
        scores = []
        for worker, model in enumerate(self.models):
            model.eval()
            for inputs, targets in blocks:
                outputs = self.forward(worker, inputs)
                scores += [self.task.loss(outputs, targets), (outputs.argmax(-1) == targets).float().mean()]
            model.train()
        return torch.stack(scores).view(len(self.models), -1, 2).mean(1).cpu()
