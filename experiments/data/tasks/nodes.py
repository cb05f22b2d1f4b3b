"""Classification of the nodes of a graph. Each worker has a part of the graph; parts that share edges are neighbours."""

import copy
import hashlib
import inspect
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional

import gossip
import graphs
from experiments.data.cut import cut, quotient, subgraph
from experiments.data.graph_models import gcn
from experiments.data.models import seeded
from experiments.data.own_model import maker
from experiments.data.partition import Partition
from experiments.data.starts import ModelFactory, draw_row
from gossip.devices import fork_rng, widen
from gossip.oracle.average_model import buffers_for_rows
from gossip.oracle.buffers import WorkerBuffers
from gossip.oracle.paths import GradientPath, warn_about_loop
from gossip.oracle.replica import Buffers, Replica


class View(NamedTuple):
    """A worker's view of the graph: features, edges, and the nodes that count in the loss, with their classes."""

    x: Tensor
    edge_index: Tensor
    counted: Tensor
    y: Tensor


class Nodes:
    """fᵢ(x) = (n/N) Σ ℓ(v) over the training nodes v of part i, N in all parts: the mean of fᵢ is the loss on the whole graph.

    Every step uses all training nodes. The test is on the whole graph.

    Args:
        data: a PyG `Data` with x, y, edge_index and train_mask; without a test_mask all other nodes are test nodes. A node
            whose class is negative or NaN has no label, and is neither trained nor tested on.
        n: workers, and parts.
        model: (inputs, classes) -> a module that is called with (x, edge_index); or its name, see `maker`.
        halo: a worker also sees the nodes up to so many hops from its part, without their classes. 0 removes the edges between
            parts. From layers + 1 on the mean of the gradients is exactly that of the whole graph.
        part: (nodes,) the part of each node, by default `cut(graph, n)`.

    `topology` is the quotient of the cut, a communication graph for the run.

    >>> from experiments.data.tasks.named_graphs import load
    >>> task = Nodes(load("KarateClub"), n=4)
    >>> task.partition.sizes.tolist(), task.topology.connected, task.initial().shape
    ([8, 9, 8, 9], True, torch.Size([628]))
    """

    _factory: ModelFactory | None = None  # None in a task that was pickled before 0.6.0
    _has_warned = False
    gradient_path = GradientPath("loop", "each worker has its own graph, and graphs cannot be stacked")

    def __init__(
        self,
        data: Any,
        n: int,
        model: Callable[..., nn.Module] | str = gcn,
        halo: int = 1,
        seed: int = 0,
        *,
        part: Tensor | None = None,
        about: str = "",
        dtype: str = "float32",
        device: str = "cpu",
    ) -> None:
        if halo < 0:
            raise ValueError(f"halo={halo} is below 0. It is a number of hops. Use 0 for no halo.")
        data = _checked(data)
        self.n, self.halo, self.about, self._seed = n, int(halo), about, seed
        self.dtype, self.device = getattr(torch, dtype), torch.device(device)
        make = maker(model, (data.x.shape[1],), int(data.y.max()) + 1)
        module, self._factory = seeded(seed, make).to(self.device, self.dtype), ModelFactory(make)
        if len(inspect.signature(module.forward).parameters) < 2:
            raise ValueError(
                f"The model {type(module).__name__} takes no edges. A model of nodes is called with (x, edge_index). Use "
                "task.model=gcn, sage or gat."
            )
        self.model, self.layout = module, gossip.Layout.of(module).noting_unused()
        self.buffers = WorkerBuffers(module.train())
        self._training, self._evaluating = Replica(module), Replica(module, training=False)
        self._initial = self.layout.flatten(module).detach().clone()

        graph = graphs.from_data(data)
        part = cut(graph, n) if part is None else part
        self.topology = quotient(graph, part)
        self.partition = Partition(tuple((part == i).nonzero()[:, 0] for i in range(n)), data.y)
        ends = part[graph.edge_index]
        self.between = float((ends[0] != ends[1]).double().mean())  # share of edges between parts
        self.views = [self._view(data, graph, part == i, data.train_mask & (part == i)) for i in range(n)]
        self.whole = self._view(data, graph, torch.ones_like(data.test_mask), data.test_mask)
        self.size = int(data.train_mask.sum())
        self.batch_size = self.size / n

    def _view(self, data: Any, graph: graphs.Topology, seen: Tensor, counted: Tensor) -> View:
        for _ in range(self.halo):
            seen = seen.clone().index_fill_(0, graph.source[seen[graph.target]], True)
        nodes = seen.nonzero()[:, 0]
        counted = counted[nodes].nonzero()[:, 0]
        x, edges, y = data.x[nodes].to(self.dtype), subgraph(graph, nodes).edge_index, data.y[nodes[counted]]
        return View(*(t.to(self.device) for t in (x, edges, counted, y)))

    @property
    def digest(self) -> str:
        """A hash of the parts and the classes, which must be the same in all processes of a run."""
        data = b"".join(part.numpy().tobytes() for part in (*self.partition, self.partition.labels))
        return hashlib.blake2b(data, digest_size=8).hexdigest()

    def report(self) -> str:
        seen = sum(len(view.x) for view in self.views) / self.n
        sizes = (
            f"{self.between:.1%} of the edges run between parts; with a halo of {self.halo} hops a worker sees {seen:.0f} nodes\n"
            f"{self.size} training nodes, {len(self.whole.y)} test nodes; {len(self._initial)} parameters"
        )
        return "\n".join(filter(None, (self.about, self.partition.report(), sizes)))

    def with_accumulation(self, accumulate: int) -> "Nodes":
        """The task itself: every step has all training nodes already, and a graph is not divided further."""
        return self

    def initial(self) -> Tensor:
        return self._initial.clone()

    def draw_initial(self, seed: int) -> Tensor:
        """(d,) the parameters of a model that is made with this seed."""
        return draw_row(self.model, self.layout, self._factory, seed)

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> tuple[Tensor, Tensor]:
        if self.device.type != "cpu" and len(x) > 1 and not self._has_warned:
            self._has_warned = True
            warn_about_loop(self.gradient_path, stacklevel=2)
        g, losses = torch.empty_like(x), x.new_empty(len(x))
        keys = gossip.rng.key(self._seed, "dropout", workers, step).tolist()
        with fork_rng(self.device), torch.enable_grad():
            for i, (worker, key) in enumerate(zip(workers.tolist(), keys)):
                gossip.rng.seed_torch(key, self.device)
                params, view = self.layout.views(x[i].detach().requires_grad_()), self.views[worker]
                outputs, written = _outputs(self._training, params, view, self.buffers[worker])
                self.buffers.update([worker], [written])
                loss = functional.cross_entropy(outputs, view.y, reduction="sum") * (self.n / self.size)
                grads = torch.autograd.grad(loss, list(params.values()), allow_unused=True)
                self.layout.flatten(zip(params, self.layout.filled(grads, params.values())), out=g[i])
                losses[i] = loss.detach()
        return g, losses

    def estimate_statistics(self, x: Tensor, worker: int, batches: int, buffers: Buffers) -> Buffers:
        """The buffers with BatchNorm's statistics of x (d,) on a worker's part of the graph, which is its only batch."""
        module, pieces = self._training.module, self.layout.pieces(x.detach().clone())
        return self._training.statistics(
            pieces, buffers, [self.views[worker]], lambda view: module(view.x, view.edge_index)
        )

    @torch.no_grad()
    def evaluate(self, x: Tensor) -> dict[str, Tensor]:
        """Accuracy and loss of each row on the test nodes, with all edges."""
        each, y = buffers_for_rows(self, x), self.whole.y
        outputs = torch.stack(
            [
                _outputs(self._evaluating, self.layout.views(row), self.whole, buffers)[0]
                for row, buffers in zip(x, each)
            ]
        )
        loss = torch.stack([functional.cross_entropy(output, y) for output in outputs])
        return {"accuracy": widen(outputs.argmax(-1) == y).mean(1), "loss": loss}


def _outputs(replica: Replica, params: dict[str, Tensor], view: View, buffers: Buffers) -> tuple[Tensor, Buffers]:
    with replica.holding(buffers) as written:
        outputs = functional_call(replica.module, params, (view.x, view.edge_index))
    return outputs[view.counted], written


def _checked(data: Any) -> Any:
    """The data with its classes as (N,) and both masks, of labelled nodes; ValueError unless they are one split."""
    for name in ("train_mask", "test_mask"):
        mask = getattr(data, name, None)
        if mask is None and name == "test_mask":
            continue
        if mask is None or mask.shape != (data.num_nodes,) or not mask.any() or mask.max() > 1:
            found = "missing" if mask is None else f"of the shape {tuple(mask.shape)}, with {int(mask.sum())} nodes"
            raise ValueError(
                f"data.{name} is {found}. It marks some of the {data.num_nodes} nodes. Of several splits take one, "
                f"data.{name} = data.{name}[:, 0]."
            )
    data = copy.copy(data)
    data.y = data.y.reshape(data.num_nodes)  # OGB has a column, of floats if it marks missing labels by NaN
    if data.y.is_floating_point() and not data.y.nan_to_num().frac().any():
        data.y = data.y.nan_to_num(-1).long()
    train = data.train_mask.bool()  # older data sets have bytes
    test = ~train if getattr(data, "test_mask", None) is None else data.test_mask.bool()
    data.train_mask, data.test_mask = train & (data.y >= 0), test & (data.y >= 0)
    for name, mask in (("train", data.train_mask), ("test", data.test_mask)):
        if not mask.any():
            raise ValueError(
                f"No {name} node has a label. Labels are whole numbers from 0 on. Give a data.{name}_mask with some."
            )
    return data
