"""Small runs in float64 over all algorithms, compressors, clocks, schedulers and faults, whose final numbers are kept.

python -m tests.results.small_runs    rewrites small_runs.json, and prints the runs that have changed

A commit that changes this file's numbers says why. The former result must have been wrong, and the new one tried on real data.
"""

import json
import math
from pathlib import Path

from experiments.train import CONF
from tests.results.training import last_row
from tests.support.examples import find_setup

KEPT = Path(__file__).with_suffix(".json")
COMMON = "task=random_quadratic n=4 dtype=float64 rounds=12 evaluate_every=12 optimizer.lr=0.05"
METRICS = (
    "eval/average/suboptimality",
    "eval/mean/suboptimality",
    "eval/average/loss",
    "consensus/distance",
    "bits",
    "simulated",
)
CLOCK_OPTIONS = {"hybrid": "clock.groups=2", "paced": "clock.interval=0.03"}
STRAGGLER = "cost=stragglers cost.work.factor=3"
DIGITS = "task=digits ~task.standardise task.model.hidden=[8] dtype=float64 epochs=4 partition=dirichlet"


def choices(group):
    return sorted(file.stem for file in (CONF / group).glob("*.yaml"))


def options_of_example(algorithm):
    """The options of the manual's example, with the 16 workers that it is written for, or none if it needs none."""
    setup = find_setup(algorithm)
    if not setup.overrides and setup.local_steps == 1:
        return ""
    return f"n=16 local_steps={setup.local_steps} {setup.overrides}"


def commands():
    """The options of each run. A new file in one of these groups of the config adds one."""
    runs = [f"algorithm={name} scheduler=cosine {options_of_example(name)}" for name in choices("algorithm")]
    runs += [f"algorithm=choco compressor={name} algorithm.gamma=0.2" for name in choices("compressor")]
    runs += [
        f"algorithm=dpsgd clock={name} scheduler=cosine local_steps=2 {STRAGGLER} {CLOCK_OPTIONS.get(name, '')}"
        for name in choices("clock")
        if name != "live"
    ]
    runs += [f"algorithm=diloco interval=0.03 scheduler=cosine optimizer=momentum {STRAGGLER}"]
    runs += [
        f"algorithm=adpsgd scheduler={name} warmup_steps=2 optimizer=momentum {STRAGGLER}"
        for name in choices("scheduler")
    ]
    runs += [
        f"{method} clock=asynchronous scheduler=cosine {STRAGGLER}"
        for method in (
            "algorithm=allreduce",
            "algorithm=sgp",
            "algorithm=gradient_tracking",
            "algorithm=choco compressor=block_sign",
            "algorithm=noloco local_steps=2",
            "algorithm=state_gossip optimizer=momentum",
            "algorithm=dpsgd clock.reweight=true",
        )
    ]
    runs += [
        f"algorithm={method} faults={fault} optimizer=momentum"
        for method in ("dpsgd", "choco compressor=topk", "diloco local_steps=2")
        for fault in ("kill", "rejoin")
    ]
    runs += ["algorithm=dpsgd faults=cut", "algorithm=sgp faults=drop", "algorithm=clipped_gossip attack=sign_flip"]
    runs += [
        f"algorithm={method} optimizer=adamw scheduler=cosine cost=wan"
        for method in (
            "dpsgd overlap=true schedule=one_peer_exponential",
            "dpsgd algorithm.message_dtype=bfloat16 schedule=matchings",
            "choco compressor=block_sign overlap=true",
            "corrected_choco compressor=nearest compressor.bits=3 local_steps=2",
            "diloco local_steps=3 algorithm.message_dtype=int8 overlap=1",
            "diloco local_steps=3 compressor=nearest compressor.bits=4",
            "noloco local_steps=3 compressor=block_sign",
        )
    ]
    runs = [f"{COMMON} {run}" for run in runs]
    # The benchmark's protocol, with digits in place of Fashion-MNIST, which a fresh machine lacks.
    runs += [
        f"study=benchmark budget=null optimizer.lr=0.04 {DIGITS} {method}"
        for method in (
            "algorithm=allreduce accumulate=2",
            "algorithm=choco compressor=block_sign topology=hypercube overlap=true",
            "algorithm=adpsgd topology=hypercube cost=lan cost/work=slow",
        )
    ]
    return {" ".join(run.removeprefix(COMMON).split()): run for run in runs}


def compute(command):
    row = last_row(command)
    return {key: float(row[key]) for key in METRICS if key in row and math.isfinite(row[key])}


def agree(found, kept):
    """Up to what another processor's order of additions can change."""
    return found.keys() == kept.keys() and all(
        math.isclose(found[k], kept[k], rel_tol=1e-7, abs_tol=1e-12) for k in kept
    )


def load():
    return json.loads(KEPT.read_text(encoding="utf-8"))


if __name__ == "__main__":
    former, lines = load(), []
    for name, command in commands().items():
        found = compute(command)
        if name in former and agree(found, former[name]):
            found = former[name]
        else:
            print(f"{name}: {former.get(name, 'new')} → {found}")
        lines.append(f" {json.dumps(name)}: {json.dumps(found)}")
    KEPT.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")
