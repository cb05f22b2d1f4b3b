"""Compares methods after the same number of steps: quality against bits, and against time on a LAN, a WAN and with a straggler.

Bits are those that a worker sends to all its neighbours, per parameter and batch. Seconds are simulated, with a step of 10 ms;
the straggler is a worker on the LAN that is ten times slower. Seven trials on one seed tune each method's step sizes, and ± is
the standard error over three other seeds, so treat accuracies within half a point as ties. In the stored results, Muon for the
hidden matrices had only two trials, and all trials with Muon orthogonalized in float32. QG-DSGDm runs without `rescale`,
so its momentum does not follow the decaying rate, unlike in its paper.

For methods at equal seconds, with more tuning and paired intervals, see `python -m experiments.studies.benchmark`.

python -m experiments.studies.frontier                       an MLP on even and skewed Fashion-MNIST, in under an hour
python -m experiments.studies.frontier benchmark=language    a transformer on Shakespeare by role, in about two hours
python -m experiments.studies.frontier only=choco,diloco     some of the entries; with rounds=48, a short trial run
python -m experiments.studies.frontier algorithm=mine.py:Mine topology=hypercube tune=algorithm.beta
                                                             your method, beside the stored results of the others

With algorithm=…, further options of `gossip-sgd train` apply only to that method. Without it, they apply to all methods.

tune=KEY,…      The options to tune besides the learning rate. Every method gets the same number of trials.
name=…          The name of your method in the tables.
split=skewed    Runs only this split of the images: skewed or even.
jobs=0          The number of processes. 0 starts one per core.
out=FOLDER      The folder for the trials, records and results (default: runs/frontier). Reuse it to resume the study.
"""

from collections.abc import Sequence
from pathlib import Path

from experiments._overrides import read_spelling, read_value
from experiments.config.options import make_config, parse_count, split_options
from experiments.record.provenance.settings import find_differences
from experiments.runners.building import build
from experiments.runners.processes.pool import parallel_map
from experiments.studies import command, parse_choices
from experiments.studies.frontier import measuring, scores
from experiments.studies.frontier.entries import BENCHMARKS, Benchmark, Entry

OWN = {"benchmark": "images", "only": "", "tune": "", "name": "", "split": "", "jobs": "0", "out": "runs/frontier"}
# The options that an entry may choose. The protocol fixes all others, for every entry.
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
    arguments, options = split_options(words, OWN)
    if arguments["benchmark"] not in BENCHMARKS:
        raise ValueError(f"benchmark must be one of {', '.join(BENCHMARKS)}, got {arguments['benchmark']!r}.")
    benchmark = BENCHMARKS[arguments["benchmark"]]
    splits = parse_choices("split", arguments["split"], benchmark.splits)
    jobs = parse_count("jobs", arguments["jobs"], "2", least=0)
    method = next((read_value(option) for option in options if option.startswith(("algorithm=", "recipe="))), None)
    if method is None and (arguments["tune"] or arguments["name"]):
        raise ValueError("tune=… and name=… cannot be used without algorithm=…, because they describe a custom method.")
    if method is not None and arguments["only"]:
        raise ValueError(
            "only=… cannot be combined with algorithm=…. A custom method runs alone, and is compared with the stored results."
        )
    if method is None:
        known = {**benchmark.entries, **benchmark.further} if arguments["only"] else benchmark.entries
        entries = {key: known[key] for key in parse_choices("only", arguments["only"], known)}
        common = options
        stored = []
    else:
        name = arguments["name"] or method.rpartition(":")[2]
        tuned_keys = tuple(filter(None, arguments["tune"].split(",")))
        entry = Entry(name, tuple(options), tuned_keys)
        entries = {"own": entry}
        common = []
        stored = _rivals(benchmark, entry, splits)
    for entry in entries.values():  # report invalid options before anything runs
        entry_options = measuring.options_of(entry, splits[0], common)
        measuring.start_of(entry, entry_options)
        build(make_config(entry_options))
    folder = Path(arguments["out"])
    todo = [
        (key, entry, split, common, folder)
        for split in splits
        for key, entry in entries.items()
        if arguments["only"] or entry.runs_on(split)
    ]
    if jobs == 1:
        computed = (measuring.score(*job) for job in todo)
    else:
        computed = parallel_map(measuring.score, *zip(*todo), unit="entry", processes=jobs)
    results = [*stored, *computed]
    for split in splits:
        print(f"\n{arguments['benchmark']}, {split}\n{scores.table(results, split)}")
    print("\n± is the standard error over the seeds. Bold: no other entry is both as cheap and better.")
    scores.save(results, folder / scores.file_of(benchmark))
    picture = folder / f"{benchmark.study}.png"
    scores.figure(results).savefig(picture, dpi=130)
    print(f"figure: {picture}")


def _rivals(benchmark: Benchmark, entry: Entry, splits: Sequence[str]) -> list[scores.Score]:
    """Return the stored scores to compare `entry` with, or none if its options change the benchmark's protocol."""
    protocol = make_config(measuring.options_of(benchmark.entries["allreduce"], splits[0], ()))
    custom = make_config(measuring.options_of(entry, splits[0], ()))
    free = {*FREE, *benchmark.free, measuring.RATE, "code"}
    changed = [
        key
        for key in find_differences(protocol, custom)
        if not (free & {key, key.partition(".")[0]} or key.endswith(".device"))
    ]
    if abs(custom["rounds"] * custom["local_steps"] - protocol["rounds"]) >= custom["local_steps"]:
        changed.append("rounds")
    overridden = [read_spelling(option) for option in entry.options]
    changed.sort(
        key=lambda key: key not in overridden
    )  # `rounds=48` also changes `epochs`, which the user has not named
    if changed:
        print(f"note: {changed[0]} differs from the protocol, so the stored results of the other methods are left out.")
        return []
    stored = [score for score in scores.load_stored(benchmark) if score.split in splits]
    if any(score.name == entry.name for score in stored):
        raise ValueError(f"name={entry.name} is already used by a stored entry. Choose another name.")
    return stored


if __name__ == "__main__":
    command(main)
