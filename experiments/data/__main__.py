"""Shows a partition before a run: the samples of each worker, as a table and a picture, and the heterogeneity as a number.

gossip-sgd data task=digits n=8 partition=dirichlet partition.alpha=0.1 out=split.png save=split.json
"""

import sys
from collections.abc import Sequence
from pathlib import Path

from hydra.utils import instantiate
from omegaconf import OmegaConf

from experiments.config import command_line
from experiments.config.options import config, separated
from experiments.data.heterogeneity import heterogeneity
from experiments.data.picture import draw
from experiments.data.protocols import HasPartition, Task, report_of, supports
from experiments.data.split_file import save

USAGE = """gossip-sgd data [any option of experiments.train] [out=split.png] [save=split.json]

Prints the samples of each worker, and how much the workers' gradients differ at the start.

    gossip-sgd data task=csv task.path=data.csv task.target=label n=8 partition=dirichlet partition.alpha=0.1

out=split.png    a picture, .png, .svg or .pdf
save=split.json  the split as a file, for partition=file partition.path=split.json
"""
DEFAULTS = {"out": "", "save": ""}


def main(arguments: Sequence[str]) -> int:
    """Run the command; returns its exit status."""
    if {"-h", "--help"} & set(arguments):
        print(USAGE)
        return 0

    def act() -> None:
        own, options = separated(arguments, DEFAULTS)
        _show(instantiate(OmegaConf.create(config(options)).task), own["out"], own["save"])

    return command_line.exit_status(act)


def _show(task: Task, out: str, split: str) -> None:
    if (out or split) and not supports(task, HasPartition):
        raise ValueError(
            "out=… or save=…, and this task has no samples to split. Choose another task, or leave it out."
        )
    if out and Path(out).suffix not in (".png", ".svg", ".pdf"):
        raise ValueError(f"out={out}: a picture ends in .png, .svg or .pdf. Rename it.")
    print(report_of(task) or "this task has no report")
    print(heterogeneity(task))
    if not supports(task, HasPartition):
        return
    if out:
        draw(task.partition).savefig(out, dpi=150)
        print(f"picture: {out}")
    if split:
        save(task.partition, split)
        print(f"split: {split}")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
