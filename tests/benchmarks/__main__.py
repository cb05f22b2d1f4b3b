"""`make bench` (or `make bench only=engine,wire`): every benchmark, row by row; the table is kept in bench.json.

`python -m tests.benchmarks compare A.json B.json` sets two such files side by side.
"""

import json
import os
import platform
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

from tqdm import tqdm

from experiments.record.writing import read_git_state, read_versions

from .harness import Row, compared, head, line

GROUPS = (
    "algorithms",
    "asynchronous",
    "cluster",
    "cnn_jobs",
    "collective_memory",
    "comparing",
    "compiled",
    "compiled_rounds",
    "compiled_sweeps",
    "compress",
    "cost",
    "curves",
    "device",
    "elastic",
    "engine",
    "exchange",
    "finetuning",
    "gpu",
    "hosts",
    "jobs",
    "models",
    "large",
    "large_race",
    "lenet_job",
    "live_memory",
    "main_job",
    "many_workers",
    "method",
    "nodes",
    "peers",
    "problem",
    "python_sweep",
    "race",
    "repeated",
    "routed",
    "scale",
    "simulated_live",
    "small_steps",
    "spectra",
    "startup",
    "straggler",
    "traffic",
    "training",
    "untuned",
    "whole_job",
    "wire",
)
KEPT = Path("bench.json")


def in_a_process(group: str) -> Iterator[Row]:
    """The rows of a group as they are measured, in a process of its own: its memory is nobody else's."""
    command = [sys.executable, "-m", "tests.benchmarks", "group", group]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        for text in child.stdout:
            yield Row(*json.loads(text))
    if child.returncode:
        yield Row(f"{group} ended with {child.returncode}", "", float("nan"), "to end", False)


def run(groups: list[str]) -> None:
    """Measure and print the groups, list what missed its goal, and keep everything in `KEPT`."""
    former = {group: len(rows) for group, rows in read(KEPT)["rows"].items()} if KEPT.exists() else {}
    total = sum(former[g] for g in groups) if former.keys() >= set(groups) else None
    rows: dict[str, list[Row]] = {group: [] for group in groups}
    print(head(), flush=True)
    with tqdm(total=total, unit="row", disable=None) as bar:
        for group in groups:
            bar.set_description(group)
            for row in in_a_process(group):
                rows[group].append(row)
                bar.write(line(row), file=sys.stdout)
                bar.update()
    missed = [row for found in rows.values() for row in found if not row.met]
    print(f"\n{len(missed)} goals missed" + "".join(f"\n  {r.figure}: {r.ratio:.3g}, goal {r.goal}" for r in missed))
    machine = {"processor": platform.processor() or platform.machine(), "cores": os.cpu_count()}
    KEPT.write_text(
        json.dumps(
            {"machine": machine, "versions": read_versions(), **(read_git_state() or {}), "rows": rows}, indent=1
        )
    )


def read(path: Path) -> dict:
    """What `run` kept."""
    found = json.loads(path.read_text())
    return found | {"rows": {group: [Row(*row) for row in rows] for group, rows in found["rows"].items()}}


def main(words: list[str]) -> None:
    """Run the named groups or all, or compare two files."""
    if words[:1] == ["compare"] and len(words) == 3:
        print(compared(*(read(Path(name))["rows"] for name in words[1:])))
        return
    if words[:1] == ["group"]:
        for row in import_module(f"tests.benchmarks.{words[1]}").rows():
            print(json.dumps(row), flush=True)
        return
    wanted = [name for word in words for name in word.removeprefix("only=").split(",") if name]
    unknown = set(wanted) - set(GROUPS)
    if unknown:
        sys.exit(f"error: no benchmark group {', '.join(sorted(unknown))}; there are {', '.join(GROUPS)}")
    run(wanted or list(GROUPS))


if __name__ == "__main__":
    main(sys.argv[1:])
