"""Exports the average model of a checkpoint as an ordinary state dict.

gossip-sgd export runs/latest out=model.pt
"""

import sys
from collections.abc import Sequence
from pathlib import Path

from hydra.utils import instantiate
from omegaconf import OmegaConf

from experiments.config import command_line
from experiments.config.options import config, separated

USAGE = """gossip-sgd export CHECKPOINT... [out=model.pt] [task options]

Writes the average of the workers' models, for model.load_state_dict(torch.load("model.pt")).

CHECKPOINT    the folder of a run with checkpoint_every, or a file of gossip.save; under FSDP2, the file of each group
out=model.pt  the file to write
task=...      the task options of the run, whose model supplies frozen parameters, and names for older checkpoints
"""


def main(arguments: Sequence[str]) -> int:
    """Run the command; returns its exit status."""
    if {"-h", "--help"} & set(arguments):
        print(USAGE)
        return 0
    paths = [word for word in arguments if "=" not in word or Path(word).exists()]

    def act() -> None:
        if not paths:
            raise ValueError(
                "No checkpoint was given. Name a run or a file: gossip-sgd export runs/latest out=model.pt"
            )
        own, options = separated([word for word in arguments if word not in paths], {"out": "model.pt"})
        _export(paths, own["out"], options)

    return command_line.exit_status(act)


def _export(paths: list[str], out: str, options: Sequence[str]) -> None:
    import gossip  # here, as it imports torch, which --help does not need
    from experiments.runners.saving import model_of

    model = model_of(instantiate(OmegaConf.create(config(options)).task)) if options else None
    weights = gossip.export(paths, out, model=model)
    print(f"{out}: the average model, {len(weights)} tensors")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
