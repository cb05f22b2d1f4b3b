"""The evaluations of a run as columns: an array for each metric, and a mask where some evaluations lack it."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from experiments.record.provenance.settings import decode


class Columns(Mapping[str, NDArray[Any]]):
    """Maps each metric to an array (r,) of its values in r evaluations, ordered by round. A missing value is stored as 0.

    Attributes:
        gaps: for each metric that some evaluations lack, a mask (r,) that is True where the evaluation has it.

    >>> columns = Columns.of([{"round": 0}, {"round": 10, "loss": 0.5}])
    >>> columns["round"].tolist(), columns.last("loss"), columns.present("loss").tolist(), len(columns.to_dicts())
    ([0, 10], 0.5, [False, True], 2)
    """

    def __init__(self, values: dict[str, NDArray[Any]], gaps: dict[str, NDArray[np.bool_]]) -> None:
        self._values = values
        self.gaps = gaps

    @classmethod
    def of(cls, evaluations: Sequence[dict[str, Any]]) -> "Columns":
        """Build the columns from a list of evaluations, in which NaN and infinities may be encoded as strings.

        Raises:
            ValueError: a value is not a number.
        """
        headers = dict.fromkeys(map(tuple, evaluations))  # the different tuples of keys
        if len(headers) == 1:
            (keys,) = headers
            columns = zip(*map(dict.values, evaluations))
            return cls(dict(zip(keys, map(_to_array, columns))), {})
        values = {}
        gaps = {}
        for key in dict.fromkeys(key for header in headers for key in header):
            column = [metrics.get(key) for metrics in evaluations]
            if None in column:
                gaps[key] = np.array([v is not None for v in column])
                column = [0 if v is None else v for v in column]
            values[key] = _to_array(column)
        return cls(values, gaps)

    def present(self, *keys: str) -> NDArray[np.bool_]:
        """Return a mask (r,) of the evaluations that have all of `keys`."""
        mask = np.full(self.count, all(key in self for key in keys))
        for key in keys:
            if key in self.gaps:
                mask &= self.gaps[key]
        return mask

    def last(self, key: str) -> float | None:
        """Return the value of `key` in the last evaluation, or None if that evaluation lacks it."""
        return self._values[key][-1].item() if self.count and self.present(key)[-1] else None

    @property
    def count(self) -> int:
        """The number of evaluations."""
        return len(next(iter(self._values.values()), ()))

    def to_dicts(self) -> list[dict[str, float]]:
        """Return one dict per evaluation, without its missing keys. Every NaN is `math.nan`, so that the dicts can be equal."""
        lists = {key: [math.nan if v != v else v for v in column.tolist()] for key, column in self._values.items()}
        gaps = {key: column.tolist() for key, column in self.gaps.items()}
        if not gaps:
            return [dict(zip(lists, metrics)) for metrics in zip(*lists.values())]
        without_gaps = [True] * self.count
        masks = [gaps.get(key, without_gaps) for key in lists]
        return [
            {key: value for key, value, present in zip(lists, metrics, mask) if present}
            for metrics, mask in zip(zip(*lists.values()), zip(*masks))
        ]

    def __getitem__(self, key: str) -> NDArray[Any]:
        return self._values[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def _to_array(column: Sequence[Any]) -> NDArray[Any]:
    if str in set(map(type, column)):
        column = decode(list(column))
    if others := set(map(type, column)) - {int, float}:
        raise ValueError(f"metric values must be numbers, got {others.pop().__name__}")
    numbers = np.array(column)
    return numbers if numbers.dtype == np.int64 else numbers.astype(np.float64, copy=False)
