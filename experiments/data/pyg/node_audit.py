"""Audits the model of a node task, which computes its gradients without an `Oracle`."""

import copy
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from experiments.data.pyg.node_models import without_cached_graph
from gossip import rng
from gossip.oracle.audit.comparison import WORKERS, Comparison, copy_to_cpu
from gossip.oracle.calls import Loss
from gossip.state.mode import set_mode


class NodeComparison(Comparison):
    """Compares a task of two of the workers with plain copies of the model.

    Only the first worker is tested, and on its own subgraph, because a plain copy may have cached that graph.
    """

    def __init__(self, task: Any, model: nn.Module) -> None:
        super().__init__(model, functional.cross_entropy, (None, None), task.dtype)
        labelled = [i for i, view in enumerate(task.views) if len(view.y)]
        chosen = [labelled[worker % len(labelled)] for worker in WORKERS]
        self._task = small = copy.copy(task)
        small.n = len(chosen)
        small.device = torch.device("cpu")
        small.views = copy_to_cpu([task.views[i] for i in chosen])
        small.whole = small.views[0]
        fields = copy_to_cpu([task._fields[i] for i in chosen])
        small._fields = {None: fields[0], **dict(enumerate(fields))}

    def copy_original(self) -> tuple[nn.Module, Loss]:
        model, loss = super().copy_original()
        model = without_cached_graph(model)
        set_mode(model, True)
        return model, loss

    def get_key(self, worker: int, step: int) -> int:
        return int(rng.key(self._task._seed, "dropout", torch.tensor([worker]), step))

    def compute_plain_loss(self, model: nn.Module, loss: Loss, worker: int, step: int) -> Tensor:
        args, kwargs = copy.deepcopy(self._task._arguments(worker))
        view = self._task.views[worker]
        scores = model(*args, **kwargs)[view.counted]
        return functional.cross_entropy(scores, view.y, reduction="sum") * self._task._loss_factor(view)

    def test_plainly(self, model: nn.Module, worker: int) -> Any:
        args, kwargs = copy.deepcopy(self._task._arguments(None))
        return model(*args, **kwargs) if worker == 0 else None

    def start_simulation(self, model: nn.Module, loss: Loss, x: Tensor) -> Any:
        task = copy.copy(self._task)
        task.views = copy.deepcopy(task.views)
        task.whole = copy.deepcopy(task.whole)
        task._fields = copy.deepcopy(task._fields)
        task._set_model(model)
        return task

    def simulate_step(self, simulator: Any, x: Tensor, worker: int, step: int) -> Tensor:
        return simulator.gradient(x[None], torch.tensor([worker]), step)[0][0]

    @torch.no_grad()
    def simulate_test(self, simulator: Any, x: Tensor, worker: int) -> Any:
        return simulator._predict(x, simulator.buffers[worker]) if worker == 0 else None
