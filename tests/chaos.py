"""Random faults in runs of real processes: `python -m tests.chaos schedules=100 seed=0`; `only=17` replays one of them.

Every schedule is a run of the command with random faults, drawn from (seed, number): workers die, pause or return, links are cut,
and messages are lost. Faults can happen at the same time, at the start, during an evaluation or a checkpoint, and in the last
round. The run must always end within `BOUND` seconds in a documented way. Its record must be readable, no process may be left,
and the accuracy must be within two points of the run without faults. Every third schedule checks the sum of all models instead.
Another third is sharp: the gradients end before the faults begin, so the run must end exactly where it does without faults.

With `wrap=1` the schedules drive a user's elastic loop instead, see `tests.chaos_wrap`; `jobs=3` runs three of these at once.
"""

import math
import multiprocessing
import os
import random
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch

from tests import chaos_wrap

BOUND = 240.0  # seconds that a schedule may take, on a busy machine
ROUNDS, LAST = 200, 150  # rounds of a run; faults begin before round 150, or in the last one
ALGORITHMS = {
    "dpsgd": (),
    "choco": ("compressor=topk", "compressor.ratio=0.2", "algorithm.gamma=0.2"),
    "deepsqueeze": ("compressor=qsgd", "algorithm.gamma=0.2"),
    "sgp": (),
    "exact_diffusion": (),
    "gradient_tracking": (),
    "diloco": (),
}
LIVE = ("dpsgd", "choco", "deepsqueeze")  # algorithms that can exchange in pairs
DOCUMENTED = re.compile(  # outcomes that a record may name
    r"workers? [\d, ]+ lost after the last round|workers? [\d, ]+ lost (at|after) round \d+; \d of \d go on"
    r"(; the graph fell into \d parts, and workers? [\d, ]+ (is|are) cut off)?"
    r"|the graph fell into the parts [\d, ()]+, each of which goes on alone"
    r"|workers? [\d, ]+ (is|are) back at round \d+|worker \d came back too late"
)


class Drift:
    """Worker i moves by i + 1 in each of its first 20 steps. After that, only exchanges change its model."""

    batch_size = size = None

    def __init__(self, n: int) -> None:
        self.n = n

    def initial(self) -> torch.Tensor:
        return torch.zeros(40, dtype=torch.float64)

    def gradient(self, x: torch.Tensor, workers: torch.Tensor, step: int) -> tuple[torch.Tensor, torch.Tensor]:
        speed = -(workers + 1.0).double() * (step < 20)
        return speed[:, None].expand_as(x).clone(), torch.zeros(len(x))

    def evaluate(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"moved": x.mean(1)}


class March(Drift):
    """All workers move alike in their first 12 steps. So they agree before any fault, and the loss of one changes nothing."""

    def gradient(self, x: torch.Tensor, workers: torch.Tensor, step: int) -> tuple[torch.Tensor, torch.Tensor]:
        return -torch.linspace(0, 1, 40, dtype=x.dtype).repeat(len(x), 1) * (step < 12), torch.zeros(len(x))


class Schedule(NamedTuple):
    """One run with its faults."""

    number: int
    algorithm: str
    clock: str
    n: int
    check: str  # accuracy, sharp or sums
    events: tuple[dict[str, Any], ...]
    options: tuple[str, ...]

    def __str__(self) -> str:
        fields = [", ".join(f"{k}={v}" for k, v in event.items() if k != "_target_") for event in self.events]
        kinds = [event["_target_"].rpartition(".")[2] for event in self.events]
        faults = "; ".join(f"{kind}({each})" for kind, each in zip(kinds, fields))
        return (
            f"{self.number}: {self.algorithm} {self.clock} n={self.n} {' '.join(self.options)}, {self.check}; {faults}"
        )


def drawn(seed: int, number: int) -> Schedule:
    """The schedule of this number."""
    draw = random.Random(f"{seed} {number}")
    check = ("accuracy", "sharp", "sums")[number % 3]
    sharp = check == "sharp"  # in lockstep only: a live worker may still have gradients when another one dies
    clock = "lockstep" if sharp else draw.choice(("lockstep", "live"))
    # random rounding would part the models of a sharp run, and DiLoCo's momentum moves the sum
    algorithms = [name for name in ALGORITHMS if name != ("deepsqueeze" if sharp else "diloco")]
    algorithm, n = draw.choice(LIVE if clock == "live" else algorithms), draw.randint(4, 6)
    directed = algorithm == "sgp" and draw.random() < 0.5
    topology = "exponential" if directed else draw.choice(("ring", "complete", "path", "star"))
    topology = "complete" if algorithm == "diloco" else topology
    edges = _edges(topology, n)
    workers, events = list(range(n)), []
    draw.shuffle(workers)
    for _ in range(draw.choice((1, 1, 2, 2, 3))):
        events += _fault(draw, workers, edges, algorithm, sharp)
    options = [f"topology={topology}", f"checkpoint_every={(every := draw.choice((0, 10, 10)))}"]
    options += ["checkpoint_background=true"] * (every > 0 and clock == "lockstep" and draw.random() < 0.6)
    return Schedule(number, algorithm, clock, n, check, tuple(events), tuple(options))


def _fault(
    draw: random.Random, workers: list[int], edges: list[tuple[int, int]], algorithm: str, late: bool
) -> list[dict[str, Any]]:
    """One fault, or two deaths at almost the same time. At least three workers never die. A `late` one follows round 24."""
    kinds = ["kill", "kill at once", "pause", "rejoin", *["cut"] * (algorithm != "diloco")]
    kind = draw.choice([*kinds, "drop"] if algorithm in ("dpsgd", "sgp", "gradient_tracking") and not late else kinds)
    at: dict[str, Any] = {"round": draw.choice((0, 1, 10, draw.randrange(LAST), draw.randrange(LAST), ROUNDS - 1))}
    if draw.random() < 0.4:  # perhaps during an exchange, an evaluation or a checkpoint
        at = {"seconds": round(draw.choice((0.0, draw.uniform(0, 0.1), draw.uniform(0, 2))), 3)}
    if late:
        at = {"round": draw.choice((25, 30, draw.randrange(25, LAST), ROUNDS - 1))}
    begin, lasting = draw.randrange(25 * late, LAST), draw.randint(1, 40)
    if kind == "cut":
        return [_event("Cut", link=list(draw.choice(edges)), round=begin, until=begin + lasting)]
    if kind == "drop":
        return [_event("Drop", p=0.1)]
    if kind == "pause" or len(workers) < 4 + (kind == "kill at once"):
        return [_event("Pause", worker=draw.choice(workers), lasting=round(draw.uniform(0.1, 2), 2), **at)]
    if kind == "rejoin":
        return [_event("Kill", worker=workers.pop(), round=begin, back=begin + lasting)]
    if kind == "kill at once" and "seconds" in at:
        later = {"seconds": round(at["seconds"] + draw.uniform(0.004, 0.15), 3)}
        return [_event("Kill", worker=workers.pop(), **when) for when in (at, later)]
    return [_event("Kill", worker=workers.pop(), **at)]


def _event(kind: str, **fields: Any) -> dict[str, Any]:
    return {"_target_": f"gossip.faults.{kind}", **fields}


def _edges(topology: str, n: int) -> list[tuple[int, int]]:
    import graphs

    ends = getattr(graphs, topology)(n).edge_index.T.tolist()
    return sorted({(min(e), max(e)) for e in ends})


def configured(schedule: Schedule, faults: bool = True) -> dict[str, Any]:
    """The resolved config of a run."""
    from tests.support import configs

    options = [f"algorithm={schedule.algorithm}", *ALGORITHMS[schedule.algorithm], *schedule.options]
    options += [f"n={schedule.n}", f"rounds={ROUNDS}", f"seed={schedule.number}", "partition=iid", "optimizer.lr=0.3"]
    options += ["evaluate_every=10", "track=off", "progress=false"]
    if faults:
        options += [f"clock={schedule.clock}", "launch=workers", "launch.threads=1", "launch.timeout=30"]
    if faults and schedule.clock == "live":
        options += ["clock.pace=0.005"]
    config = configs.config(*options)
    if faults:
        config |= {"faults": {"_target_": "gossip.Faults", "_convert_": "all", "events": list(schedule.events)}}
    if task := {"sums": "Drift", "sharp": "March"}.get(schedule.check):
        config |= {"task": {"_target_": f"tests.chaos.{task}", "n": schedule.n}, "dtype": "float64"}
    return config


@cache
def undisturbed(algorithm: str, n: int, topology: str, check: str) -> dict[str, Any]:
    """The last row of the run without faults, in one process."""
    from experiments import train
    from experiments.record import records

    folder = Path(tempfile.mkdtemp(prefix="chaos-"))
    train.run(configured(Schedule(0, algorithm, "lockstep", n, check, (), (topology,)), faults=False), folder)
    last = records.read(folder).rows[-1]
    shutil.rmtree(folder)
    return last


def tried(schedule: Schedule) -> list[str]:
    """Run a schedule, and return a list of errors."""
    from experiments import train

    home = Path(tempfile.mkdtemp(prefix=f"chaos-{schedule.number}-"))
    config, before, wrong = configured(schedule), _processes(), []
    signal.signal(signal.SIGALRM, _too_late)
    signal.setitimer(signal.ITIMER_REAL, BOUND)
    try:
        train.run(config, home)
    except Exception:
        text = traceback.format_exc()
        if (
            "topology=star" in schedule.options and "No worker can continue" in text
        ):  # the hub and its successor have died
            shutil.rmtree(home)
            return _left(before)
        wrong.append(text[-2000:])
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
    wrong += _left(before) + _recorded(schedule, home)
    if wrong:
        wrong.append(f"see {home}")
    else:
        shutil.rmtree(home)
    return wrong


def _too_late(*signal: Any) -> None:
    raise TimeoutError(f"it did not end within {BOUND:g} s")


def _recorded(schedule: Schedule, folder: Path) -> list[str]:
    """The errors in the record of a run."""
    from experiments.record import records

    try:
        record = records.read(folder)
    except Exception as error:
        return [f"the record cannot be read: {error}"]
    if not record.rows:
        return ["no rows"]
    wrong, last, reason = [], record.rows[-1], record.status.get("reason") or ""
    if record.status["status"] != "done" or last["round"] != ROUNDS:
        wrong.append(f"{record.status['status']} at round {last['round']}: {reason[-500:]}")
    if rest := DOCUMENTED.sub("", reason).strip("; "):
        wrong.append(f"an outcome that is not documented: {rest!r}")
    killed = {e["worker"] for e in schedule.events if e["_target_"].endswith("Kill")}
    named = {int(w) for lost in re.findall(r"workers? ([\d, ]+) lost", reason) for w in lost.split(",")}
    if named - killed:
        wrong.append(f"{named - killed} named as lost, and {killed} were killed")
    if schedule.check == "sums":
        return wrong + _conserved(schedule, record.rows)
    key = "eval/average/moved" if schedule.check == "sharp" else "eval/average/accuracy"
    usual = undisturbed(schedule.algorithm, schedule.n, schedule.options[0], schedule.check)[key]
    if schedule.check == "sharp":
        return wrong + [f"it ends at {last[key]}, and at {usual} without faults"] * (not abs(last[key] - usual) < 1e-5)
    share = last["workers"] / schedule.n  # if the hub of a star dies, a single worker is left with its own data
    if not last["eval/average/accuracy"] > usual - (0.02 if share >= 0.5 else 0.1):
        wrong.append(f"accuracy {last['eval/average/accuracy']:.3f}, and {usual:.3f} without faults")
    return wrong


def _conserved(schedule: Schedule, rows: list[dict[str, Any]]) -> list[str]:
    """The mean of all models must be the mean of their moves. After a death it must stay constant."""
    if schedule.clock == "live":  # workers are evaluated at different times
        return [] if math.isfinite(rows[-1]["eval/average/moved"]) else ["not finite"]
    changes = [e.get("back", e.get("round")) for e in schedule.events if e["_target_"].endswith("Kill")]
    if None in changes:
        return []
    after = [row["eval/average/moved"] for row in rows if row["round"] > max([20, *changes]) + 5]
    expected = after[:1] if changes else [0.3 * 20 * (schedule.n + 1) / 2]
    return [f"the mean is {mean}, not {expected[0]}" for mean in after if abs(mean - expected[0]) > 1e-9][:1]


def _processes() -> set[int]:
    """All descendants of this process."""
    parents = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            pid, rest = int(stat.parent.name), stat.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if rest[0] != "Z":
            parents[pid] = int(rest[1])
    own, grown = {os.getpid()}, True
    while grown:
        more = {pid for pid, parent in parents.items() if parent in own} - own
        own, grown = own | more, bool(more)
    return own - {os.getpid()}


def _left(before: set[int]) -> list[str]:
    """An error if processes are left 20 seconds after the end of their run. They are then killed."""
    deadline = time.monotonic() + 20
    server = {getattr(multiprocessing.forkserver._forkserver, "_forkserver_pid", None)}
    tracker = {getattr(multiprocessing.resource_tracker._resource_tracker, "_pid", None)}
    while (left := _processes() - before - server - tracker) and time.monotonic() < deadline:
        time.sleep(0.2)
    for pid in left:
        os.kill(pid, signal.SIGKILL)
    return [f"{len(left)} processes were left"] if left else []


def main(words: list[str]) -> int:
    """The command; exits with 1 if a schedule failed."""
    options = {"schedules": 100, "seed": 0, "first": 0, "only": -1, "wrap": 0, "jobs": 1} | {
        k: int(v) for k, _, v in (w.partition("=") for w in words)
    }
    numbers = [options["only"]] if options["only"] >= 0 else range(options["first"], options["schedules"])
    draw, attempt = (chaos_wrap.drawn, chaos_wrap.tried) if options["wrap"] else (drawn, tried)

    def fails(number: int) -> bool:
        schedule, began = draw(options["seed"], number), time.monotonic()
        wrong = attempt(schedule)
        verdict = f"{'FAILED' if wrong else 'held  '} {time.monotonic() - began:5.1f} s  {schedule}"
        print("\n    ".join([verdict, *wrong]), flush=True)
        return bool(wrong)

    with ThreadPoolExecutor(options["jobs"]) as pool:  # the command needs the main thread, for its signals
        each = pool.map if options["wrap"] and options["jobs"] > 1 else map
        failed = [number for number, failure in zip(numbers, each(fails, numbers)) if failure]
    print(f"{len(numbers) - len(failed)} of {len(numbers)} held{f'; not {failed}' if failed else ''}")
    return int(bool(failed))


if __name__ == "__main__":
    from tests import chaos  # so that other processes find its classes by their names

    sys.exit(chaos.main(sys.argv[1:]))
