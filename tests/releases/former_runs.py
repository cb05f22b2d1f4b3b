"""Sweeps that rely on a default which has changed since, with what their release gives for more seeds and more rounds.

To store one, run this in a checkout of its release:

    PYTHONPATH=. python PATH/TO/former_runs.py NAME
"""

import json
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

FOLDER = Path(__file__).parent / "former_sweeps"
COMMON = "n=4 dtype=float64 evaluate_every=2 checkpoint_every=2 track=off progress=false"
RESNET = "task=digits task/model=resnet task.model.norm=batch task.model.depth=8 task.model.width=4"
# name: the commit of the release, its options, and its algorithms
CASES = {
    "schedule_seed": ("1e8ff46", "task=quadratic schedule=matchings", "dpsgd"),
    "paper_compressor": ("4bef6b6", "task=quadratic local_steps=2", "sparseloco"),
    "optional_compressor": ("3d27f86", "task=quadratic compressor=sign local_steps=2", "choco,diloco,noloco"),
    "batchnorm": ("3d27f86", f"{RESNET} batch=8", "dpsgd"),
    "handshake": ("9423c22", "task=digits n=2 clock=live cost=wan cost.links.latency=0.002", "adpsgd"),
    "rescale": ("74568f2", "task=quadratic scheduler=exponential scheduler.gamma=0.7", "extra"),
    "recipe_rate": ("74568f2", "task=quadratic recipe=dpsgd optimizer=adam", "dpsgd"),
    "one_graph": ("1928a76", "task=quadratic topology=erdos_renyi topology.p=0.6", "dpsgd"),
}
METRICS = ("eval/average/suboptimality", "eval/average/loss", "consensus/distance", "bits")


def options(name):
    return f"{COMMON} {CASES[name][1]}".split()


def sweep(name, folder, seeds, rounds=2):
    """The words of the command that begins or continues the sweep."""
    words = [*options(name), f"algorithm={CASES[name][2]}", f"rounds={rounds}", f"seed={seeds}"]
    return ["-m", *words, f"hydra.sweep.dir={folder}"]


def results(run):
    """{"algorithm seed round": metrics} of the record in a folder."""
    header, *rows = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    name = f"{header['config']['algorithm']['_target_']} {header['config']['seed']}"
    return {f"{name} {row['round']}": [row[key] for key in METRICS if key in row] for row in rows}


def store(name):
    with tempfile.TemporaryDirectory() as scratch, tarfile.open(FOLDER / f"{name}.tar.xz", "w:xz") as tar:
        for words in (sweep(name, "sweep", "1"), sweep(name, "longer", "1,2", rounds=4), sweep(name, "wider", "1,2")):
            subprocess.run([sys.executable, "-m", "experiments.train", *words], cwd=scratch, check=True, timeout=600)
        # The short runs come last, as a live run's last evaluation follows its final rounds.
        runs = [*Path(scratch).glob("longer/[0-9]"), *Path(scratch).glob("wider/[0-9]")]
        expected = {key: value for run in runs for key, value in results(run).items()}
        Path(scratch, "expected.json").write_text(json.dumps(expected))
        for file in sorted(Path(scratch).rglob("*")):
            kept = file.suffix == ".json" or file.name in ("metrics.jsonl", "checkpoint.pt", "overrides.yaml")
            if kept and {"longer", "wider"}.isdisjoint(file.parts):
                tar.add(file, file.relative_to(scratch))


if __name__ == "__main__":
    store(sys.argv[1])
