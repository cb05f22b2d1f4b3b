"""Runs the README's commands as a user does, and fails on each line of output that is not expected.

`make test-newest` runs this program, because new versions of libraries print warnings at import and at exit, which tests within
one process do not see. It shows all that the commands print.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.guides import README, page, parse

NEEDS_NETWORK = re.compile(r"^pip install|^make ")
SECONDS = 1800  # for one command
PROGRESS = r"(rounds|sweep): +\d+% \d+/\d+ \[.*\]"
SETUP = [r"(setup|all jobs): (digits|your data|problem)[,;] .*", r"in [\w ,.=:]+: [\w ,.=()\[\]…]+"]
TABLE = [r"[\w ,.×-]*[\w-](  +[\w.*-]+( [\w.±*]+)*){3,}", r"[─ ]+", r"figure: \S+", *SETUP]
# The lines that a command may print, by a part of the command.
EXPECTED = {
    "train": [
        r"(data: digits|model: mlp|method: \w+|steps: SGD)[(,].*",
        r"16 workers hold .*",
        r"360 test samples, .*",
        PROGRESS,
        r"time: [\d.]+ s in all; .*",
        r"round 300, .*",
        r"(eval|consensus|idle)/\S+ [\d.e-]+",
        r"record: \S+",
    ],
    "train -m": [r"sweep: \d+ jobs, .* at a time", *SETUP, r"sweep: \d+ done; records: \S+"],
    "task=mine.py": [r"data: problem", r"model: a vector of 5 parameters .*"],
    "-m algorithm=mine.py": [r"note: the jobs run one after the other, because they run your code .*"],
    "compare": [
        *TABLE,
        "averaged model",
        "mean ± standard error",
        r"\* worth its cost: the cheapest, or .*",
        r"note: eval/average/accuracy: .*",
    ],
    "graphs compare": [r"ring +torus +exponential"],
    "example.py": [PROGRESS, r"0\.9\d*", *TABLE, "of the workers", "mean ± standard error", r"eval/mean/accuracy: .*"],
}


def list_commands(folder):
    """Yield the commands in the README's order, and write the files that they need."""
    for block in parse(page(README)):
        if block.directive == "file":
            (folder / block.argument).write_text(block.code, encoding="utf-8")
        elif block.language == "python":
            with (folder / "example.py").open("a" if block.code.startswith("# continued") else "w") as file:
                file.write(block.code)
            yield "python example.py"
        elif block.language == "bash":
            lines = block.code.replace("\\\n", "").splitlines()
            yield from (line for line in lines if not NEEDS_NETWORK.search(line))


def run(command, folder):
    """Return the exit code and both streams of a command, in this interpreter's environment."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    variables = os.environ | {"PATH": path, "WANDB_ERROR_REPORTING": "false"}
    variables.pop("OMP_NUM_THREADS", None)  # the Makefile sets it, but users do not
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, shell=True, cwd=folder, env=variables, start_new_session=True, **streams) as process:
        try:
            printed, _ = process.communicate(timeout=SECONDS)
        except BaseException:
            os.killpg(process.pid, signal.SIGKILL)
            raise
    return process.returncode, printed


def find_stray_lines(command, printed):
    """Return the lines that are not the command's usual output."""
    patterns = [pattern for word, lines in EXPECTED.items() if word in command for pattern in lines]
    lines = filter(None, map(str.strip, printed.splitlines()))
    return [line for line in lines if not any(re.fullmatch(pattern, line) for pattern in patterns)]


def main():
    failures = []
    with tempfile.TemporaryDirectory() as folder:
        for command in list_commands(Path(folder)):
            code, printed = run(command, folder)
            print(f"$ {command}\n{printed}", flush=True)
            if stray := find_stray_lines(command, printed):
                failures.append("\n    ".join([f"Unexpected output of {command}:", *stray]))
            if code:
                failures.append(f"Exit code {code} of {command}")
    return "\n".join(failures) or 0


if __name__ == "__main__":
    sys.exit(main())
