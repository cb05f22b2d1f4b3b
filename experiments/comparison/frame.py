"""Records as pandas tables, for further analysis; pandas is an extra."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from experiments.comparison import labels
from experiments.comparison.runs import available, find
from experiments.record.files import write_atomically
from experiments.record.records import Run
from experiments.record.settings import extract_setting, flatten_config

if TYPE_CHECKING:
    import pandas


def load(runs: str | Path | Sequence[str | Path]) -> "pandas.DataFrame":
    """One tidy table of all evaluations of all runs under some folders.

    The columns are `run` (the folder) and `status`; the choices of the config's groups (algorithm, topology, …), `n` and `seed`,
    and every other option in which the runs differ, by its dotted key; `gamma`, `spectral_gap` and `git_commit` if any run has
    them; then all axes and metrics, NaN if an evaluation has no value.
    `load("runs/latest").groupby("run").tail(1)` has the last evaluation of each run.

    Raises ImportError without pandas, ValueError if there are no runs.
    """
    pd = _pandas()
    all_runs, _ = find(runs)
    counts = [run.columns.count for run in all_runs]
    table: dict[str, Any] = {"run": [str(run.folder) for run in all_runs]}
    table["status"] = [run.status["status"] for run in all_runs]
    table = {key: pd.Categorical(values) for key, values in (table | _options(all_runs)).items()}
    frame = {key: _repeated(pd, column, counts) for key, column in table.items()}
    return pd.DataFrame(frame | {key: _joined(all_runs, key) for key in available(all_runs)}, copy=False)


def _pandas() -> Any:
    try:
        import pandas
    except ImportError:
        raise ImportError(
            "pandas is not installed. These tables are made with it. Install it: pip install '.[lab]' in the clone."
        ) from None
    return pandas


def _repeated(pd: Any, column: Any, counts: list[int]) -> Any:
    """A column with a value for each run -> with one for each evaluation; numbers stay numbers."""
    if pd.api.types.is_numeric_dtype(column.categories.dtype):
        return np.repeat(np.asarray(column), counts)
    return pd.Categorical.from_codes(np.repeat(column.codes, counts), column.categories)


def _options(runs: list[Run]) -> dict[str, list[Any]]:
    """The config's groups, and the options in which runs differ: {key: value of each run}."""
    chosen, configs = labels.choices(runs), [extract_setting(run.effective, seeds=True) for run in runs]
    groups = dict.fromkeys(key for run in runs for key, value in run.config.items() if isinstance(value, dict))
    names = {
        key: [labels.name_of(key, extract_setting(config.get(key)), chosen) for config in configs] for key in groups
    }
    options = [flatten_config(config) for config in configs]
    keys = (k for f in options for k in f if not k.endswith("_target_") and k not in groups)
    differ = {
        key: values
        for key in dict.fromkeys(["n", "seed", *keys])
        if len(set(map(repr, values := [f.get(key) for f in options]))) > 1 or key in ("n", "seed")
    }
    plain = {
        key: values if all(isinstance(v, int | float | None) for v in values) else [labels.text_of(v) for v in values]
        for key, values in differ.items()
    }
    fields = {key: [run.fields[key] for run in runs] for key in runs[0].fields}
    return names | plain | {key: values for key, values in fields.items() if key not in plain and set(values) != {None}}


def _joined(runs: list[Run], key: str) -> np.ndarray:
    parts = []
    for run in runs:
        present = run.columns.present(key)
        if present.all():
            parts.append(run.columns[key])
        else:
            values = np.full(run.columns.count, np.nan)
            values[present] = run.columns[key][present] if key in run.columns else ()
            parts.append(values)
    return np.concatenate(parts)


def parquet(lines: Sequence[Sequence[Any]], path: Path) -> None:
    """Write the header and the lines of a table as a Parquet file."""
    header, *body = lines
    frame = _pandas().DataFrame(body, columns=header)
    write_atomically(path, lambda file: frame.to_parquet(file, index=False))
