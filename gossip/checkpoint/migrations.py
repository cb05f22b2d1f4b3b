"""Converts the checkpoints and state dicts of earlier versions.

Version 1 has no checksums and does not name its algorithm. Four algorithms have gained state since (see `_add_new_leaves`), the
memory of WarmUp has new names, and CHOCO-SGD no longer stores its temporary x − x̂. Version 2 does not describe the model.
Version 3 lacks only optional fields. Up to version 4, separate optimizers had a leaf that counted their steps.

Version 2 added the checksums and the settings of the run, and version 3 the parameter names and sharding. Version 4 added idle
workers, the traffic on routed lines, and the BatchNorm statistics of the evaluated model. Version 5 added what optimizers
remember besides their buffers: `plain[name]["python"]`, or `plain[name]["rows"]` if each worker has its own optimizer. It also
added the optional fields `trainers`, `sample_weights`, `used_links` and `peft`.

Version 6 added, for each wrapped worker, `changed_parameters`, `registered_modules` and `other_optimizers`, which are empty for
earlier versions. It also added objects among the extras (see `extras.py`), the digests of parameters that
require a gradient but are not in the optimizer, and a note on the file's rotation (see `rotation.py`). The command's
checkpoints gained the optional fields `inputs` and `frozen_factors`.

`changed_parameters` holds the parameters outside the optimizer that have changed since `wrap`, `registered_modules` the state
dict of each module of `register_state`, and `other_optimizers` the parts of the second and later optimizers of a list. Among
the extras, each `Namespace`, `Path` and `torch.device` is a tagged tuple.

A checkpoint does not hold frozen weights. If the model is a peft model, `gossip-sgd train` adds the field `peft`, which holds
the name of the base model, the configs of the adapters, and the sum of each frozen tensor. Checkpoints before version 5 lack
this field, so to export an adapter from one of them, you must name the base model with `task.model`. If LoRA's A matrices are
frozen, the field `frozen_factors` holds them, because they are random.

For a model of transformers, the field `inputs` holds the class names, the size and normalization of images, and the chat
template if the run added one. Checkpoints before version 6 lack it, so their export reads the run's data.

Version 7 added two optional fields: `loader_position` in a wrapped optimizer's first parameter group, and `model_weights` for an
asynchronous simulation with absent workers.

Version 8 added two optional fields for each wrapped worker. A live one has `run_progress`: the graph's n, and what the run's
total of steps has beyond those of the saved workers. In a loop over `epochs`, `loop` holds the epoch, the registered objects that
are no modules, and the state of a loader that has one.

It also added the busy periods of network cards and links to an asynchronous simulation's `trace`. Without them, all are idle.
A simulated live run also has its `messages` in flight, and after its final rounds the leaf `final_models`. The command's
synchronous runs have all keys of `LockstepRun.state_dict`, of which `left_out` and `returned` are new.

Version 9 added to `loop` the batches without a step as a fourth number of `epoch`, the loop's `count`, `length` and
`counts_steps`, the followed `schedules`, and which tensors of the objects were `on_cpu`. Its `loader` also holds the place in the
pass, the random states that rebuild it, and pending gradients. Without these, each step of the epoch counts as one used batch.
Its buffers are averaged as in `average_model`, whereas earlier versions keep their rules (see `average.py`).

Version 10 added `compiled` to the command's runs with `compile`: whether the first process compiles its gradients. Without it,
the loop over workers stays uncompiled.

Since version 10, `gossip.save` and `gossip.load` put layers that merge weights in `eval()` into training mode.
Earlier versions hold the weights of the mode that the model had, and are loaded in the mode that it has.

Version 11 added `early_metrics` to the command's runs: the first values of the metrics by which divergence is judged.

Version 12 added to `run` the options of a user's classes that are named like output options, such as `algorithm.track`.
It also added `best` to the checkpoint of `keep_best`: its `metric`, `round` and `value`, and a `score` that is better if higher.

Version 13 added optimizer buffers whose names end in `_packed`. A row of one joins the pieces of a worker's state that lack their
parameters' shapes, such as Adafactor's factors.

Version 14 keeps the dtype of each buffer of a worker's own optimizer. Earlier versions may hold it in the model's dtype.

Version 15 has the values of options that are NumPy scalars in `run`. Earlier versions have only their type.

Version 16 changed only the records beside the checkpoints.

Version 17 added `effort` to the command's runs: the axes `exchanges` and `gradients` so far. A run that resumes without it lacks
these axes. The leaf `steps` of a `Method` is negative from its `start` until its first round has ended.

Version 18 changed only the records beside the checkpoints.

Version 19 added the traffic of all workers, with the absent ones: `ledger` to the command's real live runs and its synchronous
runs with faults, and `gossip_ledger` to a wrapped worker. Without it, the meters and `sent` give that traffic. Synchronous runs
also have `missed_steps` once a worker has been absent, and their timeline has `paused` while an idle worker is paused.

Version 20 names the classes in `run` by the modules of 0.21.0. It added `optimizer_defaults` to a wrapped worker: the numbers
that its optimizer was built with. A run has `python`, the version on which the hashes in `run` depend. Among the extras, a
`frozendict` is a tagged tuple. Some random schedules draw other rounds of the same law, so `schedule` digests those.

Version 21 added `gradient_paths` to the command's runs with a model: the faster paths that the first process has `checked`
against the loop, and those that it has `dropped`, with the reasons. Without it, a resumed run checks its path anew. Its `run` has
`before_resume`, and `_credentials_` if options have read a credential.

The note of `rotation.py` has its own version. Version 2 added that field and `inode`, which is unknown in version 1.
"""

import math
import re
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from gossip.checkpoint.description import strip_wrappers
from gossip.checkpoint.lazy import compute_contiguous_strides, load_tensors, map_tensors
from gossip.checkpoint.schema import explain_load_errors
from gossip.state.average import SINGULAR

VERSION = 21


def upgrade_table(table: dict[str, Any]) -> dict[str, Any]:
    """Convert a checkpoint to the current version. `upgrade_leaves` converts its tensors once the algorithm is known."""
    if table["version"] == VERSION:
        return table
    new = table | {"version": VERSION, "migrated_from": table["version"]}
    if table["version"] == 1 and "workers" in table:
        new |= {"run": {}, "workers": [upgrade_state_dict(worker) for worker in table["workers"]]}
    if table["version"] == 1 and "trace" in table:
        new["trace"] = table["trace"] | {"_since": [math.inf] * len(table["trace"]["steps"])}
    if "steps" in new.get("trace", ()):
        new["trace"] = {"_answered": [0.0] * len(new["trace"]["steps"])} | new["trace"]
    if table["version"] < 10 and (table.get("run") or {}).get("compile"):
        new["gradient_paths"] = {
            "checked": [],
            "dropped": {"compiled loop": "the resumed run did not compile this model"},
        }
    if table["version"] == 2 and "workers" in table:
        new["workers"] = map_tensors(_restore_axes, table["workers"])
    return new


def get_saved_version(table: Mapping[str, Any]) -> int:
    """Return the version in which a checkpoint was written."""
    return table.get("migrated_from", VERSION)


def has_same_draws(table: Mapping[str, Any]) -> bool:
    """Return whether a random schedule with the checkpoint's seed still has the rounds that its `schedule` digests."""
    return get_saved_version(table) >= 20


def must_be_sealed(table: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint, as it is in its file, has to match a checksum."""
    return table["version"] > 1 or "seal" in table


def predates_notes(table: Mapping[str, Any]) -> bool:
    """Return whether a file's content is a checkpoint from before the notes of `rotation`."""
    return "n" in table and table["version"] <= 5


def names_its_run(table: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint has the settings of its run. One that lacks them may continue any run, also of the command."""
    return get_saved_version(table) > 1


def upgrade_identity(table: Mapping[str, Any], current: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the settings of a wrapped run's checkpoint, with the `current` ones where it could not know them."""
    if not names_its_run(table):
        return current
    if (table["run"].get("compressor"), current.get("compressor")) == ("None", "Identity()"):
        return table["run"] | {"compressor": "Identity()"}  # saved before its algorithm took a compressor
    return table["run"]


def lists_frozen(version: int) -> bool:
    """Return whether a worker's state tells which of the optimizer's parameters were outside its row."""
    return version >= 3


def reserves_sharded(version: int) -> bool:
    """Return whether `sharded` among a checkpoint's extras is a flag of `gossip.save`, and not an extra like any other."""
    return version >= 3


def has_training_mode(version: int) -> bool:
    """Return whether a model was saved in training mode. Otherwise only the script knows in which mode to load it."""
    return version >= 10


def _restore_axes(tensor: Tensor) -> Tensor:
    """Restore the axis order of a channels-last tensor, which version 2 stored with the right memory but axes rotated twice."""
    if tensor.ndim not in (4, 5) or tensor.stride() == compute_contiguous_strides(tensor.shape):
        return tensor
    in_memory = tensor.movedim(-1, 1)
    if in_memory.stride() == compute_contiguous_strides(in_memory.shape):
        return in_memory.movedim(-1, 1)
    return tensor


def upgrade_state_dict(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a wrapped optimizer's state dict to the current keys. Its `gossip_version` stays the version that wrote it."""
    if "inner" not in saved or "steps" not in saved or {"gossip_version", "shapes", "live"} & saved.keys():
        return {"gossip_version": 2, **saved}
    gossip_fields = {key: value for key, value in saved.items() if key != "inner"}
    if "x" in gossip_fields:
        gossip_fields = {
            "live": {"leaves": {"x": gossip_fields["x"]}, "optimizers": {}, "steps": gossip_fields["steps"]},
            "buffers": None,
        }
    return saved["inner"] | gossip_fields | {"gossip_version": 1}


def upgrade_for_state(table: dict[str, Any], nodes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a checkpoint with the tensors of an earlier version converted to those that the state's `nodes` need."""
    needed = {name: node for name, node in nodes.items() if isinstance(node, Tensor)}
    with explain_load_errors("leaves"):
        local_steps = table.get("local_steps", 1)
        version = get_saved_version(table)
        leaves = upgrade_leaves(table["leaves"], needed, version, table["round"] * local_steps, local_steps)
        if min(version, table.get("version", VERSION)) < 5:
            leaves = _drop_step_counts(leaves, table["plain"])
        return table | {"leaves": leaves}


def drop_former_scratch(saved: Mapping[str, Any], needed: Container[str]) -> dict[str, Any]:
    """Remove the tensor r from saved state unless it is `needed`. Earlier versions saved CHOCO's temporary x − x̂ as r."""
    return {name: leaf for name, leaf in saved.items() if name not in ("r", "state.r") or name in needed}


def upgrade_leaves(
    saved: Mapping[str, Any], needed: Mapping[str, Any], version: int, steps: int = 0, local_steps: int = 1
) -> dict[str, Any]:
    """Convert the state tensors that `version` saved after `steps` local steps to those that the current state has (`needed`)."""
    leaves = drop_former_scratch(saved, needed)
    if version > 1:
        return leaves
    for name in needed:  # the memory of WarmUp was a plain tuple
        old_name = re.sub(r"\.inner\b", ".1", re.sub(r"\.messages$", ".0", name))
        if name not in leaves and old_name in leaves:
            leaves[name] = leaves.pop(old_name)
    prefix = "state." if "state.x" in leaves else ""  # under the asynchronous clock
    state = {name.removeprefix(prefix): leaves.pop(name) for name in list(leaves) if name.startswith(prefix)}
    missing = {name.removeprefix(prefix) for name in needed if name.startswith(prefix)} - state.keys()
    _add_new_leaves(state, missing, steps, local_steps)
    return leaves | {prefix + name: leaf for name, leaf in state.items()}


def _drop_step_counts(leaves: Mapping[str, Any], plain: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the optimizers' step counters (the leaves "made") from the state tensors of versions 1 to 4.

    No information is lost, because a worker that had not stepped has buffers of zeros.
    """
    counts = {f"{name}.made" for name in plain}
    return {name: leaf for name, leaf in leaves.items() if name not in counts}


def _add_new_leaves(state: dict[str, Tensor], missing: set[str], steps: int, local_steps: int) -> None:
    """Add the leaves that an algorithm has gained since version 1, so that it continues on the same trajectory."""
    if missing == {"c"} and "e" in state:  # DeepSqueeze compressed x itself, and now x − c
        state["c"] = torch.zeros_like(state["x"])
    elif missing == {"own"} and "sent" in state:  # Moniqua; every `send` overwrites it
        state["own"] = state["sent"]
    elif missing == {"e", "begun"} and "told" in state:  # EF-DPSGD: x̂ was the model, and x included the error
        x = state["x"]
        begun = state.pop("told")
        model = state["hat"] if begun else x
        state.update(x=model, e=x - model, begun=begun)
    elif missing == {"steps", "rounds"} and "c" in state:  # exact diffusion added c once a round, and now once a step
        c = state["c"] / local_steps
        rounds, within = divmod(steps, local_steps)
        state.update(x=state["x"] + within * c, c=c, steps=torch.tensor(within), rounds=torch.tensor(rounds))


def resend(run: Any, parts: tuple[Tensor, ...], version: int) -> None:
    """Make restored `Rounds` send the message again that was in flight when the checkpoint, of the given version, was saved."""
    state = run.state
    if version == 1 and getattr(state, "_fields", ()) == ("x", "sent", "own", "opt"):
        run.state = state._replace(x=state.sent)  # Moniqua makes the same message again, and with it the missing `own`
        run.send()
        run.state = state
    else:
        run.resend(parts)


def infer_description(worker: Mapping[str, Any], dtype: torch.dtype) -> dict[str, Any]:
    """Build the model description for a worker in a version 2 checkpoint, which holds only parameter names and shapes.

    A parameter's strides are taken from its optimizer state, such as its momentum.
    """
    parameters = []
    for i, (name, shape) in enumerate(zip(worker["names"], worker.get("shapes", ()))):
        if (name or f"parameter {i}") not in worker.get("frozen", ()):
            moments = [v for v in worker.get("state", {}).get(i, {}).values() if getattr(v, "shape", None) == shape]
            strides = moments[0].stride() if moments else compute_contiguous_strides(shape)
            parameters.append(
                {"name": name, "keys": [strip_wrappers(name)], "shape": shape, "strides": strides, "dtype": dtype}
            )
    return {"parameters": parameters, "buffers": {}}


def assume_layout(
    worker: Mapping[str, Any], layout: Mapping[str, Any], positions: Sequence[int], buffers: Sequence[Tensor]
) -> dict[str, Any]:
    """Return the layout that a worker lacks before version 3, from the `layout` and `buffers` of the model that loads it.

    Its parameters are taken to have that model's memory format, and its buffers that model's order. `positions` has the index of
    each parameter of `layout` among the worker's.
    """
    ordered = [entry for _, entry in sorted(zip(positions, layout["parameters"]))]
    parameters = infer_description(worker, ordered[0]["dtype"])["parameters"] or ordered
    for saved, entry in zip(parameters, ordered):
        saved["strides"] = entry["strides"]
    saved_buffers = worker["buffers"] or ()
    names = layout["buffers"]
    if [each.shape for each in saved_buffers] != [each.shape for each in buffers]:
        names = {f"buffer {i}": [f"buffer {i}"] for i in range(len(saved_buffers))}  # they match no name
    return {"parameters": parameters, "buffers": names}


def read_unnamed_models(leaves: Mapping[str, Any], read: Callable[[str], Iterable[Tensor]]) -> Iterable[Tensor]:
    """Return the models of a checkpoint that does not say which leaf holds them. `read` yields the rows of a leaf."""
    if {"w", "z"} <= leaves.keys():  # push-sum
        return (x / w for x, w in zip(read("x"), read("w")))
    if leaves.get("told") or not leaves.get("digit", 1):  # EF-DPSGD, CECA
        return read("hat")
    return read("x")


def find_buffer_rule(version: int) -> Callable[..., dict[str, Tensor]] | None:
    """Return the function with which a version averaged buffers, or None if it used today's rules."""
    return _average_as_version_8 if version <= 8 else None


def _average_as_version_8(
    buffers: Mapping[str, Sequence[Any]], weights: Sequence[float] | None, mean: Callable[..., Tensor]
) -> dict[str, Tensor]:
    """Average masks too, and pool every name that ends in running_var, so that a stored checkpoint exports the same bits."""
    result = {}
    for name, values in buffers.items():
        first = load_tensors(next(iter(values)))
        means = buffers.get(name.removesuffix("var") + "mean")
        can_average = first.is_floating_point() and first.itemsize > 1 and name.rpartition(".")[2] not in SINGULAR
        if not can_average or any(tuple(other.shape) != first.shape for other in values):
            result[name] = first.clone()
        elif name.endswith("running_var") and means is not None:
            local_means = torch.stack(load_tensors(list(means))).double()
            spread = mean((local_means - mean(local_means, weights)).square(), weights)
            result[name] = (mean(values, weights) + spread).to(first.dtype)
        else:
            result[name] = mean(values, weights)
    return result


def load_derived(model: torch.nn.Module, saved: Mapping[str, Any]) -> None:
    """Load the derived parameters that a framework's checkpoint up to 0.6.0 holds beside a worker's optimizer."""
    for name, values in saved.get("derived", {}).items():
        model.get_parameter(name).data.copy_(values)
