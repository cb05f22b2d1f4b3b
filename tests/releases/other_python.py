"""Scripts whose runs of seeds 0 and 1 release 0.20.0 has stored under Python 3.11. To store them, run there:

PYTHONPATH=PATH/TO/tests/releases python -m other_python
"""

import contextlib
import sys
import tarfile
import tempfile
from pathlib import Path
from types import ModuleType

ARCHIVE = Path(__file__).with_name("former_programs") / "python-3.11.tar.xz"
START = """
import dataclasses, torch, experiments, gossip
from torch import nn
from torch.nn.functional import cross_entropy
x = torch.arange(72.0).view(24, 3).sin()
data = x, x.argmax(1)
def sweep(*objects, over={}, **options):
    over = {**over, "seed": SEEDS}
    if "resume" not in OPTIONS:
        return experiments.sweep(*objects, over=over, **options, **OPTIONS)
    first = {key: values[0] for key, values in over.items()}
    return experiments.run(*objects, **first, **options, **OPTIONS)
"""
# name → (the number of settings, the script)
SCRIPTS = {
    "built in": (1, "sweep('logreg', data, data)"),
    "lambda": (1, "sweep(lambda: nn.Linear(3, 3), data, data)"),
    "closure": (
        2,
        """
losses = [lambda o, y, e=e: cross_entropy(o, y, label_smoothing=e) for e in (0.0, 0.5)]
sweep('logreg', data, data, over={'loss': losses})
""",
    ),
    "two lambdas": (
        2,
        "sweep('logreg', data, data, over={'loss': [lambda o, y: cross_entropy(o, y), lambda o, y: 2 * cross_entropy(o, y)]})",
    ),
    "scheduled": (
        1,
        """
decay = lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
sweep('logreg', data, data, optimizer=gossip.scheduled(lambda weights: torch.optim.SGD(weights, lr=0.1), decay))
""",
    ),
    "problem": (
        2,
        """
class Damped(gossip.Method):
    factor: float = 0.5
    def round(self, s, run): s.x = run.mix(s.x - self.factor * run.lr * run.grad(s.x))
problem = gossip.Problem(lambda x, i: (x - i).square().sum() / 2, n=4, x0=torch.zeros(3))
sweep(problem, over={'algorithm': [Damped(), gossip.DPSGD()]})
""",
    ),
    "nodes": (
        1,
        """
from experiments.data.tasks.nodes import Nodes
from graphs.pyg import import_pyg; import_pyg()
from torch_geometric.data import Data
class Net(nn.Linear):
    def forward(self, x, edge_index): return super().forward(x).tanh()
edges = torch.stack([torch.arange(24), torch.arange(24).roll(1)])
masks = {'train_mask': torch.arange(24) % 2 == 0, 'test_mask': torch.arange(24) % 2 == 1}
graph = Data(x=x, y=data[1], edge_index=edges, **masks)
sweep(Nodes(graph, 4, lambda inputs, classes: Net(3, 3), part=torch.arange(24) // 6))
""",
    ),
}


def execute(script, seeds, folder, **options):
    """Run a script as a new `__main__`, and return the folders of its runs. With `resume`, only its first run is made."""
    module = ModuleType("__main__")
    module.SEEDS = list(seeds)
    module.OPTIONS = {"n": 4, "rounds": 2, "checkpoint_every": 2, "progress": False, "audit": False, "track": "off"}
    module.OPTIONS |= {"folder": folder, **options}
    main, sys.modules["__main__"] = sys.modules["__main__"], module
    try:
        exec(START + script, vars(module))
    finally:
        sys.modules["__main__"] = main
    return sorted({file.parent.resolve() for file in Path(folder).rglob("run.json")})


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch), tarfile.open(ARCHIVE, "w:xz") as tar:
        for name, (_, script) in SCRIPTS.items():
            for index, run in enumerate(execute(script, (0, 1), name)):
                for file in ("metrics.jsonl", "run.json", "checkpoint.pt")[: 2 if index else 3]:
                    tar.add(run / file, f"{name}/{index}/{file}")
