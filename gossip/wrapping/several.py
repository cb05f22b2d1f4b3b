"""How several wrapped optimizers share one checkpoint: which of them saves a model, and in which order they are loaded."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from gossip.checkpoint.schema import CheckpointError
from gossip.wrapping.model_row import ModelRow


def find_model_owners(rows: Sequence[ModelRow]) -> list[int]:
    """For each optimizer, the position of the one that was given the largest model with all its parameters.

    That one saves what no optimizer trains. Optimizers without a model make one model if their parameters' names allow it.
    """
    models = {i: set(row.model.parameters()) for i, row in enumerate(rows) if row.model is not None}
    owners = []
    for i, row in enumerate(rows):
        needed = models.get(i, set(row.params))
        candidates = [j for j, parameters in models.items() if needed <= parameters]
        owners.append(max(candidates, key=lambda j: len(models[j]), default=i))
    without_model = [i for i, owner in enumerate(owners) if rows[owner].model is None]
    names = [name for i in without_model for name in rows[i].names]
    if all(names) and len(set(names)) == len(names):
        for i in without_model:
            owners[i] = without_model[0]
    return owners


@contextlib.contextmanager
def saving_parameters_once(rows: Sequence[ModelRow], owners: Sequence[int]) -> Iterator[None]:
    """Inside, no optimizer's state holds a parameter that the state of another one holds."""
    trained = {p for row in rows for p in row.params}
    former = [row.saved_elsewhere for row in rows]
    for i, row in enumerate(rows):
        row.saved_elsewhere = row.saved_elsewhere | trained
        if owners[i] != i:
            row.saved_elsewhere |= set(row.changes.list_parameters().values())
    try:
        yield
    finally:
        for row, parameters in zip(rows, former):
            row.saved_elsewhere = parameters


def order_like_rows(tables: list[dict[str, Any]], rows: Sequence[ModelRow]) -> list[dict[str, Any]]:
    """The saved optimizers in the order of the present ones: by their parameters' names if these tell, else as saved."""
    if len(tables) != len(rows):
        raise CheckpointError(
            f"The number of optimizers is {len(tables)} in the checkpoint and {len(rows)} here. Pass gossip.load the same list "
            "of optimizers as gossip.save."
        )
    if len(rows) == 1:
        return tables
    by_names = {frozenset(table["workers"][0]["names"]): table for table in tables}
    names = [frozenset(row.names) for row in rows]
    if len(by_names) == len(tables) and by_names.keys() == set(names):
        return [by_names[each] for each in names]
    return tables
