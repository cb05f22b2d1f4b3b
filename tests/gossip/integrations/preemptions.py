"""Preempts a framework's run under torchrun at seeded random moments, resumes it each time, and checks its final model.

    python -m tests.gossip.integrations.preemptions SIGNALS SEED [FRAMEWORK/METHOD ...]

The run has four ranks on a ring, one of them slow. torchrun and its ranks are forked, so the frameworks are imported only once.
"""

import contextlib
import multiprocessing
import os
import random
import signal
import socket
import sys
import tempfile
import time
from pathlib import Path

import psutil
import torch
import torch.distributed.run

from tests.gossip.integrations import preempted_script as script
from tests.support import import_for_good, until
from tests.support.accelerator import failure

IMPORTS = ("torch._dynamo", "gossip.integrations.transformers", "gossip.integrations.lightning")
CASES = [f"{framework}/{method}" for method in script.METHODS for framework in script.FRAMEWORKS]
RANKS = range(script.SIZE)
ENDINGS = {
    "trainer": "returned",
    "accelerate": "SystemExit(143)",
    "lightning": "SIGTERMException(None)",
    "slurm": "SIGTERMException(None)",
}


def run_torchrun(case, folder, steps):
    with (folder / "log").open("a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    with socket.socket() as free:  # The rendezvous of --standalone would double the cost of a start.
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    options = f"--master-addr 127.0.0.1 --master-port {port} --nproc-per-node {script.SIZE} --start-method fork"
    options += " --shutdown-timeout 120 --run-path"
    torch.distributed.run.main([*options.split(), script.__file__, *case.split("/"), str(folder), str(steps)])


@contextlib.contextmanager
def start_job(case, folder, steps, ending="returned"):
    """Yield the process of torchrun. After the block, wait for it, and check how its ranks have ended."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "scontrol").write_text("#!/bin/sh\nprintf . >> requeues\n")
    (folder / "scontrol").chmod(0o755)
    for rank in RANKS:
        (folder / f"ending-{rank}").write_text("failed")
        (folder / f"pid-{rank}").unlink(missing_ok=True)
    job = multiprocessing.get_context("fork").Process(target=run_torchrun, args=(case, folder, steps))
    job.start()
    try:
        yield job
        until(lambda: not job.is_alive(), within=600)
        assert [(folder / f"ending-{rank}").read_text() for rank in RANKS] == [ending] * script.SIZE
    except AssertionError as error:
        error.add_note((folder / "log").read_text()[-6000:])
        raise
    finally:
        if job.is_alive():
            for process in [*psutil.Process(job.pid).children(), job]:
                process.kill()


def count_marks(file):
    return file.stat().st_size if file.exists() else 0


def preempt(case, folder, steps, rng):
    """Start or resume the run, and signal it at a random moment after each rank's first step."""
    framework = case.split("/")[0]
    logs = [folder / f"batches-{rank}" for rank in RANKS]
    awaited = {log: count_marks(log) + script.ACCUMULATION + 1 for log in logs}
    awaited[logs[0]] += rng.randrange(script.EPOCH_STEPS * script.ACCUMULATION)
    requeues = count_marks(folder / "requeues")
    with start_job(case, folder, steps, ENDINGS[framework]) as job:
        until(lambda: not job.is_alive() or all(count_marks(log) >= count for log, count in awaited.items()))
        assert job.is_alive()
        time.sleep(rng.uniform(0, 3 * script.SLOW_SECONDS))
        if framework == "slurm":
            for rank in rng.sample(RANKS, script.SIZE):
                os.kill(int((folder / f"pid-{rank}").read_text()), signal.SIGUSR1)
                time.sleep(rng.uniform(0, script.SLOW_SECONDS))
            until(lambda: not job.is_alive() or count_marks(folder / "requeues") > requeues)
        job.terminate()
    assert count_marks(folder / "requeues") == requeues + (framework == "slurm")


def list_checkpoints(folder):
    patterns = ("checkpoint-*/trainer_state.json", "state-*/gossip.pt", "*.ckpt")
    return {(file, file.stat().st_mtime_ns) for pattern in patterns for file in folder.glob(pattern)}


def finish(case, folder, steps):
    with start_job(case, folder, steps):
        pass
    first, *others = (torch.load(folder / f"final-{rank}") for rank in RANKS)
    torch.testing.assert_close(others, [first] * len(others), rtol=0, atol=0)
    return first


def check(case, folder, signals, seed):
    framework, method = case.split("/")
    rng = random.Random(f"{case}/{seed}")
    for _ in range(signals):
        before = list_checkpoints(folder)
        preempt(case, folder, 10_000 * script.EPOCH_STEPS, rng)  # The run cannot end before the signal.
        assert len(list_checkpoints(folder) - before) == 1
    most_steps = max(count_marks(folder / f"batches-{rank}") for rank in RANKS) // script.ACCUMULATION
    steps = (most_steps // script.EPOCH_STEPS + 2) * script.EPOCH_STEPS
    final = finish(case, folder, steps)
    batches = torch.tensor([count_marks(folder / f"batches-{rank}") for rank in RANKS])
    if framework == "accelerate":  # The step after a save exits.
        batches -= signals * script.ACCUMULATION
    elif framework == "slurm":  # A job trains on between its save and its end.
        batches.fill_(steps * script.ACCUMULATION)
    else:
        assert batches.tolist() == [steps * script.ACCUMULATION] * script.SIZE
    missing = (batches + final["counts"]).round()
    if case == "trainer/adpsgd":  # It drops gradients after the fastest worker's last step, which follows a poll.
        assert missing.min() == 0
        assert missing.max() <= 2 * script.EPOCH_STEPS * script.ACCUMULATION
    else:
        assert missing.tolist() == [0] * script.SIZE
    if method != "adpsgd":
        torch.testing.assert_close(final, finish(case, folder / "unbroken", steps), rtol=0, atol=0)


def main(signals, seed, *cases):
    torch.set_num_threads(1)
    import_for_good(*IMPORTS)
    has_failed = False
    for case in cases or CASES:
        with tempfile.TemporaryDirectory() as folder:
            error = failure(check, case, Path(folder), int(signals), int(seed))
        print(f"{case}: {error or f'survived {signals} signals'}", flush=True)
        has_failed |= bool(error)
    sys.exit(has_failed)


if __name__ == "__main__":
    main(*sys.argv[1:])
