"""Exports the averaged model of a checkpoint as an ordinary state dict.

gossip-sgd export runs/latest out=model.pt
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from experiments.config import command_line, former_defaults
from experiments.config.options import config, replace_config_dir, separated

USAGE = """gossip-sgd export CHECKPOINT... [out=model.pt] [task options]

Writes the average of the workers' models, for model.load_state_dict(torch.load("model.pt")).

CHECKPOINT    the folder of a run with checkpoint_every, or a file of gossip.save; under FSDP2, the file of each group
out=model.pt  the file to write
task=...      the task options of the run. Its model supplies frozen parameters, and names for older checkpoints, and
              BatchNorm's statistics are estimated on its training data (unless the run pooled them)
"""


def main(arguments: Sequence[str]) -> int:
    """Run the command; returns its exit status."""
    if {"-h", "--help"} & set(arguments):
        print(USAGE)
        return 0

    def act() -> None:
        words = replace_config_dir(arguments)
        paths = [word for word in words if "=" not in word or os.path.exists(word)]
        if not paths:
            raise ValueError(
                "No checkpoint was given. Name a run or a file: gossip-sgd export runs/latest out=model.pt"
            )
        own, options = separated([word for word in words if word not in paths], {"out": "model.pt"})
        _export(paths, own["out"], options)

    return command_line.exit_status(act)


def _export(paths: list[str], out: str, options: Sequence[str]) -> None:
    import torch  # here, as --help does not need it

    import gossip
    from experiments.data.building import task_of
    from experiments.data.protocols import model_of
    from experiments.runners.saving import with_estimated_statistics
    from gossip.checkpoint.draft import replacing
    from gossip.checkpoint.exporting import find_files
    from gossip.checkpoint.storage import read_shards

    composed = config(options) if options else None
    task = task_of(composed) if composed else None
    files = find_files(paths, out)
    weights = gossip.export(files, model=None if task is None else model_of(task))
    has_batchnorm = any(key.endswith("running_var") for key in weights)
    if has_batchnorm and composed and task is not None:
        as_run = former_defaults.restore(
            composed, former_defaults.of_run(read_shards(files[0])[0].get("run", {})), options
        )
        if as_run["batchnorm"] == "estimate":
            weights = with_estimated_statistics(task, weights)
    with replacing(Path(out)) as file:
        torch.save(weights, file)
    print(f"{out}: the averaged model, {len(weights)} tensors")
    if has_batchnorm and task is None:
        print("note: BatchNorm's statistics are pooled. To estimate them as the run did, add the run's task options.")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
