"""A user's table, task=csv: a CSV or Parquet file, one column of which is predicted from the others. Needs the extra `lab`."""

import re
from array import array
from collections.abc import Collection, Sequence
from decimal import Decimal
from typing import Any

import numpy as np

from experiments.data.files.paths import existing
from experiments.data.partition import split_file
from experiments.data.supervised import samples
from experiments.data.supervised.task import Supervised
from experiments.data.tabular import notation
from experiments.data.tabular.header_detection import (
    FirstRow,
    judge_header,
    log_other_reading,
    warn_of_skipped_row,
    warn_of_unclear_header,
)
from experiments.data.traits import NO_HEADER
from graphs import delimited
from graphs.delimited.notation import clean, is_number, is_word
from graphs.delimited.sheet import INDEX
from graphs.limits import check_memory

# The values with which a split column marks test rows and validation rows.
TESTED = ("true", "1", "1.0", "test")
VALIDATION = ("val", "valid", "validation")
CATEGORIES = 50  # maximum number of one-hot features per text column; the rarer categories share one


def csv(
    path: str,
    target: str | int,
    kind: str = "auto",
    test: float | str = 0.2,
    drop: list[str | int] | str | int | None = None,
    split_seed: int = 0,
    *,
    separator: str | None = None,
    decimal: str | None = None,
    header: bool | None = None,
    encoding: str | None = None,
    **run: Any,
) -> Supervised:
    """Create a task that predicts one column of a table from the others.

    Args:
        path: delimited text, which may be compressed, or a .parquet file.
        target: the column to predict. With header=False, columns are called 0, 1, …
        kind: classification, regression, or auto: see `experiments.data.supervised.samples.targets`.
        test: the fraction of test rows, or a column that marks them with true, 1 or "test". Rows marked "val" or "validation"
            are left out, or used as the test rows if no row is marked as such.
        drop: columns that the model must not see.
        split_seed: the seed for choosing the test rows, which is independent of the run's seed.
        separator, decimal, header, encoding: see `graphs.delimited.read`; detected by default.
        run: options of `experiments.data.supervised.samples.Samples.task`.

    Numbers are standardised by the training rows, and missing ones filled with their median. Text is one-hot encoded, and missing
    text is a category; columns of mostly different text (names, addresses) are left out. The report has the details.
    """
    form = {"separator": separator, "decimal": decimal, "header": header, "encoding": encoding}
    traits: list[str] = []
    table = read(path, target, kind, test, drop, split_seed, traits=traits, **form)
    task = table.task(**split_file.with_traits(run, traits))
    task.data_traits = frozenset(traits)
    return task


def read(
    path: str,
    target: str | int,
    kind: str = "auto",
    test: float | str = 0.2,
    drop: list[str | int] | str | int | None = None,
    split_seed: int = 0,
    *,
    traits: list[str] | None = None,
    **form: Any,
) -> samples.Samples:
    """Read a table, encode its columns, and split it into training and test samples.

    `form` has options for `graphs.delimited.read`. The table's `data_traits` are appended to `traits`. For the other
    arguments, see `csv`.
    """
    # Column names may be given as integers.
    target = str(target)
    if isinstance(drop, str | int):
        drop = [drop]
    left_out = [str(name) for name in drop or []]
    table = load(path, left_out, target, **form)
    target = _resolve_column(table, target, path)
    left_out = [_resolve_column(table, name, path) for name in left_out]
    if isinstance(test, str):
        test = _resolve_column(table, test, path)
    if table.attrs.pop(NO_HEADER, False) and traits is not None:
        traits.append(NO_HEADER)
    lines = table.attrs.pop("lines", None)
    about = [table.attrs.pop("report", f"{path}: {len(table)} rows")]
    index_columns = [name for name, column in table.items() if _is_row_index(name, column)]  # before rows are left out
    if lines is not None:
        _check_separator(table[target], lines, path)
    if kind != "classification":
        _check_numeric_target(table[target], lines, path)
    if missing := int(table[target].isna().sum()):
        table = table[table[target].notna()].reset_index(drop=True)
        about.append(f"{missing} rows without {target} are left out")
    if isinstance(test, str):
        is_validation = _has_value(table[test], VALIDATION)
        if is_validation.any() and _has_value(table[test], TESTED).any():
            table = table[~is_validation].reset_index(drop=True)
            about.append(f"{int(is_validation.sum())} rows for validation are left out")
    if table.empty:
        raise ValueError(f"{path} has no rows with a value in the target column {target}")
    y = samples.targets(_to_array(table[target]), target, kind)
    target_notes = [y.description]
    if marks := [name for name in y.names if name.lower() in ("na", "n/a", "nan", "null")]:
        target_notes.append(
            f"{marks[0]} counts as a class. If it marks a missing {target}, empty these cells or write ?"
        )
    hidden = {target, *left_out}
    if isinstance(test, str):
        is_test = _test_mask(table[test], test)
        origin = f"split by the column {test}"
        hidden.add(test)
    else:
        is_test = samples.held_out(y, test, split_seed)
        origin = None
    target_notes.append(samples.describe_split(y, is_test, origin))
    input_notes: list[str] = []
    x = _encode_features(table.drop(columns=list(hidden)), is_test, index_columns, input_notes)
    columns = {str(name): _to_array(column[~is_test]) for name, column in table.items()}
    summary = "\n".join("; ".join(notes) for notes in (about, target_notes, input_notes))
    return samples.split(x, y, is_test, about=summary, columns=columns)


def load(path: str, drop: Collection[str] = (), target: str | None = None, **form: Any) -> Any:
    """Load a delimited text file or a Parquet file as a pandas DataFrame.

    For text, `attrs["report"]` describes how it was parsed, and `attrs["lines"]` has the line number of each row. Columns in
    `drop` may have ambiguous numbers. The name `target` helps to find a header below title lines.
    """
    try:
        import pandas
    except ImportError:
        raise ValueError(
            "task=csv reads tables with pandas, which is not installed. Run pip install '.[lab]' in the clone."
        ) from None
    file = existing(path)
    if file.suffix.lower() in (".parquet", ".pq"):
        try:
            return _convert_decimals(pandas.read_parquet(file).rename(columns=str))
        except (ValueError, ImportError, OSError) as error:
            raise ValueError(f"{path} cannot be read as a table ({str(error).strip()}).") from None

    def names_target(row: list[str], below: Sequence[list[str]]) -> bool:
        return any(_names_match(cell, target or "") for cell in row)

    is_header = names_target if target and is_word(target) else None
    sheet = delimited.read(file, is_header, table=True, prefix="task.", **form)
    if not sheet.width:
        raise ValueError(f"{path} cannot be read as a table, as it is empty. Export it again.")
    if form.get("header") is None:
        named = [*drop, target] if target else drop
        first_row = judge_header(sheet, named)
        may_name_columns = not target and not any(map(is_word, sheet.names))  # as wavelengths do
        if first_row is not FirstRow.DATA or may_name_columns:
            _check_header_is_not_data(sheet)
        if first_row is FirstRow.DATA:
            log_other_reading(sheet, named)
            table = load(path, drop, target, **form | {"header": False})
            table.attrs[NO_HEADER] = True
            return table
        if first_row is FirstRow.UNCLEAR:
            warn_of_unclear_header(sheet.path, sheet.names)
    warn_of_skipped_row(sheet)
    if target and sheet.names.count(target) > 1 and f"{target}.1" not in drop:
        raise ValueError(
            f"{path}, line {sheet.header_line}: two columns are called {target}, so the second may leak the target. Rename "
            f"one, or exclude the second with task.drop=[{target}.1]."
        )
    table = notation.frame(sheet, drop)
    table.attrs |= {"report": sheet.report(), "lines": array("q", sheet.lines)}
    return table


def _names_match(name: str, other: str) -> bool:
    return clean(name).casefold().removeprefix("# ") == clean(other).casefold()


def _resolve_column(table: Any, name: str, path: str) -> str:
    """Return the table's spelling of a column name, which may differ in case. Raises ValueError unless one column matches."""
    matches = [name] if name in table.columns else [column for column in table.columns if _names_match(column, name)]
    if len(matches) != 1:
        raise ValueError(
            f"{path} has no column {name}. It has {', '.join(table.columns):.500}. Choose one of these, or set task.separator; "
            "task.header=false calls the columns 0, 1, …"
        )
    return matches[0]


def _check_header_is_not_data(sheet: delimited.Sheet) -> None:
    """Raise ValueError if the header looks like a data row: it has only numbers and values that recur in their columns.

    Consecutive column numbers, as pandas writes them, are accepted.
    """
    names = [name.strip() for name in sheet.names]
    numbers = [name for name in names if is_number(name)]
    counts = any(numbers == [str(k + start) for k in range(len(numbers))] for start in (0, 1))
    if not counts and all(name in sheet.column(k) for k, name in enumerate(names) if is_word(name)):
        raise ValueError(
            f"{sheet.path}, line {sheet.header_line}: the first line holds numbers, not names ({', '.join(names):.60}). Set "
            "task.header=false, which calls the columns 0, 1, …, or task.header=true if these are names."
        )


def _check_separator(column: Any, lines: Sequence[int], path: str) -> None:
    """Raise ValueError if each target cell holds several numbers, which indicates that the separator is wrong."""
    cells = [] if column.dtype.kind in "iufb" else [str(cell) for cell in column.iloc[:20]]
    parts = [re.split(r"[\s,;|]+", cell) for cell in cells if is_word(cell)]
    all_distinct_text = len(parts) == len(set(cells)) == len(cells)
    if all_distinct_text and len(cells) > 2 and all(len(p) > 1 and all(map(is_number, p[:2])) for p in parts):
        raise ValueError(
            f"{path}, line {lines[0]}: the target {column.name} is {cells[0]!r:.60}, which is several values. Set "
            "task.separator to what separates them, such as space, and put text that contains it in quotes."
        )


def _check_numeric_target(column: Any, lines: Sequence[int] | None, path: str) -> None:
    """Raise ValueError for stray text in a numeric target column, which would turn a regression into a classification."""
    if column.dtype.kind in "iufb" or (value := notation.stray(column)) is None:
        return
    numbers = [cell for cell in column.dropna().astype(str).unique() if is_number(cell)]
    if len(numbers) > samples.FEW or not all(cell.lstrip("+-").isdigit() for cell in numbers):
        row = int((column.astype(str) == value).argmax())
        place = f"row {row + 1}" if lines is None else f"line {lines[row]}"
        raise ValueError(
            f"{path}, {place}: the target {column.name} is {value!r:.40}, unlike the numbers around it. Correct or empty the "
            "cell, or set task.kind=classification if these are classes."
        )


def _is_row_index(name: str, column: Any) -> bool:
    """Return whether a column is a row index. If the data are sorted by target, it would leak the target."""
    if column.dtype.kind not in "iuf":
        return False
    values = column.dropna().to_numpy(dtype=np.float64)
    if len(values) < 2 or not np.isfinite(values).all() or (values % 1).any():
        return False
    steps = np.diff(values)
    folded = delimited.fold(name)
    successive = (abs(steps) == 1).mean()
    distinct = len(np.unique(values)) == len(values)
    if re.fullmatch(r"Unnamed: 0(\.\d+)?", name):  # the index of pandas
        return True
    if INDEX.fullmatch(folded) or re.search("[ _](?i:id)$|[a-z]I[dD]$", name):
        # Ids stay distinct when rows are filtered or shuffled, and mostly consecutive when files are concatenated.
        return distinct or (steps == 1).mean() >= 0.95
    return distinct and (successive == 1 or (len(values) >= 10 and successive >= 0.75))


def _convert_decimals(table: Any) -> Any:
    """Convert the `Decimal` columns that databases export to floats. Raises ValueError for a column of lists."""
    for column in table:
        first = next(iter(table[column].dropna()), None) if table[column].dtype == object else None
        if isinstance(first, Decimal):
            table[column] = table[column].astype(float)
        elif hasattr(first, "__len__") and not isinstance(first, str | bytes):
            raise ValueError(
                f"column {column} holds lists, but cells must be numbers or text. Remove it from the file, or use task=arrays."
            )
    return table


def _to_array(column: Any) -> np.ndarray:
    """Convert a column to an array of numbers or of Python strings. NumPy's strings would all be as wide as the longest."""
    if column.dtype.kind in "iufb":
        return column.to_numpy()
    return column.astype(object).where(column.notna(), "").map(str).to_numpy(dtype=object)


def _has_value(column: Any, words: Collection[str]) -> np.ndarray:
    """Return an (N,) mask of the rows whose value is one of `words`, ignoring case and surrounding spaces."""
    return column.astype(str).str.strip().str.lower().isin(words).to_numpy()


def _test_mask(column: Any, name: str) -> np.ndarray:
    """Return the (N,) mask of the test rows that a split column marks."""
    is_test = _has_value(column, (*TESTED, *VALIDATION))
    if is_test.all() or not is_test.any():
        raise ValueError(
            f"task.test={name} marks {int(is_test.sum())} of {len(is_test)} rows as test rows (its first value is "
            f"{column.iloc[0]}). The column must mark some but not all rows with true, 1 or test. Correct it, or set "
            "task.test to a fraction such as 0.2."
        )
    return is_test


def _encode_features(table: Any, is_test: np.ndarray, index_columns: Collection[str], about: list[str]) -> np.ndarray:
    """Encode the input columns as an (N, features) float64 array, and add notes for the report to `about`.

    Medians, standard deviations and categories are fitted on the training rows only.
    """
    from sklearn.compose import make_column_transformer
    from sklearn.impute import SimpleImputer
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    training = table[~is_test]
    useless = {c: "one value" for c in table if training[c].nunique() + int(training[c].isna().any()) < 2}
    useless |= {c: "row numbers" for c in table if c in index_columns}
    numbers = [c for c in table if c not in useless and table[c].dtype.kind in "iufb"]
    texts = [c for c in table if c not in useless and c not in numbers]
    useless |= {c: "mostly different text" for c in texts if training[c].nunique() > max(CATEGORIES, len(training) / 2)}
    useless |= {c: "row names" for c in texts if c == "Unnamed: 0" and table[c].is_unique}
    if stray := {c: value for c in texts if (value := notation.stray(table[c])) is not None}:
        values = ", ".join(f"{column} ({value!r:.40})" for column, value in stray.items())
        about.append(
            f"read as text, although most values are numbers: {values}. If the column is numeric, correct these values"
        )
    texts = [c for c in texts if c not in useless]
    if useless:
        about.append("left out: " + ", ".join(f"{column} ({reason})" for column, reason in useless.items()))
    if not numbers and not texts:
        raise ValueError(
            f"no column is left to learn from ({'; '.join(about)}). Add an input column with at least two distinct values."
        )
    table = table[numbers + texts].copy()
    if missing := {c: int(count) for c, count in table.isna().sum().items() if count}:
        counts = ", ".join(f"{column} {count}" for column, count in missing.items())
        about.append(f"missing: {counts}; numbers are filled with the median, missing text is a category")
    for column in numbers:
        table[column] = table[column].astype(np.float64)
        if np.isinf(table[column]).any():
            raise ValueError(
                f"column {column} holds an infinity. Correct the value, or exclude the column with task.drop=[{column}]."
            )
    for column in texts:
        table[column] = _to_array(table[column])
    width = len(numbers) + sum(min(CATEGORIES, training[c].nunique()) for c in texts)
    check_memory(f"{len(table)} rows of {width} features", 24 * len(table) * width, "Exclude columns with task.drop")
    one_hot = OneHotEncoder(max_categories=CATEGORIES, handle_unknown="infrequent_if_exist", sparse_output=False)
    transformer = make_column_transformer(
        (make_pipeline(SimpleImputer(strategy="median"), StandardScaler()), numbers), (one_hot, texts)
    ).fit(table[~is_test])
    x = np.asarray(transformer.transform(table), dtype=np.float64)
    used = [str(name) for name in (*numbers, *texts)]
    shown = ", ".join(used if len(used) <= 10 else [*used[:9], "…"])
    about.insert(
        0, f"inputs {shown}: {len(numbers)} columns of numbers and {len(texts)} of text give {x.shape[1]} features"
    )
    return x
