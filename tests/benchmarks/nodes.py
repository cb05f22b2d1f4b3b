"""Ten workers with a cached GCN on a made-up graph of ogbn-arxiv's size, beside a plain script. Linux only."""

import resource
import tempfile
import time
from collections.abc import Iterator

import torch
from torch.nn import functional

from graphs.pyg import import_pyg

from .harness import Row, at_most, in_a_process

NODES, EDGES, FEATURES, CLASSES = 169_343, 1_166_243, 128, 40
pyg = import_pyg()


def make_graph():
    """Draw citations with hubs but no communities, which is the hard case for a split."""
    torch.manual_seed(0)
    citing = torch.cat([torch.arange(NODES), torch.multinomial(torch.empty(NODES).exponential_(), EDGES - NODES, True)])
    cited = torch.multinomial(torch.arange(1.0, NODES + 1) ** -0.66, EDGES, True)
    edges = pyg.utils.to_undirected(pyg.utils.remove_self_loops(torch.stack([citing, cited]))[0])
    x = torch.randn(NODES, FEATURES)
    return pyg.data.Data(x, edges, y=x[:, :CLASSES].argmax(1, keepdim=True), train_mask=torch.rand(NODES) < 0.54)


def make_model():
    return pyg.nn.GCN(FEATURES, 16, 2, CLASSES, dropout=0.5, norm="batch", cached=True)


def peak_megabytes() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def plain() -> tuple[float, float]:
    """Return the processor seconds of a step with a filled cache, and the peak memory."""
    torch.set_num_threads(1)
    data = make_graph()
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    seconds = []
    for _ in range(3):
        start = time.process_time()
        optimizer.zero_grad()
        scores = model(data.x, data.edge_index)
        functional.cross_entropy(scores[data.train_mask], data.y[data.train_mask, 0]).backward()
        optimizer.step()
        seconds.append(time.process_time() - start)
    return min(seconds), peak_megabytes()


def decentralized() -> tuple[float, float, list[float]]:
    """Train, save and resume. Return the processor seconds before the first round, the peak memory and the training losses."""
    torch.set_num_threads(1)
    data = make_graph()
    start = time.process_time()
    import experiments
    from experiments.data.tasks.nodes import Nodes

    round_starts = []

    class Timed(Nodes):
        def gradient(self, x, workers, step):
            if len(workers) == self.n:
                round_starts.append(time.process_time())
            return super().gradient(x, workers, step)

    with tempfile.TemporaryDirectory() as folder:
        task = Timed(data, 10, make_model, split_by="metis")
        options = {"optimizer": "adam", "lr": 0.01, "checkpoint_every": 1, "folder": folder, "progress": False}
        saved = experiments.run(task, rounds=1, **options)
        resumed = experiments.run(task, rounds=2, resume=str(saved.folder), **options)
    return round_starts[0] - start, peak_megabytes(), [saved["train/loss"], resumed["train/loss"]]


def rows() -> Iterator[Row]:
    step, plain_memory = in_a_process("nodes.plain()")
    start, memory, (saved, resumed) = in_a_process("nodes.decentralized()")
    yield at_most(
        "time to the first round, large graph", "a plain step", start / step, 20, f"{start:.1f} s, {step:.2f} s"
    )
    detail = f"{memory:.0f} MB, {plain_memory:.0f} MB"
    yield at_most("peak memory, large graph", "a plain script", memory / plain_memory, 2, detail)
    yield at_most("training loss after resuming, large graph", "that before saving", resumed / saved, 1)
