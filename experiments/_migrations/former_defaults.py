"""Defaults that have changed between releases. A resumed run and a continued sweep keep those with which they began.

So the same command continues them, and the seeds that are added to a sweep repeat its setting. An option on the command line
overrules a former default. `experiments._migrations.upgrade` reads stored configs accordingly.
"""

import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, cast

from omegaconf import DictConfig, OmegaConf, flag_override

from experiments._migrations.added_options import _has_one_gradient
from experiments._migrations.changed_defaults import CHANGED_DEFAULTS, ChangedDefault
from experiments._migrations.names import RENAMED_FEDAVG
from experiments._migrations.upgrade import (
    FORMER_EAGER_BYTES,
    FORMER_HF_OPTIONS,
    _has_unmarked_statistics,
    counted_idle_workers,
    is_hf_task,
    may_have_batchnorm,
    pooled_batchnorm,
)
from experiments._overrides import read_key, read_target
from experiments._signatures import read_signature
from experiments.config import optional_compressor, own_files, recipe_rate
from experiments.record.provenance.effective import IDENTITY, class_of, is_simulated_live, is_walk
from experiments.record.provenance.identity import read_origin
from experiments.record.records import Run
from experiments.run_config import RunConfig

StoredConfig = Mapping[str, Any]
DEFAULT_ROUNDS = 300  # as in train.yaml
HF_DEFAULTS = {"test_rows": "spread", "unlabelled": "auto"}  # the current defaults of the function `hf`
STRETCHED = "stretched_schedule"  # a budget stretched the warm-up and the stages, even if no length was given
ANY_OPTIMIZER = "recipe_rate_for_any_optimizer"  # a recipe gave its rate to other kinds of optimizers too
ONE_GRAPH = "one_graph_for_all_seeds"  # `topology.seed` did not follow `seed`

# Versions 0.2.0 and 0.3.0 asked for these to continue an earlier sweep, which now continues with or without them.
NEEDLESS_OVERRIDES = {"schedule.seed=0", "compressor=identity"}


class FormerDefault(NamedTuple):
    """A default of an earlier release, with the functions that detect and restore it.

    Attributes:
        options: the keys that disable this default if the command line sets any of them.
        predates: returns whether a stored config comes from a release with this default.
        shown_by: returns whether a stored run used this default, because it came from such a release or was resumed from one.
        restore: applies this default to a current config.
        revision: the first revision without this default, or 0 if only `predates` can tell.
        concerns: returns whether a stored config from before `revision` makes its sweep keep this default.
    """

    options: tuple[str, ...]
    predates: Callable[[StoredConfig], bool]
    shown_by: Callable[[StoredConfig], bool]
    restore: Callable[[RunConfig], RunConfig]
    revision: int = 0
    concerns: Callable[[StoredConfig], bool] = lambda stored: True


def _reset_schedule_seed(config: RunConfig) -> RunConfig:
    schedule = config["schedule"]
    follows_seed = schedule.get("seed") == config["seed"] and "_file_" not in schedule
    return {**config, "schedule": schedule | {"seed": 0}} if follows_seed else config


def _drop_paper_compressor(config: RunConfig) -> RunConfig:
    is_built_in = config["algorithm"].get("_target_", "").startswith("gossip.")
    cls = own_files.find_algorithm_class(config["algorithm"]) if is_built_in else None
    if cls is None or not cls.compresses_by_default():
        return config
    return {**optional_compressor.with_compressor(config, IDENTITY), "compressor": dict(IDENTITY)}


def _drop_optional_compressor(config: RunConfig) -> RunConfig:
    return optional_compressor.with_compressor(config, IDENTITY) if optional_compressor.applies_to(config) else config


def _ignored_its_compressor(stored: StoredConfig) -> bool:
    used = stored["algorithm"].get("compressor", IDENTITY)
    return class_of(used) == class_of(IDENTITY) != class_of(stored["compressor"])


def _pool_batchnorm(config: RunConfig) -> RunConfig:
    return {**config, "batchnorm": "pool"} if may_have_batchnorm(config) else config


def _had_early_handshake(stored: StoredConfig) -> bool:
    return is_simulated_live(stored) and stored["clock"].get("eager_bytes", FORMER_EAGER_BYTES) == FORMER_EAGER_BYTES


def _restore_early_handshake(config: RunConfig) -> RunConfig:
    if not is_simulated_live(config):
        return config
    return {**config, "clock": config["clock"] | {"eager_bytes": FORMER_EAGER_BYTES}}


def _ignored_statistics(stored: StoredConfig) -> bool:
    return _has_unmarked_statistics(stored.get("task")) and isinstance(stored["task"]["standardise"], list)


def _ignore_statistics(config: RunConfig) -> RunConfig:
    task = config.get("task") or {}
    is_built_in = str(task.get("_target_")).startswith("experiments.data.tasks.")
    if not is_built_in or not isinstance(task.get("standardise"), list):
        return config
    return {**config, "task": task | {"standardise": bool(task["standardise"])}}


def _names_recipe_fedavg(stored: StoredConfig) -> bool:
    return stored.get("recipe") == "fedavg"


def _had_rate_of_other_kind(stored: StoredConfig) -> bool:
    recipe = RENAMED_FEDAVG if _names_recipe_fedavg(stored) else stored.get("recipe")
    return recipe_rate.has_rate_of_other_kind(recipe, stored.get("optimizer"))


def _make_hf_default(key: str) -> FormerDefault:
    """Return the former default of an option of task=hf."""
    former = FORMER_HF_OPTIONS[key]
    return FormerDefault(
        options=(f"task.{key}",),
        predates=lambda stored: is_hf_task(stored) and key not in stored["task"],
        shown_by=lambda stored: is_hf_task(stored) and stored["task"].get(key, former) == former,
        restore=lambda config: {**config, "task": config["task"] | {key: former}} if is_hf_task(config) else config,
    )


def _had_own_class_without_rescale(stored: StoredConfig) -> bool:
    algorithm = stored["algorithm"]
    return not str(algorithm.get("_target_")).startswith("gossip.") and algorithm.get("rescale", False) is False


def _make_default(changed: ChangedDefault) -> FormerDefault:
    return FormerDefault(
        options=(changed.key,),
        predates=lambda stored: False,
        shown_by=lambda stored: changed.concerns(stored) and changed.get(stored, changed.former) == changed.former,
        restore=lambda config: changed.set(config, changed.former),
        revision=changed.revision,
    )


# A stored config does not name its release, but lacks the keys of later ones. Sweeps store these names.
FORMER_DEFAULTS = {
    "schedule_seed_0": FormerDefault(  # the first release
        options=("schedule.seed",),
        predates=lambda stored: "objective" not in stored,
        shown_by=lambda stored: stored["schedule"].get("seed") == 0,
        restore=_reset_schedule_seed,
    ),
    "no_paper_compressor": FormerDefault(  # before 0.2.0
        options=("compressor", "recipe", "study"),
        predates=lambda stored: "buffers" not in stored,
        shown_by=lambda stored: class_of(stored["compressor"]) == class_of(IDENTITY),
        restore=_drop_paper_compressor,
    ),
    "no_optional_compressor": FormerDefault(  # before 0.3.0
        options=(),
        predates=lambda stored: "batchnorm" not in stored,
        shown_by=_ignored_its_compressor,
        restore=_drop_optional_compressor,
    ),
    "pooled_batchnorm": FormerDefault(  # 0.2.0
        options=("batchnorm",),
        predates=pooled_batchnorm,
        shown_by=lambda stored: pooled_batchnorm(stored) or stored.get("batchnorm") == "pool",
        restore=_pool_batchnorm,
    ),
    "no_code_version": FormerDefault(  # before 0.4.0
        options=("code",),
        predates=lambda stored: "code" not in stored,
        shown_by=lambda stored: stored.get("code") is None,
        restore=lambda config: {**config, "code": None},
    ),
    STRETCHED: FormerDefault(  # 0.4.0. Lengths depend on it, so `sweep.resolve_job` restores it
        options=(),
        predates=lambda stored: bool(stored.get("budget")) and "count_idle" not in stored,
        shown_by=lambda stored: False,  # the formulas in a run's `fitted` show it instead
        restore=lambda config: config,
    ),
    "test_on_last_rows": _make_hf_default("test_rows"),  # before 0.7.0
    "minus_one_is_a_class": _make_hf_default("unlabelled"),  # before 0.7.0
    "handshake_above_64_kib": FormerDefault(  # 0.9.0
        options=("clock.eager_bytes",),
        predates=lambda stored: is_simulated_live(stored) and "eager_bytes" not in stored["clock"],
        shown_by=_had_early_handshake,
        restore=_restore_early_handshake,
    ),
    "recipe_named_fedavg": FormerDefault(  # before 0.21.0
        options=(),
        predates=_names_recipe_fedavg,
        shown_by=_names_recipe_fedavg,
        restore=lambda config: {**config, "recipe": "fedavg"} if config.get("recipe") == RENAMED_FEDAVG else config,
    ),
    ANY_OPTIMIZER: FormerDefault(  # before 0.21.0. Other options may refer to the rate, so `sweep.resolve_job` restores it
        options=(),
        predates=lambda stored: False,
        shown_by=lambda stored: False,  # a resumed run has the rate of its checkpoint
        restore=lambda config: config,
        revision=16,
        concerns=_had_rate_of_other_kind,
    ),
    ONE_GRAPH: FormerDefault(  # before 0.22.0. A budget depends on the graph, so `keep_graph_seed` restores it
        options=(),
        predates=lambda stored: False,
        shown_by=lambda stored: False,  # a resumed run keeps its stored options
        restore=lambda config: config,
        revision=17,
    ),
    "statistics_mean_true": FormerDefault(  # before 0.10.0
        options=(),
        predates=_ignored_statistics,
        shown_by=lambda stored: False,  # once it is resumed, only a run's overrides show it, see `resuming`
        restore=_ignore_statistics,
    ),
    **{name: _make_default(changed) for name, changed in CHANGED_DEFAULTS.items()},
    "no_inherited_rescale": _make_default(CHANGED_DEFAULTS["no_rescale"])._replace(
        shown_by=_had_own_class_without_rescale
    ),
}


def add_current_defaults(config: RunConfig) -> RunConfig:
    """Add the options with a changed default that a custom config lacks, lest its record look like an older one."""
    for changed in CHANGED_DEFAULTS.values():
        config = changed.complete(config, changed.current)
    if not is_hf_task(config):
        return config
    missing = {key: value for key, value in HF_DEFAULTS.items() if key not in config["task"]}
    return {**config, "task": config["task"] | missing}


def may_have_differed(config: StoredConfig) -> bool:
    """Return whether a config's options meant something else in an earlier release.

    The config must be resolved, but not yet fitted to its budget.
    """
    if is_walk(config["algorithm"]) and not config["count_idle"]:
        return True
    if (config["topology"] or {}).get("seed"):
        return True
    has_stages = {"T_max", "step_size", "milestones"} & (config["scheduler"] or {}).keys()
    has_warmup = config["warmup_epochs"] or config["warmup_steps"] or config["warmup_tokens"]
    has_length = config["rounds"] != DEFAULT_ROUNDS or config["epochs"] or config["tokens"]
    if config["budget"] and not has_length and (has_warmup or has_stages):
        return True
    names = FORMER_DEFAULTS.keys() - {"no_code_version"}  # the version changes no result
    if _has_one_gradient(config["algorithm"]):
        names.remove("one_gradient_in_time")
    return restore_defaults(cast("RunConfig", config), sorted(names), ()) != config


def shows_stretching(fitted: Mapping[str, Any]) -> bool:
    """Return whether a run from before 0.8.0 scaled its schedule to its length, which only its formulas show."""
    return any(str(formula).endswith(" of the run") for formula in fitted.values())


def keep_idle_counts(
    config: DictConfig, read_stored: Callable[[], Iterable[StoredConfig]], overrides: Iterable[str]
) -> None:
    """Set `count_idle` if a stored run counted idle workers, unless an override sets it.

    Call this before resolving the config, because the run's length depends on it.
    """
    if "count_idle" not in config:
        return
    if any(read_key(override) == "count_idle" for override in overrides):
        return
    if any(map(counted_idle_workers, read_stored())):
        with flag_override(config, "readonly", False):
            config.count_idle = True


def keep_graph_seed(config: DictConfig, former: Collection[str]) -> None:
    """Give an unresolved config the one `topology.seed` of its sweep's earlier jobs, unless the user has set it."""
    if ONE_GRAPH not in former or not isinstance(config.get("topology"), DictConfig):
        return
    node: Any = OmegaConf.to_container(config.topology)
    if node.get("seed") == own_files.GRAPH_SEED and "_target_" in node:
        seed = read_signature(own_files.target_of(node)).parameters["seed"].default if "_file_" in node else 0
        if isinstance(seed, int | None):
            with flag_override(config, "readonly", False):
                config.topology.seed = seed


def keep_statistics(config: RunConfig, record: Run, warn: Callable[[str], object]) -> RunConfig:
    """Read a list for `task.standardise` as true if the recorded run did so."""
    former = _ignore_statistics(config)
    if former is config:
        return config
    stored = record.header.get("config", {})
    given = [text for text in record.status.get("overrides", ()) if read_key(text) == "task.standardise"]
    kept_before = given and "=[" in given[-1] and stored.get("task", {}).get("standardise") is True
    if not kept_before and not _ignored_statistics(stored):
        return config
    warn("The numbers of task.standardise mean true, as in the release that began this run or sweep.")
    return former


def find_for_run(stored: StoredConfig) -> list[str]:
    """Return the names of the former defaults that a run used, given its stored config."""
    names = []
    for name, default in FORMER_DEFAULTS.items():
        with contextlib.suppress(KeyError, AttributeError):  # not a config of `train`; resuming rejects it later
            if default.shown_by(stored):
                names.append(name)
    return names


def find_for_job(header: Mapping[str, Any]) -> list[str]:
    """Like `find_for_run`, for a sweep's job. If it began after a default had changed, the former value was the user's choice."""
    began = min(read_origin(header).revisions)
    return [name for name in find_for_run(header.get("config", {})) if not 0 < FORMER_DEFAULTS[name].revision <= began]


def find_for_sweep(headers: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the names of the former defaults of the release that started a sweep, given the headers of its jobs."""
    return [
        name
        for name, default in FORMER_DEFAULTS.items()
        if any(
            default.predates(each["config"])
            or (min(read_origin(each).revisions) < default.revision and default.concerns(each["config"]))
            for each in headers
        )
    ]


def list_stored(definition: Mapping[str, Any]) -> list[str]:
    """Return the names of the former defaults in the content of a sweep.json."""
    names = definition.get("former_defaults")
    return [name for name in FORMER_DEFAULTS if isinstance(names, list) and name in names]


def list_for_sweep(headers: Sequence[Mapping[str, Any]], definition: Mapping[str, Any]) -> list[str]:
    """Return the names of the former defaults that a sweep keeps, according to its jobs' headers and its sweep.json."""
    kept = {*find_for_sweep(headers), *list_stored(definition)}
    return [name for name in FORMER_DEFAULTS if name in kept]


def restore_defaults(config: RunConfig, names: Iterable[str], overrides: Iterable[str]) -> RunConfig:
    """Return the config with the former defaults in `names`, except those that `overrides` (or their bare keys) set.

    >>> config = {"seed": 3, "schedule": {"_target_": "graphs.matchings", "seed": 3}}
    >>> [restore_defaults(config, ["schedule_seed_0"], words)["schedule"]["seed"] for words in ([], ["schedule.seed=3"])]
    [0, 3]
    """
    overridden = {read_target(override) for override in overrides}
    overridden |= {key.partition(".")[0] for key in overridden}
    for name in names:
        if overridden.isdisjoint(FORMER_DEFAULTS[name].options):
            config = FORMER_DEFAULTS[name].restore(config)
    return config.copy()
