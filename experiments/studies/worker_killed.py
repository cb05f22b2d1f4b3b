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
_Curves = dict[str, dict[str, list[list[tuple[int, float]]]]]  # data split → scenario → seed → (round, accuracy) pairs


def runs(rounds: int) -> dict[str, list[str]]:
    """Return the overrides of each failure scenario, by name."""
    kill = ["faults=kill", f"faults.round={rounds // 2}"]
    rejoin = ["faults=rejoin", f"faults.round={rounds // 2}", f"faults.back={3 * rounds // 4}"]
    return {
        "no failure": [],
        "killed": kill,
        "killed, real processes": [*kill, "launch=workers"],
        "killed, live clock": [*kill, "launch=workers", "clock=live"],
        "killed, restarted later": rejoin,
    }


def sweep(folder: Path, overrides: list[str]) -> _Curves:
    """Run every failure scenario on every data split, and return each seed's accuracy curve.

    Scenarios with real processes run only with the first seed.
    """
    curves: _Curves = {}
    common = make_config(["study=worker_killed", *overrides])
    seeds = [common["seed"]] if any(override.startswith("seed=") for override in overrides) else SEEDS
    for data, split in DATA.items():
        for scenario, faults in runs(common["rounds"]).items():
            scenario_seeds = seeds[:1] if "launch=workers" in faults else seeds
            for seed in scenario_seeds:
                arguments = ["study=worker_killed", f"seed={seed}", *split, *faults, *overrides]
                run_folder = folder / data / scenario / str(seed)
                train.run(make_config(arguments), run_folder)
                curve = [(row["round"], row[ACCURACY]) for row in records.read(run_folder).rows]
                curves.setdefault(data, {}).setdefault(scenario, []).append(curve)
    return curves


def table(found: _Curves) -> str:
    """Format a table of the final accuracies in percent, averaged over seeds."""
    lines = [f"{'accuracy at the end, %':26}" + "".join(f"{data:>16}" for data in found)]
    for scenario in next(iter(found.values())):
        accuracies = [
            torch.tensor([curve[-1][1] for curve in scenarios[scenario]]).mean() for scenarios in found.values()
        ]
        lines.append(f"{scenario:26}" + "".join(f"{100 * float(accuracy):16.1f}" for accuracy in accuracies))
    return "\n".join(lines)


def draw(found: _Curves, path: Path) -> None:
    """Plot accuracy against rounds, with a panel for each data split, and save the figure to `path`."""
    import matplotlib.pyplot as plt

    figure, panels = plt.subplots(1, len(found), figsize=(11, 4), sharey=True, layout="constrained")
    for panel, (data, scenarios) in zip(panels, found.items()):
        for scenario, curves in scenarios.items():
            common = sorted(set.intersection(*({round for round, _ in curve} for curve in curves)))
            mean = [sum(dict(curve)[round] for curve in curves) / len(curves) for round in common]
            panel.plot(common, mean, label=scenario, linestyle="--" if len(curves) == 1 else "-")
        panel.set(title=data, xlabel="round", ylabel="mean accuracy of the workers")
        panel.grid(alpha=0.3)
    panels[-1].legend()
    figure.savefig(path, dpi=150)
    plt.close(figure)


def main(overrides: list[str]) -> None:
    """Run all scenarios, print the table, and save the figure."""
    torch.set_num_threads(1)
    folder = Path("runs/worker_killed") / time.strftime("%Y-%m-%d_%H-%M-%S")
    curves = sweep(folder, overrides)
    print(table(curves))
    draw(curves, folder / "worker_killed.png")
    print(f"figure: {folder / 'worker_killed.png'}")


if __name__ == "__main__":
    command(main)
