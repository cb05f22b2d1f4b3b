"""Writes the tuned options of each method to a recipe file, and keeps the recipes of other methods that the folder holds."""

import itertools
import os
import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import yaml
from hydra.core.override_parser.overrides_parser import OverridesParser

from experiments._migrations.stored_precedence import find_rules
from experiments._overrides import read_key, strip_plus
from experiments.config.cli.command_line import _translate
from experiments.config.validation.schema import CONF
from experiments.record.provenance.roles import OF_THE_SEARCH
from experiments.record.provenance.search_origin import Search
from experiments.record.provenance.settings import format_override
from experiments.record.records import read_sweep_definition
from experiments.tuning.halving import Trial, words

FIGURE = "tuned.png"
HELD_OUT = "++validation=0.1"  # what a search adds for its trials alone, in a spelling that tells it from the user's
_LONGEST_NAME = 120  # characters


class Recipes:
    """The recipe files of a search's folder.

    Args:
        names: the methods of this search.
        tuned: the keys that it tunes.

    Attributes:
        notes: what has happened to the recipes of earlier searches.
    """

    def __init__(self, folder: Path, names: Collection[str], tuned: Collection[str]) -> None:
        self.folder = folder
        self.notes: list[str] = []
        self._files = {_name_file(name) for name in names}
        self._ignored = {*tuned, *OF_THE_SEARCH}
        self._runs: dict[str, tuple[Path, list[Path]]] = {}  # method → the folder for its runs, and its outdated ones

    def write(self, name: str, best: Trial, search: Search) -> str:
        """Write the best trial's options to the method's file, and return the command that trains with it.

        The search path is made relative, so that the file also works in a copy of the project.
        """
        options = [_make_relative(option) for option in best.method if option not in ("track=off", HELD_OUT)]
        options += words(best.point)
        method = self._find_method(options)
        path = self.folder / f"{_name_file(name)}.yaml"
        if path.exists() and (earlier := self._read_method(path)) != method:
            self._move_aside(path, [option for option in earlier or () if option not in method])
        text = yaml.safe_dump(options, allow_unicode=True)
        if search.caveats or not path.exists() or path.read_bytes() != text.encode():
            path.write_text(search.format_comments() + text, encoding="utf-8")

        distinctive = set()  # the runs of another method may be in the folder that the file's name would give
        for other in sorted(self.folder.glob("*.yaml")):
            if other.stem in self._files or (other_method := self._read_method(other)) is None:
                continue
            if other_method == method:
                self.notes.append(f"{other} is an earlier recipe of the same method as {path}. Delete one of the two")
            distinctive |= set(method) - set(other_method)
        runs = path.stem
        if more := sorted(distinctive - set(name.split())):
            runs = _name_file(" ".join([name, *more]))[:_LONGEST_NAME]
        used = []
        for stem in _number(runs):
            used.append(self.folder / "runs" / stem)
            if not used[-1].exists():
                break
        current = next(folder for folder in used if not _has_other_options(folder, path))
        self._runs[name] = current, [folder for folder in used[:-1] if folder != current]
        return _format_command(path, current)

    def list_current_runs(self, names: Collection[str]) -> list[str]:
        """Return the folders to compare: that of all runs, unless some have trained a former recipe of these methods."""
        written = [runs for name, runs in self._runs.items() if name in names]
        current = {folder for folder, _ in written}
        outdated = {folder for _, folders in written for folder in folders} - current
        if not outdated:
            return [f"{self.folder}/runs"]
        self.notes.append(
            f"the commands leave out the runs of former recipes, in {', '.join(sorted(map(str, outdated)))}"
        )
        others = {folder for folder in self.folder.glob("runs/*/") if not folder.is_symlink()}
        return sorted(map(str, current | others - outdated))

    def _move_aside(self, path: Path, distinctive: Sequence[str]) -> None:
        """Rename the recipe of another method after the options that distinguish it. Its figure moves with it."""
        stem = _name_file(" ".join(distinctive))[:_LONGEST_NAME] or f"{path.stem}-earlier"
        stem = next(
            each for each in _number(stem) if each not in self._files and not (self.folder / f"{each}.yaml").exists()
        )
        kept = path.rename(self.folder / f"{stem}.yaml")
        if (self.folder / FIGURE).exists():
            (self.folder / FIGURE).replace(self.folder / f"tuned-{stem}.png")
        self.notes.append(f"{path} held the recipe of another method, which is now {kept}")

    def _read_method(self, path: Path) -> list[str] | None:
        """Return the options that define the method of a recipe, or None if `tune` has not written the file."""
        try:
            options = yaml.safe_load(path.read_bytes())
        except OSError, yaml.YAMLError:
            return None
        if not isinstance(options, list) or not all(isinstance(option, str) for option in options):
            return None
        return self._find_method(options)

    def _find_method(self, options: Sequence[str]) -> list[str]:
        by_key: Mapping[str, str] = {read_key(option): option for option in options}
        return sorted(strip_plus(option) for key, option in by_key.items() if key not in self._ignored)


def _name_file(name: str) -> str:
    return re.sub(r"[^\w.-]+", "-", name)


def _number(stem: str) -> Iterator[str]:
    """Yield stem, stem-2, stem-3, …"""
    return itertools.chain([stem], (f"{stem}-{number}" for number in itertools.count(2)))


def _has_other_options(runs: Path, recipe: Path) -> bool:
    """Return whether the folder holds a sweep that lacks an option of the recipe."""
    try:
        if not runs.is_dir() or not (trained := read_sweep_definition(runs).get("overrides")):
            return False
        options = _translate([f"recipe={recipe}"], CONF, find_rules(runs), check_keys=False).overrides
    except OSError, ValueError:  # train reports a damaged file
        return False
    needed = {strip_plus(option) for option in options if not read_key(option).startswith("hydra")}
    return not needed <= set(map(strip_plus, trained))


def _format_command(recipe: Path, runs: Path) -> str:
    overrides = f"recipe={recipe.parent}/{recipe.name}", format_override("hydra.sweep.dir", runs.as_posix())
    return shlex.join(["gossip-sgd", "train", "-m", *overrides, "seed=0,1,2,3,4"])


def _make_relative(option: str) -> str:
    """Make the folders of a `hydra.searchpath` override relative to the working directory. Leave other overrides unchanged."""
    if not option.startswith("hydra.searchpath="):
        return option
    paths = OverridesParser.create().parse_override(option).value()
    relative = []
    for path in paths if isinstance(paths, list) else [paths]:
        folder = Path(str(path).removeprefix("file://"))
        if folder.is_absolute() and folder.anchor == Path.cwd().anchor:
            path = f"file://{Path(os.path.relpath(folder)).as_posix()}"
        relative.append(path)
    return format_override("hydra.searchpath", relative)
