"""Checks the random commands of a range of seeds, and exits with 1 after a failure.

python -m tests.random_runs 0 50                               # the seeds 0 to 49
python -m tests.random_runs 7 8 --only resume --shrink         # the fewest options with which seed 7 still fails
python -m tests.random_runs 0 5 --options algorithm=choco n=8  # your command; the seeds draw only interruptions and the like
"""

import argparse
import contextlib
import random
import shutil
import sys
import tempfile
from collections import Counter, defaultdict

from tests.random_runs import commands, own
from tests.random_runs.drawing import draw_command
from tests.random_runs.relations import CHANCES

OUTCOMES = HELD, FAILED, SKIPPED = "held", "FAILED", "skipped"


def judge(function, *arguments, **options):
    """Return the outcome of a call, and its reason."""
    try:
        function(*arguments, **options)
    except Exception as error:
        return SKIPPED if isinstance(error, commands.Skipped) else FAILED, " ".join(str(error).split())
    return HELD, ""


def check(overrides, seed, only):
    """Return the outcome and the reason for each relation. "start" fails on a traceback in place of a message."""
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        shutil.copy(own.__file__, "own.py")
        verdicts = {"start": judge(commands.train, "base", *overrides, may_skip=True)}
        if verdicts["start"][0] != HELD:
            return verdicts
        for relation, chance in CHANCES.items():
            name = relation.__name__
            rng = random.Random(f"{seed} {name}")
            is_drawn = rng.random() < chance
            if name in only or (is_drawn and not only):
                verdicts[name] = judge(relation, overrides, rng)
    return verdicts


def shrink(overrides, seed, name):
    """Remove overrides as long as the relation still fails."""
    for removed in reversed(overrides):
        fewer = [override for override in overrides if override != removed]
        if FAILED in check(fewer, seed, [name]).get(name, ()):
            return shrink(fewer, seed, name)
    return overrides


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("seeds", type=int, nargs=2)
    parser.add_argument("--only", nargs="+", default=[], choices=["start", *(each.__name__ for each in CHANCES)])
    parser.add_argument("--options", nargs="+")
    parser.add_argument("--shrink", action="store_true")
    given = parser.parse_args()
    commands.prepare()
    counts = defaultdict(Counter)
    for seed in range(*given.seeds):
        overrides = given.options or draw_command(random.Random(seed))
        print(f"seed {seed}:", *overrides, flush=True)
        for name, (outcome, reason) in check(overrides, seed, given.only).items():
            counts[name][outcome] += 1
            print(f"    {name} {outcome} {reason[:400]}".rstrip(), flush=True)
            if given.shrink and outcome == FAILED:
                print("        also with only", *shrink(overrides, seed, name), flush=True)
    for name, count in counts.items():
        print(f"{name}:", ", ".join(f"{count[outcome]} {outcome}" for outcome in OUTCOMES))
    return int(any(count[FAILED] for count in counts.values()))


if __name__ == "__main__":
    sys.exit(main())
