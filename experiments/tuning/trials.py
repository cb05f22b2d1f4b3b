"""Stores the trials of the tuner and the studies in a file, with one JSON line [name, result] per trial.

A trial's name is a JSON list: the arguments that describe it to a reader, followed by {"identity": …, "format": 4}.
The identity is the lookup key. A trial that gave "caveats" has them there too, and that of a `Tuner` has "maximize".
"""

import contextlib
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from experiments._migrations import former_searches
from experiments._migrations.corrections import (
    REVISION,
    _find_possible_corrections,
    find_corrections,
)
from experiments.record.provenance.data_traits import Traits
from experiments.record.provenance.identity import compute_identity, find_origin
from experiments.record.provenance.settings import dump, flatten_config

FORMAT = 4


class _Doubted(float):
    """A trial's result, with the reasons that its runs have given to doubt it."""

    caveats: Sequence[str] = ()


def read_trials(path: Path) -> dict[str, Any]:
    """Read the results by trial name, skipping lines that an interrupted search left incomplete."""
    trials: dict[str, Any] = {}
    for line in path.read_bytes().splitlines() if path.exists() else ():
        with contextlib.suppress(ValueError, TypeError):
            name, result = json.loads(line)
            trials.setdefault(name, result)
    return trials


def add_trial(path: Path, name: str, result: Any) -> None:
    """Append a trial in one write, since processes may share the file. Start a new line if the last one is incomplete."""
    path.parent.mkdir(parents=True, exist_ok=True)
    line = json.dumps([name, result]).encode() + b"\n"
    with path.open("a+b") as file:
        file.seek(max(0, file.tell() - 1))
        if file.read(1) not in (b"", b"\n"):
            line = b"\n" + line
        file.write(line)


class TrialKey(NamedTuple):
    """The lookup key of a trial.

    Attributes:
        arguments: the trial's options and other arguments, as plain data.
        configs: the resolved configs of its runs.
        identity: identifies these runs and what is measured.
        has_files: whether the runs read any of the user's files.
        former_identities: the identity under each earlier revision of the library, if it was another one.
    """

    arguments: Sequence[Any]
    configs: Sequence[Mapping[str, Any]]
    identity: str
    has_files: bool
    former_identities: Sequence[tuple[int, str]] = ()


def make_key(arguments: Sequence[Any], configs: Sequence[Mapping[str, Any]], measured: Any = None) -> TrialKey:
    """Build a trial's key from the current files. `measured` is any plain data besides the configs that affects the result."""
    origins = [find_origin(config) for config in configs]
    possible = {each for config in configs for each in _find_possible_corrections(config)}
    unhashed = possible.difference(*map(find_corrections, configs))  # those that `compute_identity` leaves out

    def identify(revision: int) -> str:
        revised = [origin._replace(revisions=[revision]) for origin in origins]
        subjects = sorted(each.subject for each in unhashed if each.revision <= revision)
        return dump([*map(compute_identity, configs, revised), measured, *subjects])

    corrected = {each.revision for each in possible}
    former = [(revision - 1, identify(revision - 1)) for revision in sorted(corrected, reverse=True)]
    has_files = any(origin.files or _list_code(config) for config, origin in zip(configs, origins))
    return TrialKey(arguments, configs, identify(REVISION), has_files, former)


def _list_code(config: Mapping[str, Any]) -> set[str]:
    """Return the digests of the user's code in a config."""
    options = flatten_config(config)
    return {value for key, value in options.items() if value and (key == "code" or key.endswith("._digest_"))}


class Trials:
    """The trials in a file, by their identity.

    A trial without an identity is found by its arguments, unless its method may have changed since.

    Args:
        find_traits: returns the traits of a trial's data, which may show that a correction does not affect it.

    Attributes:
        known: the results by name.
        outdated: the reasons why stored trials with matching arguments were not reused.
    """

    _maximize: bool | None = None  # the direction that is stored with new trials

    def __init__(self, path: Path, find_traits: Callable[[TrialKey], Traits] = lambda key: None) -> None:
        self.path = path
        self._find_traits = find_traits
        self.known = read_trials(path)
        self.outdated: list[str] = []
        self._results: dict[str, Any] = {}  # by identity
        self._caveats: dict[str, list[str]] = {}  # by identity
        self._identified: set[str] = set()  # the arguments of the trials in `_results`
        self._unidentified: list[tuple[list[Any], Any]] = []
        for name, result in self.known.items():
            items = _parse_name(name)
            if isinstance(items[-1], dict) and isinstance(items[-1].get("identity"), str):
                self._results.setdefault(items[-1]["identity"], result)
                if isinstance(caveats := items[-1].get("caveats"), list):
                    self._caveats.setdefault(items[-1]["identity"], list(map(str, caveats)))
                self._identified.add(dump(items[:-1]))
            else:
                self._unidentified.append((items, result))

    def __contains__(self, key: TrialKey) -> bool:
        if key.identity not in self._results:
            self._look_up_other_identities(key)
        return key.identity in self._results

    def get(self, key: TrialKey) -> Any:
        """Return a trial's result, or None. A trial with another identity or none is only found after `key in trials`."""
        return self._results.get(key.identity)

    def list_options(self) -> list[list[str]]:
        """Return the command-line options of each stored trial of the tuner."""
        firsts = [_parse_name(name)[0] for name in self.known]
        return [list(map(str, options)) for options in firsts if isinstance(options, list)]

    def list_metrics(
        self, methods: Collection[Sequence[str]], only: Callable[[list[Any]], bool] = lambda items: True
    ) -> list[str]:
        """Return the metric of each stored trial of the tuner that has all options of one of `methods`, oldest first.

        `only` selects among the trials by their parsed names.
        """
        metrics = []
        for items in filter(only, map(_parse_name, self.known)):
            match items:
                case [list(options), _, _, str(metric), *_]:
                    if any(set(method) <= former_searches.add_unlisted(options) for method in methods):
                        metrics.append(metric)
        return metrics

    def add(self, key: TrialKey, result: Any) -> None:
        """Store a result in memory, and append it to the file."""
        details: dict[str, Any] = {"identity": key.identity, "format": FORMAT}
        if self._maximize is not None:
            details["maximize"] = self._maximize
        if isinstance(result, _Doubted):
            if result.caveats:
                details["caveats"] = self._caveats[key.identity] = list(result.caveats)
            result = float(result)
        name = json.dumps([*key.arguments, details])
        self.known[name] = self._results[key.identity] = result
        self._identified.add(dump(key.arguments))
        add_trial(self.path, name, result)

    def _look_up_other_identities(self, key: TrialKey) -> None:
        """Reuse a trial that is stored under another identity or none, or note why its result no longer holds."""
        found = former_searches.find_revised(key, self._results, self._find_traits)
        if found is None and dump(key.arguments) in self._identified:
            self._add_outdated_reason(
                "your data, code or config files have changed since, or the library has corrected a result or changed a default"
            )
            return
        if found is None:
            code = set().union(*map(_list_code, key.configs))
            found = former_searches.find_unidentified(key, self._unidentified, code, self._find_traits)
        if found is None:
            return
        if found.objection:
            self._add_outdated_reason(found.objection)
        elif found.identity is None and key.has_files:  # so that a later edit is noticed
            self.add(key, found.result)
        else:
            self._results[key.identity] = found.result
            self._caveats[key.identity] = self._caveats.get(found.identity, []) if found.identity else []

    def _add_outdated_reason(self, reason: str) -> None:
        if reason not in self.outdated:
            self.outdated.append(reason)


def _parse_name(name: Any) -> list[Any]:
    """Parse a trial's name into a list. A plain string becomes a single item."""
    with contextlib.suppress(ValueError, TypeError):
        if isinstance(items := json.loads(name), list) and items:
            return items
    return [name]
