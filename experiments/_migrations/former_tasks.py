"""Builds a supervised task as an earlier release did, for a run that began under it."""

import copy
from contextlib import suppress

import gossip
from experiments.data.supervised.intake import _inspect_labels
from experiments.data.supervised.splitting import split
from experiments.data.supervised.task import Supervised
from gossip.utils.caveat import Caveat


def with_former_head(given: Supervised) -> Supervised:
    """Return the task with the trainable parameters that `lora` chose in version 0.6.0, which left some new heads frozen."""
    if not given._has_lora or given._factory is None:
        return given
    task = copy.copy(given)
    task._factory = given._factory.with_options(trains_head=False)
    module = task._factory.draw(given._seed).to(given.device, given.dtype)
    task._initial = gossip.Layout.of(module).flatten(module).detach().clone()
    task.oracle = gossip.Oracle(module, given.loss)
    task.layout = task.oracle.layout
    return task


def with_former_split(given: Supervised) -> Supervised:
    """Return a copy of the task for a run that began before 0.16.0, whose partition read other labels.

    A user's partition function is not called again, as it may have a state.
    """
    task = given._copy()
    outcome = "The partition now gets the classes, so the workers may have other samples"
    if given._by_label is not None and (merged := _inspect_labels(given.train).merged) is not None:
        with suppress(ValueError):  # the run may be resumed with other options
            task.train_on(split(given._by_label, merged, given.n, given._seed))
            vars(task)["held_out"] = None
            outcome = "It keeps that partition, which may have too little skew"
    text = f"The run began before 0.16.0, whose partitions misread one-hot rows and rare binary floats. {outcome}."
    task._warn([Caveat(f"{text} Start a new run to split by class.", "the run began with misread labels")])
    return task
