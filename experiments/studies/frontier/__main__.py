"""Compares methods after the same number of steps: quality against bits, and against time on a LAN, a WAN and with a straggler.

Bits are those that a worker sends to all its neighbours, per parameter and batch. Seconds are simulated, with a step of 10 ms;
the straggler is a worker on the LAN that is ten times slower. Seven trials on one seed tune each method's step sizes, and ± is
the standard error over three other seeds, so treat accuracies within half a point as ties. In the stored results, Muon for the
hidden matrices had only two trials, and all trials with Muon orthogonalized in float32.

For methods at equal seconds, with more tuning and paired intervals, see `python -m experiments.studies.benchmark`.

python -m experiments.studies.frontier                       an MLP on even and skewed Fashion-MNIST, in under an hour
python -m experiments.studies.frontier benchmark=language    a transformer on Shakespeare by role, in about two hours
python -m experiments.studies.frontier only=choco,diloco     some of the entries; with rounds=48, a short trial run
python -m experiments.studies.frontier algorithm=mine.py:Mine topology=hypercube tune=algorithm.beta
                                                             your method, beside the stored results of the others

With algorithm=…, further options of `gossip-sgd train` belong to that method. Without it, they change the protocol for all.

tune=KEY,…      The options to tune besides the learning rate. Every method gets the same number of trials.
name=…          The name of your method in the tables.
split=skewed    Runs only this split of the images: skewed or even.
jobs=0          The number of processes. 0 starts one per core.
out=FOLDER      The folder for the trials, records and results (default: runs/frontier). Give it again to resume the study.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from experiments.config.options import make_config, parse_count, split_options
from experiments.record.settings import find_differences
from experiments.runners.building import build
from experiments.runners.pool import parallel_map
from experiments.studies import command, parse_choices
from experiments.studies.frontier import measuring, scores
from experiments.studies.frontier.entries import BENCHMARKS, Benchmark, Entry

OWN = {"benchmark": "images", "only": "", "tune": "", "name": "", "split": "", "jobs": "0", "out": "runs/frontier"}
# What an entry may choose. All other options are the protocol's, and the same for all.
FREE = {
    "algorithm",
    "compressor",
    "topology",
    "weights",
    "schedule",
    "clock",
    "overlap",
    "per_layer",
    "recipe",
    "force",
}
FREE |= {"local_steps", "local_epochs", "rounds", "evaluate_every", "final_average", "launch", "device", "compile"}


def main(words: list[str]) -> None:
    """Tune and run the entries, print a table for each split, and write the figure."""
    own, options = split_options(words, OWN)
    if own["benchmark"] not in BENCHMARKS:
        raise ValueError(f"benchmark={own['benchmark']} is unknown. Choose one of {', '.join(BENCHMARKS)}.")
    benchmark = BENCHMARKS[own["benchmark"]]
    splits = parse_choices("split", own["split"], benchmark.splits)
    jobs = parse_count("jobs", own["jobs"], "2", least=0)
    method = next((word.partition("=")[2] for word in options if word.startswith(("algorithm=", "recipe="))), None)
    if method is None and (own["tune"] or own["name"]):
        raise ValueError(
            "tune=… or name=… without algorithm=…. They describe a method of your own. Add it, or leave them out."
        )
    if method is not None and own["only"]:
        raise ValueError(
            "only=… with algorithm=…. Your method is run alone, beside stored results. Leave one of them out."
        )
    if method is None:
        known = {**benchmark.entries, **benchmark.further} if own["only"] else benchmark.entries
        entries = {key: known[key] for key in parse_choices("only", own["only"], known)}
        common, stored = options, []
    else:
        entry = Entry(
            own["name"] or method.rpartition(":")[2], tuple(options), tuple(filter(None, own["tune"].split(",")))
        )
        entries, common, stored = {"own": entry}, [], _rivals(benchmark, entry, splits)
    for entry in entries.values():  # what is wrong is said before anything runs
        measuring.start_of(entry, first := measuring.options_of(entry, splits[0], common))
        build(make_config(first))
    folder = Path(own["out"])
    todo = [
        (key, entry, split, common, folder)
        for split in splits
        for key, entry in entries.items()
        if own["only"] or entry.runs_on(split)
    ]
    run: Any = map if jobs == 1 else lambda *arguments: parallel_map(*arguments, unit="entry", processes=jobs)
    found = [*stored, *run(measuring.score, *zip(*todo))]
    for split in splits:
        print(f"\n{own['benchmark']}, {split}\n{scores.table(found, split)}")
    print("\n± is the standard error over the seeds. Bold: no other entry is both as cheap and better.")
    scores.save(found, folder / scores.file_of(benchmark))
    scores.figure(found).savefig(picture := folder / f"{benchmark.study}.png", dpi=130)
    print(f"figure: {picture}")


def _rivals(benchmark: Benchmark, entry: Entry, splits: Sequence[str]) -> list[scores.Score]:
    """The stored scores, unless the entry changes the protocol, so that they would be no fair comparison."""
    protocol, own = (
        make_config(measuring.options_of(e, splits[0], ())) for e in (benchmark.entries["allreduce"], entry)
    )
    free = {*FREE, *benchmark.free, measuring.RATE, "code"}
    changed = [
        key
        for key in find_differences(protocol, own)
        if not (free & {key, key.partition(".")[0]} or key.endswith(".device"))
    ]
    if abs(own["rounds"] * own["local_steps"] - protocol["rounds"]) >= own["local_steps"]:
        changed.append("rounds")
    given = [option.partition("=")[0] for option in entry.options]
    changed.sort(key=lambda key: key not in given)  # `rounds=48` also changes `epochs`, which the user has not named
    if changed:
        print(f"note: {changed[0]} differs from the protocol, so the stored results of the other methods are left out.")
        return []
    stored = [score for score in scores.load_stored(benchmark) if score.split in splits]
    if any(score.name == entry.name for score in stored):
        raise ValueError(f"name={entry.name} is that of another entry. Each needs its own. Give another name.")
    return stored


if __name__ == "__main__":
    command(main)
