"""Peak memory of fine-tuning on two simulated workers, against a plain loop over two models. Linux only.

The model is DistilBERT with random weights, so nothing is downloaded. Both sides take three rounds of D-PSGD with AdamW, and
evaluate the averaged model.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

from .harness import Row, at_most

PROBLEM = """
import torch, transformers

def model():
    return transformers.DistilBertForSequenceClassification(transformers.DistilBertConfig())

tokens = torch.randint(1000, 2000, (24, 10), generator=torch.Generator().manual_seed(0))
train = test = tokens, torch.arange(24) % 2
"""
LOOP = f"""{PROBLEM}
models = [model() for _ in range(2)]
optimizers = [torch.optim.AdamW(each.parameters(), 2e-5) for each in models]
for _ in range(3):
    for each, optimizer in zip(models, optimizers):
        each(tokens[:4], labels=train[1][:4]).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        for a, b in zip(*(each.parameters() for each in models)):
            b.copy_(a.lerp_(b, 0.5))
with torch.no_grad():
    models[0].eval()(tokens)
"""
COMMAND = (
    "-m gossip_sgd train task=python task.path=problem.py optimizer=adamw optimizer.lr=2e-5 partition=iid n=2 batch=4 "
    "track=off progress=false"
)
RUNS = {
    "": "rounds=3",
    ", with a checkpoint": "rounds=3 checkpoint_every=3 hydra.run.dir=saved",
    ", resumed": "rounds=5 resume=saved",
}


def measure_peak(arguments: list[str], folder: str) -> float:
    """The peak resident megabytes of Python with these arguments."""
    with tempfile.TemporaryFile() as log:
        env = os.environ | {"OMP_NUM_THREADS": "1"}
        child = subprocess.Popen([sys.executable, *arguments], cwd=folder, env=env, stdout=log, stderr=log)
        _, status, usage = os.wait4(child.pid, 0)
        child.returncode = os.waitstatus_to_exitcode(status)
        if child.returncode:
            log.seek(0)
            raise RuntimeError(log.read().decode()[-2000:])
    return usage.ru_maxrss / 1024


def rows() -> Iterator[Row]:
    if find_spec("transformers") is None:
        return
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "problem.py").write_text(PROBLEM)
        loop = measure_peak(["-c", LOOP], folder)
        for name, options in RUNS.items():
            ours = measure_peak(f"{COMMAND} {options}".split(), folder)
            figure, detail = f"peak memory, DistilBERT on 2 workers{name}", f"{ours:.0f} against {loop:.0f} MB"
            yield at_most(figure, "a plain loop over two models", ours / loop, 1.3, detail)
