"""Gossip over real distances: the ARPANET of 1969 and GÉANT of 2012, accuracy against simulated seconds.

All-reduce and PowerSGD use the fastest all-reduce algorithm, over the shortest paths. The learning rates and γ are those of the
recipes, which were tuned on 16 workers. No method takes local steps, and messages that share a link do not wait for each other.
For tuned baselines such as DiLoCo, see `python -m experiments.studies.benchmark`.

python -m experiments.studies.distances [overrides of both sweeps, for example seed=0 rounds=100]
"""

from experiments.studies import command, compared, sweep

TARGET = 0.9
STUDIES = ("arpanet_1969", "geant_2012")


def main(overrides: list[str]) -> None:
    """Run the sweep on each network, and compare the methods."""
    for study in STUDIES:
        compared(
            study,
            sweep(study, overrides),
            x=["simulated", "megabytes"],
            y=["eval/mean/accuracy", "eval/average/accuracy", "idle/mean"],
            by="recipe",
            target=TARGET,
            plot="eval/mean/accuracy",
            xscale="log",
        )


if __name__ == "__main__":
    command(main)
