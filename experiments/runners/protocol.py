"""Applies a training protocol to an algorithm: clipping, weight decay, learning rates and layer-wise compression."""

import dataclasses
from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

from hydra.utils import instantiate
from torch.optim.lr_scheduler import CosineAnnealingLR

import gossip
from experiments.data.lengths import count_warmup_steps, round_up_steps, steps_per_epoch
from experiments.data.protocols import Task, layout_of, model_of
from experiments.run_config import RunConfig
from experiments.runners.activity import Pace, find_pace
from experiments.runners.interval import count_steps, has_simulated_interval
from experiments.schedulers import Warmup, cosine, multistep
from gossip.accumulation import batches_per_step
from gossip.state.decay import WithoutDecay, find_exempt_parameters
from gossip.state.optimizer import clipped


def with_protocol(algorithm: Any, config: RunConfig, task: Task) -> gossip.Algorithm:
    """The algorithm with the local optimizer and the compressor that the config asks for."""
    pace = find_pace(config, task, {"algorithm": algorithm})
    if config["clip"] is not None:  # first, so that the weight decay is not clipped
        algorithm = dataclasses.replace(algorithm, optimizer=clipped(algorithm.optimizer, config["clip"]))
    if not (config["decay_norms"] and config["decay_biases"]):
        algorithm = dataclasses.replace(
            algorithm, optimizer=WithoutDecay(algorithm.optimizer, _find_undecayed_names(config, task))
        )
    if (scheduler := _build_scheduler(config, task, pace)) is not None:
        algorithm = dataclasses.replace(algorithm, optimizer=gossip.scheduled(algorithm.optimizer, scheduler))
    compressor = algorithm.get_compressor()
    if config["per_layer"] and not isinstance(compressor, gossip.PerLayer | gossip.Identity | None):
        is_built_in = type(algorithm).__module__.startswith("gossip.")  # the names of a user's options mean nothing
        if is_built_in and (chunk := config["algorithm"].get("chunk")):
            raise gossip.Incompatible(
                f"per_layer=true with algorithm.chunk={chunk}. This algorithm compresses chunks, not layers. Use per_layer=false."
            )
        algorithm = dataclasses.replace(algorithm, compressor=gossip.PerLayer(compressor))
    return algorithm


def _find_undecayed_names(config: RunConfig, task: Task) -> frozenset[str]:
    model = model_of(task)
    if model is None or layout_of(task) is None:
        raise ValueError(
            f"decay_norms=false or decay_biases=false with the task {type(task).__name__}, which has no torch model and "
            "so neither norms nor biases. Set both to true."
        )
    names = find_exempt_parameters(model, norms=not config["decay_norms"], biases=not config["decay_biases"])
    return frozenset(name for name in names if not fnmatchcase(name, config.get("decay_also") or ""))


def _build_scheduler(config: RunConfig, task: Task, pace: Pace) -> Callable[..., Any] | None:
    scheduler: Any = instantiate(config["scheduler"])
    kind = getattr(scheduler, "func", None)
    if kind is not None and has_simulated_interval(config):
        scheduler = _fit_to_interval(scheduler, config, task)
    if kind is multistep:
        per_epoch = partial(steps_per_epoch, task, "scheduler.milestones")
        last = max(scheduler.keywords.get("milestones", ()), default=0)
        if pace.has_idle_workers and last >= 1 and scheduler.keywords.get("unit", "epochs") == "epochs":
            per_epoch = partial(float, pace.stretch(last * per_epoch()) / last)
        scheduler = partial(scheduler, per_epoch=per_epoch)
    is_cosine = kind is CosineAnnealingLR
    if is_cosine and (floor := config.get("cosine_floor")):
        if "eta_min" in scheduler.keywords:
            raise ValueError(
                f"cosine_floor={floor:g} with scheduler.eta_min. Both set the last learning rate. Leave out one of the two."
            )
        scheduler = partial(cosine, T_max=scheduler.keywords["T_max"], floor=floor)
    if not (warmup := count_warmup_steps(config, task, pace.stretch)):
        return scheduler
    steps = round_up_steps(warmup)
    if is_cosine:  # it starts at its peak after the warm-up, and still ends with the run
        scheduler = partial(scheduler, T_max=max(1, scheduler.keywords["T_max"] - steps))
    return partial(Warmup, steps=steps, start=config["warmup_from"], scheduler=scheduler, delay=is_cosine)


def _fit_to_interval(scheduler: partial, config: RunConfig, task: Task) -> partial:
    """A scheduler whose length is the run's nominal one gets the steps that the step times of this seed give."""
    nominal, actual = count_steps(config), count_steps(config, batches_per_step(task), nominal=False)
    lengths = [key for key in ("T_max", "steps", "total_steps") if scheduler.keywords.get(key) == nominal]
    return partial(scheduler, **dict.fromkeys(lengths, actual))


def adpsgd(optimizer: Any, message_dtype: str | None = None) -> gossip.Algorithm:
    """AD-PSGD (Lian et al. 2018, arXiv 1710.06952): the updates of D-PSGD in pairs of workers, which wait for no others.

    `algorithm=adpsgd` also chooses the clock that makes it so. Stored records name this function, and their checkpoints the
    class that it returns. In Python, use `gossip.ADPSGD`.
    """
    return gossip.DPSGD(optimizer, message_dtype=message_dtype)
