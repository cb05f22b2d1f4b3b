"""Classification of the nodes of a graph. Each worker has a part of the graph; parts that share edges are neighbours."""

import copy
import hashlib
import inspect
from collections.abc import Callable
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional

import gossip
import graphs
from experiments.data._node_models import without_cached_graph
from experiments.data.cut import cut, quotient, subgraph
from experiments.data.graph_models import gcn
from experiments.data.models import seeded
from experiments.data.own_model import maker
from experiments.data.partition import Partition
from experiments.data.starts import ModelFactory, draw_row
from gossip._once import is_first_mention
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
    """Node classification on a graph that is partitioned among the workers.

    fᵢ(x) = (n/N) Σ ℓ(v) over the training nodes v of part i, where N counts the training nodes of all parts. So the mean of
    the fᵢ is the loss on the whole graph.

    Every step uses all training nodes. The test is on the whole graph.

    Args:
        data: a PyG `Data` with x, y, edge_index and train_mask; without a test_mask all other nodes are test nodes. A node
            whose class is negative or NaN has no label, and is neither trained nor tested on.
        n: the number of workers, and of parts.
        model: (inputs, classes) -> a module that is called with (x, edge_index); or its name, see `maker`.
        halo: a worker also sees the nodes within `halo` hops of its part, without their classes. 0 removes the edges between
            parts. With halo ≥ layers + 1, the mean of the gradients is exactly the gradient on the whole graph.
        part: (nodes,) the part of each node, by default `cut(graph, n)`.

    `topology` is the quotient graph, which connects workers whose parts share edges. A run can communicate over it.

    >>> from experiments.data.tasks.named_graphs import load
    >>> task = Nodes(load("KarateClub"), n=4)
    >>> task.partition.sizes.tolist(), task.topology.connected, task.initial().shape
    ([8, 9, 8, 9], True, torch.Size([628]))
    """

    _factory: ModelFactory | None = None  # None in a task that was pickled before 0.6.0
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
            raise ValueError(f"halo must be a number of hops >= 0, got {halo}")
        data = _prepare_data(data)
        self.n = n
        self.halo = int(halo)
        self.about = about
        self._seed = seed
        self.dtype = getattr(torch, dtype)
        self.device = torch.device(device)
        make_model = maker(model, (data.x.shape[1],), int(data.y.max()) + 1)
        module = without_cached_graph(seeded(seed, make_model)).to(self.device, self.dtype)
        self._factory = ModelFactory(make_model)
        if len(inspect.signature(module.forward).parameters) < 2:
            raise ValueError(
                f"The model {type(module).__name__} takes no edges, but node classification calls it with (x, edge_index). Use "
                "task.model=gcn, sage or gat."
            )
        self.model = module
        self.layout = gossip.Layout.of(module).noting_unused()
        self.buffers = WorkerBuffers(module.train())
        self._training = Replica(module)
        self._evaluating = Replica(module, training=False)
        self._initial = self.layout.flatten(module).detach().clone()

        graph = graphs.from_data(data)
        part = cut(graph, n) if part is None else part
        self.topology = quotient(graph, part)
        self.partition = Partition(tuple((part == i).nonzero()[:, 0] for i in range(n)), data.y)
        ends = part[graph.edge_index]
        self.between = float((ends[0] != ends[1]).double().mean())  # fraction of edges between parts
        self.views = [self._view(data, graph, part == i, data.train_mask & (part == i)) for i in range(n)]
        self.whole = self._view(data, graph, torch.ones_like(data.test_mask), data.test_mask)
        self.size = int(data.train_mask.sum())
        self.batch_size = self.size / n

    def _view(self, data: Any, graph: graphs.Topology, seen: Tensor, counted: Tensor) -> View:
        """Build the subgraph of the nodes in the mask `seen` and their halo. The mask `counted` selects those in the loss."""
        for _ in range(self.halo):
            seen = seen.clone().index_fill_(0, graph.source[seen[graph.target]], True)
        nodes = seen.nonzero()[:, 0]
        counted = counted[nodes].nonzero()[:, 0]
        x = data.x[nodes].to(self.dtype)
        edges = subgraph(graph, nodes).edge_index
        y = data.y[nodes[counted]]
        return View(*(t.to(self.device) for t in (x, edges, counted, y)))

    @cached_property
    def _replicas(self) -> list[Replica]:
        """A copy of the model for each worker, because a layer may cache the first graph that it sees."""
        module = without_cached_graph(self._training.module)  # filled in a task that was pickled before 0.11.0
        return [Replica(module) for _ in range(self.n)]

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
        """Return the task unchanged: each step already uses all training nodes, and a graph is not split into micro-batches."""
        return self

    def initial(self) -> Tensor:
        return self._initial.clone()

    def draw_initial(self, seed: int) -> Tensor:
        """Return the flat parameters (d,) of a model initialised with `seed`."""
        return draw_row(self.model, self.layout, self._factory, seed)

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> tuple[Tensor, Tensor]:
        if self.device.type != "cpu" and len(x) > 1 and is_first_mention("loop", self):
            warn_about_loop(self.gradient_path, stacklevel=2)
        g = torch.empty_like(x)
        losses = x.new_empty(len(x))
        keys = gossip.rng.key(self._seed, "dropout", workers, step).tolist()
        with fork_rng(self.device), torch.enable_grad():
            for i, (worker, key) in enumerate(zip(workers.tolist(), keys)):
                gossip.rng.seed_torch(key, self.device)
                params = self.layout.views(x[i].detach().requires_grad_())
                view = self.views[worker]
                outputs, written = _outputs(self._replicas[worker], params, view, self.buffers[worker])
                self.buffers.update([worker], [written])
                loss = functional.cross_entropy(outputs, view.y, reduction="sum") * (self.n / self.size)
                grads = torch.autograd.grad(loss, list(params.values()), allow_unused=True)
                self.layout.flatten(zip(params, self.layout.filled(grads, params.values())), out=g[i])
                losses[i] = loss.detach()
        return g, losses

    def estimate_statistics(self, x: Tensor, worker: int, batches: int, buffers: Buffers) -> Buffers:
        """Return `buffers` with BatchNorm statistics estimated for `x` (d,) on a worker's subgraph, its only batch."""
        module = self._replicas[worker].module
        pieces = self.layout.pieces(x.detach().clone())
        return self._replicas[worker].statistics(
            pieces, buffers, [self.views[worker]], lambda view: module(view.x, view.edge_index)
        )

    def get_test_labels(self) -> Tensor:
        """Return the classes of the test nodes."""
        return self.whole.y

    @torch.no_grad()
    def evaluate(self, x: Tensor) -> dict[str, Tensor]:
        """Compute the accuracy and loss of each model in `x` on the test nodes, using the whole graph."""
        row_buffers = buffers_for_rows(self, x)
        y = self.whole.y
        outputs = torch.stack(
            [
                _outputs(self._evaluating, self.layout.views(row), self.whole, buffers)[0]
                for row, buffers in zip(x, row_buffers)
            ]
        )
        loss = torch.stack([functional.cross_entropy(output, y) for output in outputs])
        return {"accuracy": widen(outputs.argmax(-1) == y).mean(1), "loss": loss}


def _outputs(replica: Replica, params: dict[str, Tensor], view: View, buffers: Buffers) -> tuple[Tensor, Buffers]:
    with replica.holding(buffers) as written:
        outputs = functional_call(replica.module, params, (view.x, view.edge_index))
    return outputs[view.counted], written


def _prepare_data(data: Any) -> Any:
    """Return a copy of `data` with labels of shape (N,), and with train and test masks that select only labelled nodes.

    Raises ValueError unless the masks describe a single, non-empty split.
    """
    for name in ("train_mask", "test_mask"):
        mask = getattr(data, name, None)
        if mask is None and name == "test_mask":
            continue
        if mask is None or mask.shape != (data.num_nodes,) or not mask.any() or mask.max() > 1:
            description = (
                "missing" if mask is None else f"of the shape {tuple(mask.shape)}, with {int(mask.sum())} nodes"
            )
            raise ValueError(
                f"data.{name} is {description}, but must be a boolean mask of shape ({data.num_nodes},) that selects at "
                f"least one node. If it has several splits, choose one: data.{name} = data.{name}[:, 0]."
            )
    data = copy.copy(data)
    data.y = data.y.reshape(data.num_nodes)  # OGB uses the shape (N, 1), and floats if NaN marks missing labels
    if data.y.is_floating_point() and not data.y.nan_to_num().frac().any():
        data.y = data.y.nan_to_num(-1).long()
    train = data.train_mask.bool()  # older data sets use uint8
    test = ~train if getattr(data, "test_mask", None) is None else data.test_mask.bool()
    data.train_mask = train & (data.y >= 0)
    data.test_mask = test & (data.y >= 0)
    for name, mask in (("train", data.train_mask), ("test", data.test_mask)):
        if not mask.any():
            raise ValueError(
                f"No {name} node has a label. data.{name}_mask must select at least one node whose label is an integer >= 0."
            )
    return data
