"""The console command `gossip-sgd`. Each subcommand runs a module, as `python -m` does."""

import runpy
import sys

from experiments import __version__
from experiments.config.cli import tab_completion

# subcommand: (module, summary)
COMMANDS = {
    "train": ("experiments.train", "train once, or run a sweep with -m"),
    "compare": ("experiments.compare", "compare recorded runs in a table and a figure"),
    "tune": ("experiments.tune", "search learning rates and other options"),
    "graphs": ("graphs", "inspect, draw and design communication graphs"),
    "consensus": ("experiments.consensus", "predict the rounds and bytes that methods need to agree on a graph"),
    "plan": ("experiments.plan", "choose a method and a graph for a network"),
    "data": ("experiments.data", "show or save how data are split among workers, or tokenise text"),
    "watch": ("experiments.watch", "show the progress of a run or a sweep"),
    "export": ("experiments.export", "write the averaged model of a checkpoint as a state dict"),
    "calibrate": ("experiments.calibrate", "measure compute and link times for simulations"),
    "store": ("gossip.membership.store", "run the rendezvous store of an elastic run"),
    "doctor": ("experiments.doctor", "check the devices and the network of a machine or a cluster"),
    "studies": ("experiments.studies", "recompute published results and compare them with the papers"),
}
_MAIN_COMMANDS = ("train", "compare", "tune", "graphs", "consensus")


def usage() -> str:
    """Return the text of `gossip-sgd --help`."""
    rows = {name: f"  {name:<11}{summary}\n" for name, (_, summary) in COMMANDS.items()}
    main_rows = "".join(rows[name] for name in _MAIN_COMMANDS)
    other_rows = "".join(row for name, row in rows.items() if name not in _MAIN_COMMANDS)
    return (
        "usage: gossip-sgd COMMAND [key=value ...]\n       gossip-sgd --version\n\n"
        f"main commands:\n{main_rows}\nother commands:\n{other_rows}\n"
        "gossip-sgd COMMAND --help lists the options of a command."
    )


def main() -> int:
    """Run the subcommand named in `sys.argv`, and return the exit code."""
    name = sys.argv[1] if sys.argv[1:] else None
    if name in (None, "-h", "--help"):
        print(usage())
        return 0 if name else 2
    if name == "--version":
        print(f"gossip-sgd {__version__}")
        return 0
    if name in tab_completion.FLAGS:  # the shell calls the program without a subcommand
        if (words := tab_completion.complete_subcommand(sys.argv[2:], list(COMMANDS))) is not None:
            print(*words)
            return 0
        name = "train"
        sys.argv.insert(1, name)
    if name not in COMMANDS:
        print(f"error: {name!r} is not a command. Choose from {', '.join(COMMANDS)}.", file=sys.stderr)
        return 2
    del sys.argv[1]
    runpy.run_module(COMMANDS[name][0], run_name="__main__", alter_sys=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
