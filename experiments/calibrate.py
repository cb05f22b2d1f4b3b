"""Measure what a local step and a message really take here, and write the cost file that `cost=file` reads.

gossip-sgd calibrate algorithm=dpsgd task=digits n=4 out=cost.yaml
torchrun --nnodes 4 --node-rank $i --master-addr ADDRESS --nproc-per-node 1 -m experiments.calibrate n=4 out=cost.yaml
"""

import sys
from collections.abc import Sequence
from pathlib import Path

from hydra.errors import HydraException
from omegaconf.errors import OmegaConfBaseException

import gossip
from experiments.config.command_line import format_error
from experiments.config.cost_file import format_cost_file, read, summarize_cost
from experiments.config.options import make_config as config_of
from experiments.config.options import parse_number, split_options
from experiments.record.files import printable
from experiments.runners import launch
from experiments.runners.devices import devices_of
from experiments.runners.timing import measure, steps
from experiments.runners.trainer import build
from gossip.cost.measured import Measured, exchanges, links

__all__ = ["Measured", "exchanges", "links", "main", "read", "steps"]

USAGE = """gossip-sgd calibrate out=cost.yaml [trace=steps.csv] [seconds=1] [any option of gossip-sgd train]

The command measures how long a run's local steps (gradient, optimizer, compression) and the messages between its n workers
take. Each worker runs in its own process, on this machine or on the hosts of torchrun. The command writes the times to a cost
file, from which a simulation computes its simulated seconds:

    gossip-sgd train cost=file cost.path=cost.yaml …

out=cost.yaml     The cost file to write.
trace=steps.csv   Also writes the duration of every step in seconds, with one column per worker, for cost/work=trace.
seconds=1         The approximate time limit of each measurement.
"""
OWN = {"out": "", "trace": "", "seconds": "1"}


def main(arguments: Sequence[str]) -> int:
    """The command; returns its exit status."""
    if {"-h", "--help"} & set(arguments) or not any(a.startswith("out=") for a in arguments):
        print(USAGE)
        return 0 if {"-h", "--help"} & set(arguments) else 2
    try:
        own, options = split_options(arguments, OWN)
        return _calibrated(options, own)
    except (ValueError, OSError, HydraException, OmegaConfBaseException, launch.WorkerError) as error:
        print(f"error: {printable(format_error(error), 4000)}", file=sys.stderr)
        return 2


def _calibrated(options: Sequence[str], own: dict[str, str]) -> int:
    seconds, rank = parse_number("seconds", own["seconds"], "1"), 0
    config = config_of(["n=2", *options])
    for path in filter(None, (own["out"], own["trace"])):  # before anything is measured
        Path(path).parent.mkdir(parents=True, exist_ok=True)
    if launch.under_torchrun():
        transport = gossip.connect(backend=config["backend"], timeout=120, device=config["device"])
        every, measured = measure(transport.rank, transport, None, config, seconds)
        rank = transport.rank
        gossip.disconnect()
    else:
        if config["n"] < 2:
            raise ValueError("n=1 has no links to measure, and links need two workers. Give n=2 or more.")
        devices = devices_of(config["device"], config["n"])
        every, measured = launch.run_processes(
            measure, (config, seconds), config["n"], timeout=120, devices=devices, backend=config["backend"]
        )[0]
    if rank:
        return 0
    Path(own["out"]).write_text(format_cost_file(every, links(measured), config), encoding="utf-8")
    if own["trace"]:
        lines = [", ".join(f"{s:.6g}" for s in line) for line in zip(*every)]
        Path(own["trace"]).write_text("# seconds of a local step, a column per worker\n" + "\n".join(lines) + "\n")
    print(summarize_cost(read(own["out"]), len(every), build(config).task.initial().numel()))
    print(f"cost file: {printable(own['out'])}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
