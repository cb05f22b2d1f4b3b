"""All-reduce, D-PSGD, AD-PSGD and CHOCO-SGD train a ResNet with BatchNorm on Fashion-MNIST, in half an hour on one core.

python -m experiments.studies.fashion_ring [overrides of the sweep, for example epochs=20 seed=0,1,2]
"""

from pathlib import Path

from experiments.compare import compare
from experiments.studies import command, sweep

STUDY = "fashion_ring"


def report(folder: Path) -> None:
    """Print the table that compares the runs in `folder`, and save their figure there."""
    comparison = compare(
        folder,
        x=["epoch", "megabytes"],
        y=["eval/average/accuracy", "eval/mean/accuracy", "eval/worst/accuracy"],
        by="recipe",
        plot="eval/average/accuracy",
    )
    print(comparison.table(), *comparison.notes, sep="\n")
    # The y axis leaves out the untrained model, which would make the methods look alike.
    trained = [
        row["eval/average/accuracy"] for runs in comparison.members.values() for run in runs for row in run.rows[1:]
    ]
    assert comparison.figure is not None
    for panel in comparison.figure.axes:
        panel.set_ylim(min(trained) - 0.01, max(trained) + 0.01)
    comparison.figure.savefig(folder / f"{STUDY}.png", dpi=150)
    print(f"figure: {folder / STUDY}.png")


def main(overrides: list[str]) -> None:
    """Run the sweep, and compare the methods."""
    report(sweep(STUDY, overrides))


if __name__ == "__main__":
    command(main)
