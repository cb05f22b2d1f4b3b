"""Composes the configs of a sweep's jobs from the files as they were at its start, and each choice of files only once."""

import copy
import os
import warnings
from collections.abc import Sequence
from functools import partial
from typing import Any, ClassVar

from hydra._internal.config_loader_impl import ConfigLoaderImpl, get_overrides_dirname
from hydra._internal.config_repository import CachingConfigRepository
from hydra._internal.core_plugins import basic_sweeper
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import Override
from hydra.core.plugins import Plugins
from hydra.errors import HydraException
from hydra.types import RunMode
from omegaconf import DictConfig, OmegaConf, flag_override

from experiments.config import command_line, epochs, reusing
from experiments.config.loading import Loader
from experiments.config.schema import CONF


class Snapshot(CachingConfigRepository):
    """The config files as they were when the sweep began, so that later changes of files change no job, in any process.

    Hydra checks the configs of all jobs before the first, and makes a copy for each job.
    """

    def __deepcopy__(self, memo: dict[int, Any]) -> "Snapshot":
        return self

    def load_config(self, config_path: str) -> Any:
        return copy.deepcopy(super().load_config(config_path))


class Composer(Loader):
    """A faster loader of configs for a sweep: Hydra's own takes 90 ms, twice per job, where a round may take one.

    Only the choices of files (`algorithm=choco`) are composed. Values (`seed=3`) are written into a copy.
    """

    def __init__(self, loader: ConfigLoaderImpl) -> None:
        super().__init__(loader.config_search_path)
        self.repository: Any = Snapshot(self.repository)
        self._cache = reusing.CompositionCache()  # one per sweep, as it is valid only for this snapshot
        self._recipes: dict[str, list[str]] = {}  # file → its options
        self._searched: list[str] | None = None  # the options that chose the folders in which the repository looks

    def load_sweep_config(self, master_config: DictConfig, sweep_overrides: Sequence[str]) -> DictConfig:
        """The config of a job, the same as from Hydra's own loader but without the texts of --help."""
        parser = OverridesParser.create()
        given = parser.parse_overrides(list(sweep_overrides))
        words = [option for word in given for option in self._expanded(word, parser)]
        self._search_folders_of(master_config, [str(word.input_line) for word in words if word.is_hydra_override()])
        choices, values = reusing.split_overrides(words, self.repository.group_exists, custom_files=True)
        config = self._cache.load(choices, partial(self._compose_choices, master_config, choices), values)
        for file in filter(None, map(_recipe_file, given)):
            config.recipe = config.hydra.runtime.choices.recipe = file
            for name in epochs.find_overruled(
                [str(word.input_line) for word in words]
            ):  # the job does not see the file's order
                config[name] = None
        job, task = config.hydra.job, [word for word in given if not word.is_hydra_override()]
        config.hydra.overrides.task = [word.input_line for word in task]
        form = job.config.override_dirname
        job.override_dirname = get_overrides_dirname(task, form.exclude_keys, form.item_sep, form.kv_sep)
        OmegaConf.copy_cache(from_config=master_config, to_config=config)
        return config

    def _compose_choices(self, master_config: DictConfig, choices: tuple[str, ...]) -> DictConfig:
        """Compose the config that all jobs with these choices of files share."""
        choices += tuple(command_line.keep_recipe_optimizer(choices, CONF))
        config = super().load_sweep_config(master_config, list(choices))
        asked = config.hydra.runtime.choices["hydra/launcher"]
        used = master_config.hydra.runtime.choices["hydra/launcher"]
        if asked != used:
            warnings.warn(
                f"{' '.join(choices)} asks for hydra/launcher={asked}, and this sweep has {used}. All jobs "
                f"of a sweep have one launcher. Give hydra/launcher={asked} on the command line.",
                stacklevel=4,  # the caller of `load_sweep_config`
            )
        with flag_override(config.hydra, ["struct", "readonly"], False):
            del config.hydra["help"], config.hydra["hydra_help"]  # every job would copy and save these texts
        config.hydra.sweep = master_config.hydra.sweep  # a swept study may name another folder
        return config

    def read_recipe(self, file: str) -> list[str]:
        """The options in the file of `recipe=FILE.yaml`, as they were when it was first read."""
        if file not in self._recipes:
            self._recipes[file] = command_line.translate_arguments([f"recipe={file}"], CONF, check_keys=False)
        return self._recipes[file]

    def read_grid(self, master_config: DictConfig, choice: str) -> dict[str, Any]:
        """The `hydra.sweeper.params` that a sweep would have with a choice such as `study=demo`; empty for any other option."""
        key, _, name = choice.partition("=")
        group = key.lstrip("+")
        self._search_folders_of(master_config, [])
        has_no_grid = group != "study" and os.path.exists(CONF / group / f"{name}.yaml")
        if has_no_grid or command_line.is_recipe_file(name) or not self.repository.config_exists(f"{group}/{name}"):
            return {}
        given: Any = OmegaConf.to_container(master_config.hydra.overrides)
        words = [*given["hydra"], *(word for word in given["task"] if word.partition("=")[0] != key), choice]
        try:
            config = self.load_configuration(master_config.hydra.job.config_name, words, RunMode.MULTIRUN)
        except HydraException:  # it is reported when the jobs are composed
            return {}
        sweeper: Any = OmegaConf.to_container(config.hydra.sweeper)
        return sweeper.get("params") or {}

    def _search_folders_of(self, master_config: DictConfig, words: list[str]) -> None:
        """Let the repository see the folders of `hydra.searchpath`, which may hold groups. `words` are from a recipe file."""
        if words != self._searched:
            given: Any = OmegaConf.to_container(master_config.hydra.overrides.hydra)
            self._parse_overrides_and_create_caching_repo(master_config.hydra.job.config_name, [*given, *words])
            self._searched = words

    def _expanded(self, word: Override, parser: OverridesParser) -> list[Override]:
        """The options in the file of `recipe=FILE.yaml`, or else the word itself."""
        if file := _recipe_file(word):
            return parser.parse_overrides(self.read_recipe(file))
        normal = command_line.normalize_option(str(word.input_line), CONF)  # a word of a grid is not translated yet
        return [word if normal == word.input_line else parser.parse_override(normal)]


class ListSweeper:
    """Makes Hydra's basic sweeper run a list of jobs that is no product of overrides.

    This is no subclass: Hydra's search for plugins defines the sweeper's class anew, and a subclass of the earlier one cannot
    be instantiated.
    """

    _NAME: ClassVar[str] = "hydra._internal.core_plugins.basic_sweeper.BasicSweeper"
    _next_jobs: ClassVar[Sequence[Sequence[str]]] = ()

    @classmethod
    def run_next(cls, jobs: Sequence[Sequence[str]]) -> None:
        """Make the next basic sweeper that Hydra creates run these jobs."""
        cls._next_jobs = jobs
        classes: dict[str, Any] = Plugins.instance().class_name_to_class
        classes[cls._NAME] = cls

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        Plugins.instance().class_name_to_class[cls._NAME] = basic_sweeper.BasicSweeper
        sweeper: Any = basic_sweeper.BasicSweeper(*args, **kwargs)
        jobs = [list(job) for job in cls._next_jobs]
        sweeper.split_arguments = lambda _, batch_size: list(sweeper.split_overrides_to_chunks(jobs, batch_size))
        return sweeper


def _recipe_file(word: Override) -> str:
    value = word.value() if word.key_or_group == "recipe" else None
    return str(value) if command_line.is_recipe_file(value) else ""
