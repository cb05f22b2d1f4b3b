"""All-reduce, D-PSGD, AD-PSGD and CHOCO-SGD train a ResNet with BatchNorm on Fashion-MNIST, in half an hour of one core.

python -m experiments.studies.fashion_ring [overrides of the sweep, for example epochs=20 seed=0,1,2]
"""

from pathlib import Path

from experiments.studies import command, compared, sweep

STUDY = "fashion_ring"


def report(folder: Path) -> None:
    """The table and the figure of the records in a folder."""
    compared(
        STUDY,
        folder,
        x=["epoch", "megabytes"],
        y=["eval/average/accuracy", "eval/mean/accuracy", "eval/worst/accuracy"],
        by="recipe",
        plot="eval/average/accuracy",
    )


def main(overrides: list[str]) -> None:
    """Sweep and compare."""
    report(sweep(STUDY, overrides))


if __name__ == "__main__":
    command(main)
