"""Measures how long a local step and a message take on this hardware, and writes the cost file that `cost=file` reads.

gossip-sgd calibrate algorithm=dpsgd task=digits n=4 out=cost.yaml
torchrun --nnodes 4 --node-rank $i --master-addr ADDRESS --nproc-per-node 1 -m experiments.calibrate n=4 out=cost.yaml
"""

import sys
from collections.abc import Sequence
from pathlib import Path

from hydra.errors import HydraException
from omegaconf.errors import OmegaConfBaseException

import gossip
from experiments.config.cli.command_line import format_error
from experiments.config.cost_file import format_cost_file, read, summarize_cost
from experiments.config.options import make_config as config_of
from experiments.config.options import parse_number, split_options
from experiments.record.files import printable
from experiments.runners.devices import devices_of
from experiments.runners.processes import launch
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
# This command's options and their defaults. All other arguments go to the run's config.
OWN = {"out": "", "trace": "", "seconds": "1"}


def main(arguments: Sequence[str]) -> int:
    """Run `gossip-sgd calibrate`, and return its exit code."""
    wants_help = bool({"-h", "--help"} & set(arguments))
    if wants_help or not any(argument.startswith("out=") for argument in arguments):
        print(USAGE)
        return 0 if wants_help else 2
    try:
        options, overrides = split_options(arguments, OWN)
        return _calibrate(overrides, options)
    except (ValueError, OSError, HydraException, OmegaConfBaseException, launch.WorkerError) as error:
        print(f"error: {printable(format_error(error), 4000)}", file=sys.stderr)
        return 2


def _calibrate(overrides: Sequence[str], options: dict[str, str]) -> int:
    seconds = parse_number("seconds", options["seconds"], "1")
    rank = 0
    config = config_of(["n=2", *overrides])
    for path in filter(None, (options["out"], options["trace"])):  # before anything is measured
        Path(path).parent.mkdir(parents=True, exist_ok=True)
    if launch.under_torchrun():
        transport = gossip.connect(backend=config["backend"], timeout=120, device=config["device"])
        step_seconds, measured = measure(transport.rank, transport, None, config, seconds)
        rank = transport.rank
        gossip.disconnect()
    else:
        if config["n"] < 2:
            raise ValueError("n=1 has no links to measure. Set n to 2 or more.")
        devices = devices_of(config["device"], config["n"])
        step_seconds, measured = launch.run_processes(
            measure, (config, seconds), config["n"], timeout=120, devices=devices, backend=config["backend"]
        )[0]
    if rank:
        return 0
    Path(options["out"]).write_text(format_cost_file(step_seconds, links(measured), config), encoding="utf-8")
    if options["trace"]:
        lines = [", ".join(f"{s:.6g}" for s in line) for line in zip(*step_seconds)]
        Path(options["trace"]).write_text("# seconds of a local step, a column per worker\n" + "\n".join(lines) + "\n")
    print(summarize_cost(read(options["out"]), len(step_seconds), build(config).task.initial().numel()))
    print(f"cost file: {printable(options['out'])}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
