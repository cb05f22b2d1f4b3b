"""Stragglers: one worker of 16 is 2, 10 or 100 times slower; accuracy against seconds.

All-reduce and D-PSGD run in synchronous rounds. Their asynchronous counterparts are a parameter server and AD-PSGD.

Messages take no time. So with a straggler that is s times slower, asynchrony raises the throughput by s (n − 1 + 1/s)/n (Lian
et al. 2018, arXiv 1710.06952): 1.94, 9.4 and 94 at n = 16. The speed-up in time to an accuracy is smaller, because gradients are
stale and the slow worker takes fewer steps. Free messages favour the server, whose network card would carry all traffic.
`python -m experiments.studies.benchmark` has a straggler on a WAN, with DiLoCo in rounds of equal time as a baseline.

python -m experiments.studies.stragglers [overrides of the sweep, for example seed=0]
"""

from experiments.studies import command, compared, sweep

TARGET = 0.9
STUDY = "stragglers"


def main(overrides: list[str]) -> None:
    """Run the sweep, and compare the methods."""
    compared(
        STUDY,
        sweep(STUDY, overrides),
        x="simulated",
        y=["eval/average/accuracy", "eval/mean/accuracy", "idle/mean", "idle/worst"],
        by=["recipe", "clock", "cost.work.factor"],
        target=TARGET,
        plot="eval/average/accuracy",
        xscale="log",
    )


if __name__ == "__main__":
    command(main)
