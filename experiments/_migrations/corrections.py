"""Lists the bug fixes that changed results, so that runs from before and after a fix never count as repetitions.

Each release that corrects results begins a new revision. `revisions` in a record's header lists the revisions under which the run
trained: one, or several if a later release resumed it. A record without this key has revision 0.

The config decides whether a correction affects a run, because reading a record must not run any code that it names. Where the
config cannot tell, as for a user-defined algorithm, the run counts as affected, unless its `data_traits` show otherwise.
The exceptions are the traits of models and of targets, which count only once a run has found them.
Likewise, a custom optimizer counts as affected by the fixes of its stepping, unless `optimizer_revision` shows otherwise.
"""

from collections.abc import Callable, Iterator, Mapping
from pathlib import PurePath
from typing import Any, NamedTuple

from experiments._migrations.classes import (
    _ASYNCHRONOUS_SERVERS,
    _NEVER_PUSHING,
    _SENDING_SEGMENTS,
    AVERAGED_ALL_WITHOUT_BY,
    GOSSIPING_BETWEEN_AVERAGES,
    SAMPLING_CLIENTS,
    TRACKERS,
)
from experiments._migrations.upgrade import may_have_batchnorm
from experiments.data.traits import (
    _AUXILIARY_HEAD,
    _ENCODED_CLASSES,
    _INDEXED_OUTPUTS,
    _LABEL_ARGUMENT,
    _NOT_BINARY_LOGITS,
    _OF_MODELS,
    _OF_TARGETS,
    _OWN_LOSS,
    _SUMMED_LOSS,
    CACHED_GRAPH,
    CHANNELS_LAST,
    CHAT_TEMPLATE,
    CUSTOM_LAYERS,
    KNOWN_OPTIMUM,
    MISSING_TARGETS,
    MIXED_LABELS,
    NO_HEADER,
    OF_INPUTS,
    OTHER_CLASSES,
    PROBABILITIES,
    REORDERED_BATCHES,
    TEST_COLUMNS,
    TEST_FILES,
)
from experiments.record.provenance.data_traits import Traits
from experiments.record.provenance.effective import class_of, is_paced_in_lockstep, is_walk, uses_graph
from experiments.record.provenance.settings import CONTENT
from experiments.record.provenance.user_code import is_user_code

Config = Mapping[str, Any]
# revision → the release that began it
RELEASES = {
    1: "0.6.0",
    2: "0.7.0",
    3: "0.8.0",
    4: "0.9.0",
    5: "0.10.0",
    6: "0.11.0",
    7: "0.12.0",
    8: "0.13.0",
    9: "0.14.0",
    10: "0.15.0",
    11: "0.16.0",
    12: "0.17.0",
    13: "0.18.0",
    14: "0.19.0",
    15: "0.20.0",
    16: "0.21.0",
    17: "0.22.0",
}
REVISION = max(RELEASES)
# A header field: the last revision that has changed this optimizer's results, or 0.
OPTIMIZER_REVISION = "optimizer_revision"
_UNLIMITED = ("none", "inf", "infinity")  # a rate that sets no limit, as text
_CONVEX_TASKS = ("experiments.data.tasks.linear.", "experiments.data.tasks.quadratic.")


class Correction(NamedTuple):
    """A bug fix that changes the results of some runs.

    Attributes:
        revision: the first revision that has the fix.
        subject: what was corrected. It is shown in notes and hashed into the identity of runs, so it must not be reworded.
        concerns: returns whether the fix may change the results of a config.
        only_at_start: whether the fix applies only to new runs, so that a resumed run continues without it.
        trait: what the task's data must be like to be affected, see `experiments.record.provenance.data_traits`.
        of_optimizer: whether the fix affects only the optimizers whose `optimizer_revision` is at least `revision`.
        in_identity: False if it was listed after its release, whose stored identities therefore lack it.
        metric: the only value that the fix has changed, if the training is the same. Earlier runs then remain repetitions.
    """

    revision: int
    subject: str
    concerns: Callable[[Config], bool]
    only_at_start: bool = False
    trait: str | None = None
    of_optimizer: bool = False
    in_identity: bool = True
    metric: str | None = None

    def spares(self, traits: Traits, optimizer_revision: int | None = None) -> bool:
        """Return whether data with these traits, or an optimizer with this revision, are known to be unaffected."""
        if self.of_optimizer:
            return optimizer_revision is not None and optimizer_revision < self.revision
        if self.trait in (*_OF_MODELS, *_OF_TARGETS, *OF_INPUTS, MISSING_TARGETS) and traits is None:
            return True  # rare, and no config rules them out
        return self.trait is not None and traits is not None and self.trait not in traits

    def is_in(self, revisions: list[int]) -> bool:
        """Return whether this correction applied to a run. Its latest revision decides, or its first if `only_at_start`."""
        return self.revision <= (min(revisions) if self.only_at_start else max(revisions))


def _list_parts(node: Any) -> Iterator[Config]:
    """Yield every config node, at any depth, that names a class or a function."""
    if isinstance(node, Mapping):
        if class_of(node):
            yield node
        node = list(node.values())
    if isinstance(node, list):
        for inner in node:
            yield from _list_parts(inner)


def _is_built_in(part: Config) -> bool:
    """Return whether a config node names a class of the library. Subclasses in `experiments` count as user code."""
    return not is_user_code(part) and not str(part.get("_target_", part.get("kind"))).startswith("experiments.")


def _get_part(config: Config, key: str) -> Config:
    part = config.get(key)
    return part if isinstance(part, Mapping) else {}


def _is_live_loop(config: Config) -> bool:
    """Return whether a `Recorder` has recorded a live run, whose config does not say what its loop was like."""
    return _get_part(config, "clock") == {"kind": "live"} and "launch" not in config


def _is_fedavg(config: Config) -> bool:
    """Return whether the algorithm is FedAvg, or has FedAvg's options, as a subclass does."""
    algorithm = _get_part(config, "algorithm")
    return class_of(algorithm) in SAMPLING_CLIENTS or algorithm.keys() >= {"count", "samples"}


def _may_weigh_batchnorm_unequally(config: Config) -> bool:
    """Return whether the model may have BatchNorm, and is either passed between workers or averaged with unequal weights."""
    algorithm = _get_part(config, "algorithm")
    may_pass_model = _is_fedavg(config) or is_walk(algorithm) or not _is_built_in(algorithm)
    return (may_pass_model or config.get("objective") == "samples") and may_have_batchnorm(config)


def _may_mix_buffers_with_server(config: Config) -> bool:
    is_module = "layers" in _get_part(_get_part(config, "task"), "model")  # its text does not show all buffers
    return _is_fedavg(config) and config.get("buffers") == "mix" and (is_module or may_have_batchnorm(config))


def _may_handle_cut_differently(config: Config) -> bool:
    """Return whether the config cuts a link that the run may not use, or one over which SlowMo gossips."""
    faults = {class_of(part) for part in _list_parts(config.get("faults"))}
    algorithm = _get_part(config, "algorithm")
    if "Cut" not in faults:
        return False
    if _is_fedavg(config) or not _is_built_in(algorithm) or "Kill" in faults:
        return True
    if class_of(algorithm) in GOSSIPING_BETWEEN_AVERAGES:
        return algorithm.get("period", 1) != 1
    mixing = {class_of(part) for part in _list_parts(config.get("schedule"))}
    return "as_schedule" not in mixing or bool(mixing & {"fdla", "given"})  # these may leave out edges of the topology


def _has_custom_optimizer(config: Config) -> bool:
    optimizers = _list_parts([config.get("optimizer"), _get_part(config, "algorithm").get("optimizer")])
    return not all(map(_is_built_in, optimizers))


def list_optimizers(config: Config) -> list[Config]:
    """Return the config nodes of a run's local and outer optimizers, and of their parts."""
    algorithm = _get_part(config, "algorithm")
    return list(_list_parts([algorithm.get("optimizer"), algorithm.get("outer")]))


def _may_step_by_parameter(config: Config) -> bool:
    return any(not _is_built_in(part) or class_of(part) == "Adafactor" for part in list_optimizers(config))


def _exempts_from_custom_decay(config: Config) -> bool:
    has_exemptions = not (config.get("decay_biases", True) and config.get("decay_norms", True))
    return has_exemptions and _may_step_by_parameter(config)


def _has_custom_optimizer_and_idle_workers(config: Config) -> bool:
    algorithm = _get_part(config, "algorithm")
    may_idle = _is_fedavg(config) or is_walk(algorithm) or not _is_built_in(algorithm)
    return may_idle and not config.get("count_idle") and _has_custom_optimizer(config)


def _schedules_custom_optimizer_per_worker(config: Config) -> bool:
    steps_independently = class_of(_get_part(config, "clock")) == "Asynchronous" or bool(config.get("interval"))
    is_scheduled = any(map(config.get, ("scheduler", "warmup_epochs", "warmup_steps", "warmup_tokens")))
    return steps_independently and is_scheduled and _has_custom_optimizer(config)


def _tracks_gradients_with_custom_optimizer(config: Config) -> bool:
    algorithm = _get_part(config, "algorithm")
    return (class_of(algorithm) in TRACKERS or not _is_built_in(algorithm)) and _has_custom_optimizer(config)


def _routes_over_map(config: Config) -> bool:
    links = _get_part(_get_part(config, "cost"), "links")
    paths = (str(part.get("path")).lower() for part in _list_parts(links))
    return class_of(links) == "routed" and any(".gml" in path or ".graphml" in path for path in paths)


def _routes_graph_object(config: Config) -> bool:
    links = _get_part(_get_part(config, "cost"), "links")
    is_routed = class_of(links) == "routed" and isinstance(links.get("topology"), Mapping)
    return is_routed and "kind" in _get_part(config, "topology")


def _cost_chooses_all_reduce(config: Config) -> bool:
    if _get_part(config, "cost").get("average", "ring") == "ring":
        return False
    algorithm = _get_part(config, "algorithm")
    if "by" in algorithm:
        return algorithm["by"] == "ring"
    return class_of(algorithm) in AVERAGED_ALL_WITHOUT_BY or not _is_built_in(algorithm)


def _may_have_wrong_head(config: Config) -> bool:
    """Return whether LoRA may have left a new head frozen, or a pretrained head may have had its classes in another order."""
    task = _get_part(config, "task")
    model = task.get("model")
    if class_of(task) in ("Tokens", "text", "shakespeare", "wikitext2"):  # a language model gets no new head
        return False
    if class_of(task) == "hf" and (task.get("target", "auto") is None or task.get("kind") == "completion"):
        return False
    is_pretrained = str(model).startswith("transformers:")
    if class_of(model) == "transformers":
        is_pretrained = _get_part(task, "model").get("pretrained", True)
    return is_pretrained or task.get("lora") is not None


def _may_collate(config: Config) -> bool:
    task = _get_part(config, "task")
    return class_of(task) == "python" or "collate_fn" in task


def _may_partition_by_reordered_batches(config: Config) -> bool:
    """Return whether the partition may have used labels or inputs that a collate function had put into another order."""
    partition = _get_part(config, "partition")
    ignores_batches = class_of(partition) in ("iid", "reshuffled", "lognormal", "power_law", "by_time", "load")
    return _may_collate(config) and not ignores_batches and partition.get("column") is None


def _may_partition_by_mixed_labels(config: Config) -> bool:
    """Return whether a partition by label may have used targets that a collate function, such as MixUp, had mixed."""
    return _may_collate(config) and class_of(config.get("partition")) in ("dirichlet", "by_label")


def _may_have_joined_rows(config: Config) -> bool:
    """Return whether the task reads a TSV file, in which stray quotes may have joined cells or rows."""
    task = _get_part(config, "task")
    return class_of(task) in ("csv", "hf") and ".tsv" in str([task.get("path"), task.get("data_files")]).lower()


def _ends_with_gossip_rounds(config: Config) -> bool:
    clock = _get_part(config, "clock")
    return class_of(clock) == "live" and clock.get("consensus") != 0


def _may_have_ignored_live_faults(config: Config) -> bool:
    """Return whether a live run has a fault that lasts into its final rounds, or a worker that returns during a cut."""
    faults = list(_list_parts(config.get("faults")))
    cuts = [fault for fault in faults if class_of(fault) == "Cut"]
    returns = [fault.get("back") for fault in faults if class_of(fault) == "Kill"]
    if cuts and any(returns) and class_of(config.get("clock")) == "live":
        return True
    rounds = config.get("rounds")
    ends = [cut.get("until") for cut in cuts]
    has_lasting_cut = any(isinstance(end, int) and (not isinstance(rounds, int) or end > rounds) for end in ends)
    return _ends_with_gossip_rounds(config) and (has_lasting_cut or None in returns or "Drop" in map(class_of, faults))


def _may_use_chat_template(config: Config) -> bool:
    task = _get_part(config, "task")
    kind = task.get("kind", "auto")
    may_complete = kind == "completion" or (kind == "auto" and task.get("target", "auto") is not None)
    has_tokenizer = bool(task.get("tokenizer")) or "transformers" in str(task.get("model"))
    return class_of(task) == "hf" and may_complete and has_tokenizer


def _may_have_lost_first_row(config: Config) -> bool:
    """Return whether the task may read a table without a header: it neither sets task.header nor names its target."""
    task = _get_part(config, "task")
    if class_of(task) not in ("csv", "hf") or task.get("header") is not None:
        return False
    target = task.get("target")
    files = str([task.get("path"), task.get("data_files")]).lower()
    is_unnamed_table = target in (None, "auto") and ("csv" in files or ".tsv" in files)
    return is_unnamed_table or str(target).isdecimal()


def _may_queue_asynchronous_messages(config: Config) -> bool:
    """Return whether an asynchronous run has network cards, or links that its workers may overload."""
    clock = _get_part(config, "clock")
    cost = _get_part(config, "cost")
    links = _get_part(cost, "links")
    if "_target_" not in clock or not cost:
        return False
    if class_of(cost) != "Cost" or class_of(links) not in ("", "Links", "fibre", "routed"):
        return True
    if any(str(links.get(card)).lower() not in _UNLIMITED for card in ("nic", "nic_in")):
        return True
    bandwidth = links.get("bandwidth")
    if class_of(links) == "routed" or str(bandwidth).lower() in _UNLIMITED:
        return False
    may_push = class_of(_get_part(config, "algorithm")) not in _NEVER_PUSHING
    return not isinstance(bandwidth, int | float) or (may_push and not clock.get("wait", True))


def _may_resume_from_other_average(config: Config) -> bool:
    """Return whether a run resumes from an average that may have had attackers, or BatchNorm statistics of unequal weight."""
    return bool(config.get("resume_average") and (config.get("attack") or _may_weigh_batchnorm_unequally(config)))


def _reads_latency_matrix(config: Config) -> bool:
    return bool(_get_part(_get_part(config, "cost"), "links").get("unit"))


def _may_match_hosts_by_name(config: Config) -> bool:
    links = _get_part(_get_part(config, "cost"), "links")
    if "names" in links:
        return bool(links["names"])
    path = _get_part(config, "topology").get("path")
    return class_of(links) == "table" and path not in (None, links.get("path"))


def _may_cache_graph(config: Config) -> bool:
    task = _get_part(config, "task")
    is_built_in = str(_get_part(task, "model").get("_target_")).startswith("experiments.data.models.graph_models.")
    return class_of(task) in ("nodes", "Nodes") and not is_built_in


def _weighs_workers_of_node_task(config: Config) -> bool:
    task = _get_part(config, "task")
    algorithm = _get_part(config, "algorithm")
    samples = algorithm.get("samples")
    are_equal = config.get("n") == 1 or (isinstance(samples, list) and samples[1:] == samples[:-1])
    has_nodes = class_of(task) in ("nodes", "Nodes") or "halo" in task or "halo" in _get_part(task, CONTENT)
    return has_nodes and (_is_fedavg(config) or "samples" in algorithm) and not are_equal


def _reads_graph_file(config: Config, *suffixes: str) -> bool:
    parts = (part for key in ("topology", "cost") for part in _list_parts(config.get(key)))
    return any(suffix in suffixes for part in parts for suffix in PurePath(str(part.get("path")).lower()).suffixes[-2:])


def _may_flip_labels(config: Config) -> bool:
    return any(class_of(part) == "LabelFlip" or not _is_built_in(part) for part in _list_parts(config.get("attack")))


def _partitions_by_labels(config: Config) -> bool:
    return class_of(config.get("partition")) in ("dirichlet", "balanced_dirichlet", "by_label", "sorted_by_label")


def _may_have_coupled_decay(optimizer: Config) -> bool:
    """Return whether an optimizer may add a weight decay to its gradient. That of a user's function is not in the config."""
    if optimizer.get("decoupled_weight_decay") or class_of(optimizer) in ("AdamW", "Adafactor", "Muon", "BatchedMuon"):
        return False
    return bool(optimizer.get("weight_decay", not _is_built_in(optimizer)))


def _may_decay(config: Config) -> bool:
    optimizers = [config.get("optimizer"), _get_part(config, "algorithm").get("optimizer")]
    return any(map(_may_have_coupled_decay, _list_parts(optimizers)))


def _may_be_asynchronous_server(config: Config) -> bool:
    algorithm = _get_part(config, "algorithm")
    may_be_server = class_of(algorithm) in _ASYNCHRONOUS_SERVERS or not _is_built_in(algorithm)
    return may_be_server and class_of(_get_part(config, "clock")) == "Asynchronous"


def _may_evaluate_asynchronous_server(config: Config) -> bool:
    algorithm = _get_part(config, "algorithm")
    is_adpsgd = class_of(algorithm) == "adpsgd" and not is_user_code(algorithm)  # a function of `experiments`
    return _may_be_asynchronous_server(config) and not is_adpsgd


def _may_decay_on_asynchronous_server(config: Config) -> bool:
    return _may_be_asynchronous_server(config) and config.get("n") != 1 and _may_decay(config)


def _may_have_measured_other_optimum(config: Config) -> bool:
    """Return whether a convex task or a `Problem` may have been measured without the method's penalty or weights."""
    task = _get_part(config, "task")
    algorithm = _get_part(config, "algorithm")
    name = str(task.get("_target_", task.get("kind")))
    is_linear = name.startswith(_CONVEX_TASKS[0])
    if not (
        name.startswith(_CONVEX_TASKS) or "initial_distance" in task or (is_user_code(task) and "model" not in task)
    ):
        return False
    has_weights = bool(algorithm.get("samples")) or (
        is_linear and _is_fedavg(config) and config.get("objective") != "samples"
    )
    has_prox = not task.get("l1") and bool(algorithm.get("l1") or ("l1" in algorithm and not _is_built_in(algorithm)))
    return has_weights or has_prox or _may_decay(config)


def _compresses_all_reduce(config: Config) -> bool:
    algorithm = _get_part(config, "algorithm")
    return class_of(algorithm) in _SENDING_SEGMENTS and class_of(algorithm.get("compressor")) not in ("", "Identity")


def _list_faults(config: Config, kind: str) -> list[Config]:
    return [part for part in _list_parts(config.get("faults")) if class_of(part) == kind]


def _pauses_in_simulated_rounds(config: Config) -> bool:
    has_simulated_rounds = bool(config.get("cost")) and not class_of(config.get("clock"))
    return has_simulated_rounds and any(pause.get("seconds") is None for pause in _list_faults(config, "Pause"))


def _may_have_cut_off_other_workers(config: Config) -> bool:
    """Return whether a death may have split a graph that the method ignores, or a worker may have returned to no neighbour."""
    kills = _list_faults(config, "Kill")
    may_return_alone = len(kills) > 1 and any(kill.get("back") is not None for kill in kills)
    return may_return_alone or (bool(kills) and not uses_graph(config))


def _may_have_measured_attackers_data(config: Config) -> bool:
    task = _get_part(config, "task")
    is_convex = str(task.get("_target_", task.get("kind"))).startswith(_CONVEX_TASKS)
    has_attackers = bool(config.get("attack")) and _get_part(config, "attack").get("workers") != []
    return has_attackers and (is_convex or bool(config.get("evaluate_train")))


def _may_have_scheduled_exempt_decay(config: Config) -> bool:
    has_exemptions = not (config.get("decay_biases", True) and config.get("decay_norms", True))
    scheduler = _get_part(config, "scheduler")
    return bool(scheduler) and is_user_code(scheduler) and (has_exemptions or _may_step_by_parameter(config))


def _may_have_mixed_up_rows(config: Config) -> bool:
    """Return whether a user's task, which may ignore `workers`, gets only some rows, or gets them in another order."""
    has_processes = _get_part(config, "launch").get("kind", "here") != "here"
    has_own_steps = bool(class_of(config.get("clock")) or config.get("interval") or _list_faults(config, "Kill"))
    return bool(class_of(config.get("task"))) and is_user_code(config["task"]) and (has_processes or has_own_steps)


def _may_take_statistics_in_method(config: Config) -> bool:
    has_model = _get_part(config, "task").get("model") is not None
    return has_model and not _is_built_in(_get_part(config, "algorithm")) and may_have_batchnorm(config)


def _subclasses_walk(config: Config) -> bool:
    algorithm = _get_part(config, "algorithm")
    return is_walk(algorithm) and not _is_built_in(algorithm) and not config.get("count_idle")


CORRECTIONS = (
    Correction(1, "FedAvg under objective=samples", lambda c: _is_fedavg(c) and c.get("objective") == "samples"),
    Correction(1, "whose BatchNorm statistics count", _may_weigh_batchnorm_unequally),
    Correction(1, "which methods feel a cut link", _may_handle_cut_differently),
    Correction(1, "optimizers that count steps, with idle workers", _has_custom_optimizer_and_idle_workers),
    Correction(1, "optimizers that count steps, with a scheduler", _schedules_custom_optimizer_per_worker),
    Correction(1, "optimizers that overwrite a tracked gradient", _tracks_gradients_with_custom_optimizer),
    Correction(1, "the latencies and rates of maps", _routes_over_map),
    Correction(1, "the bytes under cost.average", _cost_chooses_all_reduce),
    Correction(2, "the heads of fine-tuned classifiers", _may_have_wrong_head, only_at_start=True),
    Correction(
        2, "partitions under a collate_fn that mixes labels", _may_partition_by_mixed_labels, trait=MIXED_LABELS
    ),
    Correction(2, "stray quotes in TSV files", _may_have_joined_rows),
    Correction(
        3,
        "partitions under a collate_fn that reorders its batch",
        _may_partition_by_reordered_batches,
        trait=REORDERED_BATCHES,
    ),
    Correction(3, "the trained tokens under some chat templates", _may_use_chat_template, trait=CHAT_TEMPLATE),
    Correction(3, "the first row of tables without a header", _may_have_lost_first_row, trait=NO_HEADER),
    Correction(3, "the bytes of a live run's final gossip rounds", _ends_with_gossip_rounds),
    Correction(4, "the queues of asynchronous messages", _may_queue_asynchronous_messages),
    Correction(4, "the workers that resume_average averages", _may_resume_from_other_average),
    Correction(4, "the final average under an attack", lambda c: bool(c.get("attack") and c.get("final_average"))),
    Correction(5, "the end at a skipped NaN", lambda c: bool(c.get("overlap")) and c.get("nonfinite") == "skip"),
    Correction(5, "the faults in a live run's final rounds and restarts", _may_have_ignored_live_faults),
    Correction(5, "the labels in matrices of latencies", _reads_latency_matrix),
    Correction(6, "layers with closures, hooks, caches or their own train()", lambda c: True, trait=CUSTOM_LAYERS),
    Correction(6, "the cached graphs of node models", _may_cache_graph, trait=CACHED_GRAPH),
    Correction(6, "partitions by targets with missing values", _partitions_by_labels, trait=MISSING_TARGETS),
    Correction(7, "FedAvg's weights of training nodes", _weighs_workers_of_node_task),
    Correction(7, "the matching of numbered hosts and of accents", _may_match_hosts_by_name),
    Correction(7, "the test loss of models that sum or mask it", lambda c: True, trait=_OWN_LOSS),
    Correction(7, "flipped labels among a model's arguments", _may_flip_labels, trait=_LABEL_ARGUMENT),
    Correction(8, "metrics and test losses that index an output object", lambda c: True, trait=_INDEXED_OUTPUTS),
    Correction(8, "the accuracy of models with auxiliary heads", lambda c: True, trait=_AUXILIARY_HEAD),
    Correction(8, "summed test losses that are random, ragged or large", lambda c: True, trait=_SUMMED_LOSS),
    Correction(9, "the traffic of buffers=mix with a server", _may_mix_buffers_with_server),
    Correction(
        9,
        "optimizers that are not element-wise",
        _may_step_by_parameter,
        only_at_start=True,
        of_optimizer=True,
        in_identity=False,
    ),
    Correction(10, "each worker's own optimizer", _may_step_by_parameter, only_at_start=True, of_optimizer=True),
    Correction(10, "the weight decay of the asynchronous parameter server", _may_decay_on_asynchronous_server),
    Correction(
        11, "partitions by one-hot rows or binary floats", lambda c: True, only_at_start=True, trait=_ENCODED_CLASSES
    ),
    Correction(11, "the accuracy of probabilities or one-hot targets", lambda c: True, trait=_NOT_BINARY_LOGITS),
    Correction(11, "exemptions from a custom decay", _exempts_from_custom_decay, only_at_start=True, of_optimizer=True),
    Correction(13, "train/compression of an all-reduce", _compresses_all_reduce, metric="train/compression"),
    Correction(14, "clock.pace in synchronous rounds", is_paced_in_lockstep),
    Correction(15, "the traffic, work and time after a worker's death", lambda c: bool(_list_faults(c, "Kill"))),
    Correction(15, "the simulated time of a pause", _pauses_in_simulated_rounds),
    Correction(15, "which workers continue if deaths split the graph", _may_have_cut_off_other_workers),
    Correction(
        15, "the meaning of suboptimality, distance and train_… under an attack", _may_have_measured_attackers_data
    ),
    Correction(16, "the evaluated model of the asynchronous parameter server", _may_evaluate_asynchronous_server),
    Correction(
        16,
        "the optimum under a weight decay, a prox or FedAvg's weights",
        _may_have_measured_other_optimum,
        trait=KNOWN_OPTIMUM,
    ),
    Correction(16, "the default loss of a model that ends in a softmax", lambda c: True, trait=PROBABILITIES),
    Correction(16, "images whose channels come last", lambda c: True, trait=CHANNELS_LAST),
    Correction(16, "test columns in another order", lambda c: True, trait=TEST_COLUMNS),
    Correction(16, "training on files named val or test", lambda c: True, trait=TEST_FILES),
    Correction(16, "flipped labels that do not count from 0", _may_flip_labels, trait=OTHER_CLASSES),
    Correction(16, "the lead of a live worker in a plain loop", _is_live_loop),
    Correction(16, "parameter groups", _may_step_by_parameter, only_at_start=True, of_optimizer=True),
    Correction(16, "schedules of the weight decay", _may_have_scheduled_exempt_decay),
    Correction(16, "gradient functions that ignore workers", _may_have_mixed_up_rows),
    Correction(16, "defaults in GraphML files", lambda c: _reads_graph_file(c, ".graphml")),
    Correction(16, "invisible edges in DOT files", lambda c: _reads_graph_file(c, ".dot", ".gv")),
    Correction(16, "the idle workers of a random walk's subclass", _subclasses_walk),
    Correction(17, "the lead of a live loop that reads its progress", _is_live_loop),
    Correction(17, "BatchNorm's statistics under a Method", _may_take_statistics_in_method),
    Correction(17, "the physical network of cost=routed with a graph object", _routes_graph_object),
)


def find_corrections(
    config: Config, since: int = 0, traits: Traits = None, optimizer_revision: int | None = None
) -> list[Correction]:
    """Return the corrections that affect a config with data of these `traits`, and are newer than the revision `since`.

    >>> config = {"algorithm": {"_target_": "gossip.FedAvg"}, "objective": "samples"}
    >>> describe_corrections(find_corrections(config)), find_corrections(config, since=1)
    ('0.6.0 has corrected FedAvg under objective=samples', [])
    """
    return [
        each
        for each in CORRECTIONS
        if each.revision > since and not each.spares(traits, optimizer_revision) and each.concerns(config)
    ]


def _find_possible_corrections(config: Config, since: int = 0, traits: Traits = None) -> list[Correction]:
    """Like `find_corrections`, but add those of targets if a user's code makes them. Only the built task can rule these out."""
    found = find_corrections(config, since, traits)
    task = _get_part(config, "task")
    if class_of(task) == "python" or is_user_code(task):
        found += [each for each in CORRECTIONS if each.trait in _OF_TARGETS and each.revision > since]
    return list(dict.fromkeys(found))


def describe_corrections(corrections: list[Correction]) -> str:
    """Return a phrase for messages that names the corrections and the releases that made them."""
    subjects: dict[str, list[str]] = {}
    for correction in dict.fromkeys(corrections):
        subjects.setdefault(RELEASES[correction.revision], []).append(correction.subject)
    return ", and ".join(f"{release} has corrected {' and '.join(each)}" for release, each in subjects.items())


def name_hashed_corrections(
    config: Config, revisions: list[int], traits: Traits, optimizer_revision: int | None
) -> dict[str, str]:
    """Return what the identity of a run holds of the corrections that were in effect."""
    return {
        each.subject: "corrected" if each.revision <= min(revisions) else "in part"
        for each in find_corrections(config)
        # 0.7.0 counted its corrections whatever the data were, and the groups of its runs must keep their names.
        if each.revision <= 2 or not each.spares(traits, optimizer_revision)
        if each.in_identity and each.is_in(revisions)
    }
