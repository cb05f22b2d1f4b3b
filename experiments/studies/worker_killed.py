"""The effect of a killed worker on accuracy, with IID and with heterogeneous data, simulated and in real processes.

Eight workers train on a ring, and worker 1 dies at half time. The metric is the mean accuracy of the workers that are alive.

python -m experiments.studies.worker_killed [overrides of all runs, for example seed=0 rounds=100]
"""

import time
from pathlib import Path

import torch

from experiments import train
from experiments.config.options import make_config
from experiments.record import records
from experiments.studies import command

SEEDS = (0, 1)
ACCURACY = "eval/mean/accuracy"
DATA = {"IID data": ["partition=iid"], "Dirichlet(0.1)": ["partition=dirichlet", "partition.alpha=0.1"]}


def runs(rounds: int) -> dict[str, list[str]]:
    """The overrides of each way a run may go."""
    die = ["faults=kill", f"faults.round={rounds // 2}"]
    back = ["faults=rejoin", f"faults.round={rounds // 2}", f"faults.back={3 * rounds // 4}"]
    return {
        "no failure": [],
        "killed": die,
        "killed, real processes": [*die, "launch=workers"],
        "killed, live clock": [*die, "launch=workers", "clock=live"],
        "killed, restarted later": back,
    }


def sweep(folder: Path, overrides: list[str]) -> dict[str, dict[str, list[list[tuple[int, float]]]]]:
    """Data → way → for each seed the accuracy by round; real processes with the first seed only."""
    found: dict[str, dict[str, list[list[tuple[int, float]]]]] = {}
    common = make_config(["study=worker_killed", *overrides])
    seeds = [common["seed"]] if any(word.startswith("seed=") for word in overrides) else SEEDS
    for data, split in DATA.items():
        for way, more in runs(common["rounds"]).items():
            for seed in seeds if "launch=workers" not in more else seeds[:1]:
                chosen = ["study=worker_killed", f"seed={seed}", *split, *more, *overrides]
                place = folder / data / way / str(seed)
                train.run(make_config(chosen), place)
                rows = records.read(place).rows
                found.setdefault(data, {}).setdefault(way, []).append([(r["round"], r[ACCURACY]) for r in rows])
    return found


def table(found: dict[str, dict[str, list[list[tuple[int, float]]]]]) -> str:
    """The last accuracies, mean over seeds, in percent."""
    lines = [f"{'accuracy at the end, %':26}" + "".join(f"{data:>16}" for data in found)]
    for way in next(iter(found.values())):
        ends = [torch.tensor([curve[-1][1] for curve in ways[way]]).mean() for ways in found.values()]
        lines.append(f"{way:26}" + "".join(f"{100 * float(end):16.1f}" for end in ends))
    return "\n".join(lines)


def draw(found: dict[str, dict[str, list[list[tuple[int, float]]]]], path: Path) -> None:
    """A panel for each kind of data."""
    import matplotlib.pyplot as plt

    figure, panels = plt.subplots(1, len(found), figsize=(11, 4), sharey=True, layout="constrained")
    for panel, (data, ways) in zip(panels, found.items()):
        for way, curves in ways.items():
            common = sorted(set.intersection(*({round for round, _ in curve} for curve in curves)))
            mean = [sum(dict(curve)[round] for curve in curves) / len(curves) for round in common]
            panel.plot(common, mean, label=way, linestyle="--" if len(curves) == 1 else "-")
        panel.set(title=data, xlabel="round", ylabel="mean accuracy of the workers")
        panel.grid(alpha=0.3)
    panels[-1].legend()
    figure.savefig(path, dpi=150)
    plt.close(figure)


def main(overrides: list[str]) -> None:
    """Run, print the table, draw the figure."""
    torch.set_num_threads(1)
    folder = Path("runs/worker_killed") / time.strftime("%Y-%m-%d_%H-%M-%S")
    found = sweep(folder, overrides)
    print(table(found))
    draw(found, folder / "worker_killed.png")
    print(f"figure: {folder / 'worker_killed.png'}")


if __name__ == "__main__":
    command(main)
