"""Turns the `links=` option into cost overrides for `experiments.train`, measuring the links first if requested."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import yaml

import gossip
import graphs
from experiments._overrides import read_key
from experiments.config.cost_file import format_cost_file
from experiments.planning.candidates import Candidate
from experiments.planning.processor import measured
from experiments.record.provenance.settings import format_override
from experiments.runners.building import build
from experiments.runners.processes import launch
from experiments.runners.processes.outcome import WorkerError
from experiments.runners.timing import steps
from experiments.train import CONF
from gossip.cost.measured import links
from graphs.routed_links import RoutedLinks

NETWORKS = ("gaia", "aws_na", "geant40", "exodus", "ebone")


def cost_options(source: str, base: Sequence[str], folder: Path, say: Callable[[str], object]) -> list[str] | None:
    """Return the overrides that select the cost model for `links=source`, measuring the links or the step time where needed.

    Args:
        source: "measure", a cost file, a file with a line per link, a cost model of `experiments.train`, or a network's name.
        base: the plan's other options.
        folder: where the cost file is written if it is measured.
        say: called with a message about what was measured.

    With "measure" under torchrun, it returns None on all ranks but 0. These ranks only help to measure.
    """
    if source == "measure":
        return _measure_cost(base, folder, say)
    if source.endswith((".yaml", ".yml")):
        return _cost_file_overrides(Path(source))
    has_step_time = any(option.startswith(("cost/work=", "cost.work.")) for option in base)
    if source in NETWORKS:
        n = getattr(graphs, source)().n
        options = [f"n={n}", "cost=internet", f"cost.links.topology._target_=graphs.{source}"]
    elif Path(source).suffix in (".csv", ".txt", ".tsv"):
        n = len(graphs.links.table(source).tables[0])
        options = [f"n={n}", "cost=links", format_override("cost.links.path", str(Path(source).expanduser().resolve()))]
    elif (CONF / "cost" / f"{source}.yaml").exists() and source not in ("none", "file"):
        options = [f"cost={source}"]
    else:
        known = sorted(path.stem for path in (CONF / "cost").glob("*.yaml") if path.stem not in ("none", "file"))
        raise ValueError(
            f"links={source} is unknown. Expected measure, a cost file (.yaml), a list of links (.csv), "
            f"a cost model ({', '.join(known)}) or a network ({', '.join(NETWORKS)})."
        )
    if has_step_time:
        return options
    seconds = sorted(steps(build(Candidate("", "", tuple(base)).config()), 0))
    median = seconds[len(seconds) // 2]
    say(f"a step of one batch takes {1e3 * median:.3g} ms here; set cost.work.seconds=… if it differs on your hosts")
    return [*options, f"cost.work.seconds={median:.3g}"]


def fix_network(links: RoutedLinks, costs: Sequence[str], folder: Path) -> list[str]:
    """Write the physical links of a routed network to lines.csv, and return cost overrides that read this file.

    The physical network then stays the same when the plan changes `topology`.
    """
    path = (folder / "lines.csv").resolve()
    lines = links.lines
    rows = zip(*(column.tolist() for column in (lines.source, lines.target, lines.latency, lines.bandwidth)))
    text = "".join(",".join(map(repr, row)) + "\n" for row in rows)
    path.write_text(f"source,target,latency (s),bandwidth (B/s)\n{text}", encoding="utf-8")
    overrides = [override for override in costs if not read_key(override).startswith("cost.links.")]
    overrides.append(format_override("cost.links.path", str(path)))
    if lines.topology.directed:
        overrides.append("+cost.links.both_ways=false")
    return overrides


def _measure_cost(base: Sequence[str], folder: Path, say: Callable[[str], object]) -> list[str] | None:
    if launch.under_torchrun():
        base = [*base, f"n={os.environ['WORLD_SIZE']}"]
    config = Candidate("", "", tuple(base)).config()
    try:
        measurements = _measure_in_all_processes(base, config["n"])
    except (gossip.PeerError, WorkerError) as error:
        reason = str(error).strip().splitlines()[-1].partition(" [")[0]  # drop gloo's details
        raise ValueError(
            f"A host failed while steps and links were being measured ({reason}). A plan needs measurements "
            "from all hosts. Run the command again, without that host if it stays down."
        ) from error
    if measurements is None:
        return None
    step_times, exchanges, busy = measurements
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "cost.yaml"
    text = format_cost_file(step_times, links(exchanges), config) + yaml.safe_dump({"exchange": busy}, sort_keys=False)
    path.write_text(text, encoding="utf-8")
    say(f"measured {config['n']} processes, and wrote their step times and link speeds to {path}")
    return [f"n={config['n']}", *_cost_file_overrides(path)]


def _measure_in_all_processes(base: Sequence[str], n: int) -> Any:
    """Measure steps and links in `n` processes, and return the result of rank 0. Other ranks of torchrun return None."""
    if launch.under_torchrun():
        transport = gossip.connect(timeout=120)
        measurements = measured(transport.rank, transport, None, base)
        gossip.disconnect()
        return None if transport.rank else measurements
    if n < 2:
        raise ValueError("n=1 has no links to measure. Set n to 2 or more workers.")
    return launch.run_processes(measured, (tuple(base),), n, timeout=120)[0]


def _cost_file_overrides(path: Path) -> list[str]:
    """Return the overrides that read a cost file. The path is absolute, so that the plan runs from any folder."""
    return ["cost=file", format_override("cost.path", str(path.expanduser().resolve()))]
