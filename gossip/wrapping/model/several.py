"""How several wrapped optimizers share one checkpoint: which of them saves a model, and in which order they are loaded."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from gossip.checkpoint.schema import CheckpointError
from gossip.wrapping.model.model_row import ModelRow


def find_model_owners(rows: Sequence[ModelRow]) -> list[int]:
    """Return, for each optimizer, the index of the optimizer whose `model` is the largest that contains all its parameters.

    That owner saves the parts of the model that no optimizer trains. Optimizers without a model count as one model if all their
    parameters have distinct names.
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
    """Within this context, keep the optimizers from saving a parameter that another one of them saves."""
    trained = {p for row in rows for p in row.params}
    previous = [row.saved_elsewhere for row in rows]
    for i, row in enumerate(rows):
        row.saved_elsewhere = row.saved_elsewhere | trained
        if owners[i] != i:
            row.saved_elsewhere |= set(row.changes.list_parameters().values())
    try:
        yield
    finally:
        for row, parameters in zip(rows, previous):
            row.saved_elsewhere = parameters


def order_like_rows(tables: list[dict[str, Any]], rows: Sequence[ModelRow]) -> list[dict[str, Any]]:
    """Return the saved optimizers in the order of `rows`, matched by parameter names. If that fails, keep the saved order."""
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
