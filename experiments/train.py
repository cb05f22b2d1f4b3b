"""The command: one run, or a sweep with -m, from a Hydra config to a record on disk.

gossip-sgd train recipe=choco_block_sign topology=ring n=16 task=digits
gossip-sgd train -m algorithm=dpsgd,choco topology=ring,torus seed=0,1,2
torchrun --nproc-per-node 4 -m experiments.train launch=blocks n=16

It exits with 0, with 1 after an error, and with 3 after a single run that has diverged.
"""

import contextlib
import os
import shlex
import sys
import traceback
from pathlib import Path
from typing import Any

import hydra
from omegaconf import DictConfig

from experiments.config import command_line, restarts
from experiments.config.schema import CONF
from experiments.record.settings import format_override
from experiments.run_config import RunConfig
from experiments.runners.outcome import under_torchrun

_ENTRY_FILES = ("gossip_sgd/__main__.py", "experiments/console.py", "experiments/train.py")


# What imports torch is imported when a job begins: --help and misspelt words are answered at once.
def run(config: RunConfig, folder: Path, *more: Any, **options: Any) -> Any:
    """One run of a resolved config, recorded in `folder`: see `experiments.jobs.job.run`."""
    from experiments.jobs import job

    return job.run(config, folder, *more, **options)


def _main(cfg: DictConfig) -> float | None:
    from experiments.jobs import job

    return job.main(cfg, CONF)


def _is_own_process() -> bool:
    """Whether Python was started for this command, and not for a script, a notebook or a profiler that calls it.

    New processes would lack what such a caller has set up in this one, and may run the script again.
    """
    first = next(
        Path(frame.filename) for frame in traceback.extract_stack() if "runpy" not in Path(frame.filename).name
    )
    return first.name == "gossip-sgd" or "/".join(first.parts[-2:]) in _ENTRY_FILES


def cli() -> None:
    """`gossip-sgd train`."""
    command_line.prepare_console()
    arguments = [*command_line.name_recipe_file(sys.argv[1:]), *command_line.make_config_path_absolute(sys.argv[1:])]
    sys.argv[1:] = restarts.add_restart_options(command_line.translate_arguments(arguments, CONF))
    processes = contextlib.ExitStack()
    if {"-m", "--multirun"} & set(sys.argv):
        from experiments.config import sweep, swept_options

        sweep.Sweep.processes = processes if _is_own_process() else None
        sys.argv[1:] = swept_options.mark_swept_options(sys.argv[1:], CONF)
    rank = os.environ["RANK"] if under_torchrun() else "0"
    if rank == "0":
        command_line.handle_signals()
    try:
        with command_line.exit_on_hydra_error(), command_line.use_own_loader(), processes:
            hydra.main(version_base="1.3", config_path=str(CONF), config_name="train")(_main)()
    except KeyboardInterrupt as stop:
        from experiments.config import sweep

        code = command_line.find_exit_code(stop)
        if sweep.Sweep.folder is not None:
            print(f"\n{sweep.summarize_sweep(sweep.Sweep.folder)}", flush=True)
            option = shlex.quote(format_override("hydra.sweep.dir", str(sweep.Sweep.folder)))
            print(f"interrupted: the same command with {option} continues the sweep", file=sys.stderr, flush=True)
        elif rank == "0":
            print(f"\ninterrupted{''.join(getattr(stop, '__notes__', []))}", file=sys.stderr, flush=True)
        if under_torchrun():
            os._exit(code)
        sys.exit(code)


if __name__ == "__main__":
    cli()
