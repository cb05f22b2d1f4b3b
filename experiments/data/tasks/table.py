"""A user's table, task=csv: a CSV or Parquet file, one column of which is predicted from the others. Needs the extra `lab`."""

import re
from array import array
from collections.abc import Collection, Sequence
from decimal import Decimal
from typing import Any

import numpy as np

from experiments.data import samples
from experiments.data.paths import existing
from experiments.data.supervised.task import Supervised
from experiments.data.tasks import notation
from graphs import delimited
from graphs.delimited.notation import clean, is_number, is_word
from graphs.delimited.sheet import INDEX
from graphs.limits import check_memory

TESTED, VALIDATION = ("true", "1", "1.0", "test"), ("val", "valid", "validation")  # rows, as a column marks them
CATEGORIES = 50  # most features of a text column; its rarer categories share one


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
    """The task.

    Args:
        path: delimited text, which may be compressed, or a .parquet file.
        target: the column to predict. With header=False, columns are called 0, 1, …
        kind: classification, regression, or auto: see `experiments.data.samples.targets`.
        test: the share of test rows, or a column that marks them with true, 1 or "test". Rows marked "val" or "validation" are
            left out; they are the test rows if there are no others.
        drop: columns that the model must not see.
        split_seed: for the choice of test rows; the same for all runs.
        separator, decimal, header, encoding: see `graphs.delimited.read`; found from the file by default.
        run: options of `experiments.data.samples.Samples.task`.

    Numbers are standardised by the training rows, and missing ones filled with their median. Text is one-hot encoded, and missing
    text is a category; columns of mostly different text (names, addresses) are left out. The report has the details.
    """
    form = {"separator": separator, "decimal": decimal, "header": header, "encoding": encoding}
    return read(path, target, kind, test, drop, split_seed, **form).task(**run)


def read(
    path: str,
    target: str | int,
    kind: str = "auto",
    test: float | str = 0.2,
    drop: list[str | int] | str | int | None = None,
    split_seed: int = 0,
    **form: Any,
) -> samples.Samples:
    """The file's rows as samples. `form` are options of `graphs.delimited.read`."""
    # names may be numbers
    target, left_out = str(target), [str(name) for name in ([drop] if isinstance(drop, str | int) else drop or [])]
    table = load(path, left_out, target, **form)
    target, left_out = _column(table, target, path), [_column(table, name, path) for name in left_out]
    test = _column(table, test, path) if isinstance(test, str) else test
    lines = table.attrs.pop("lines", None)
    about = [table.attrs.pop("report", f"{path}: {len(table)} rows")]
    counters = [name for name, column in table.items() if _counts_rows(name, column)]  # before rows are left out
    if lines is not None:
        _refuse_joined_cells(table[target], lines, path)
    if kind != "classification":
        _refuse_stray_target(table[target], lines, path)
    if missing := int(table[target].isna().sum()):
        table = table[table[target].notna()].reset_index(drop=True)
        about.append(f"{missing} rows without {target} are left out")
    if isinstance(test, str) and (spare := _marks(table[test], VALIDATION)).any() and _marks(table[test], TESTED).any():
        table = table[~spare].reset_index(drop=True)
        about.append(f"{int(spare.sum())} rows for validation are left out")
    if table.empty:
        raise ValueError(f"{path} has no rows with a {target}. A task needs samples. Look at the file.")
    y = samples.targets(_plain(table[target]), target, kind)
    target_notes = [y.description]
    if marks := [name for name in y.names if name.lower() in ("na", "n/a", "nan", "null")]:
        target_notes.append(
            f"{marks[0]} counts as a class. If it marks a missing {target}, empty these cells or write ?"
        )
    tested = _marked(table[test], test) if isinstance(test, str) else samples.held_out(y, test, split_seed)
    target_notes.append(samples.describe_split(y, tested, f"as {test} marks them" if isinstance(test, str) else None))
    hidden = {target, *left_out, *([test] if isinstance(test, str) else [])}
    input_notes: list[str] = []
    x = _features(table.drop(columns=list(hidden)), tested, counters, input_notes)
    columns = {str(name): _plain(column[~tested]) for name, column in table.items()}
    summary = "\n".join("; ".join(notes) for notes in (about, target_notes, input_notes))
    return samples.split(x, y, tested, about=summary, columns=columns)


def load(path: str, drop: Collection[str] = (), target: str | None = None, **form: Any) -> Any:
    """The file as a pandas frame; `attrs["report"]` says how text was read, and `attrs["lines"]` has the line of each row.

    Columns in `drop` may have any notation. The name `target` helps to find the header below titles.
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
            return _with_floats(pandas.read_parquet(file).rename(columns=str))
        except (ValueError, ImportError, OSError) as error:
            raise ValueError(f"{path} cannot be read as a table ({str(error).strip()}).") from None

    def names_target(row: list[str], below: Sequence[list[str]]) -> bool:
        return any(_alike(cell, target or "") for cell in row)

    is_header = names_target if target and is_word(target) else None
    sheet = delimited.read(file, is_header, table=True, prefix="task.", **form)
    if not sheet.width:
        raise ValueError(f"{path} cannot be read as a table, as it is empty. Export it again.")
    if form.get("header") is None:
        _refuse_sample_as_header(sheet)
    if target and sheet.names.count(target) > 1 and f"{target}.1" not in drop:
        raise ValueError(
            f"{path}, line {sheet.header_line}: two columns are called {target}, so one may reveal the other. Rename one, or "
            f"leave out the second by task.drop=[{target}.1]."
        )
    table = notation.frame(sheet, drop)
    table.attrs |= {"report": sheet.report(), "lines": array("q", sheet.lines)}
    return table


def _alike(name: str, other: str) -> bool:
    return clean(name).casefold().removeprefix("# ") == clean(other).casefold()


def _column(table: Any, name: str, path: str) -> str:
    """The table's spelling of a column's name, which may differ in case."""
    matches = [name] if name in table.columns else [column for column in table.columns if _alike(column, name)]
    if len(matches) != 1:
        raise ValueError(
            f"{path} has no column {name}. It has {', '.join(table.columns):.500}. Choose one of these, or set task.separator; "
            "task.header=false calls the columns 0, 1, …"
        )
    return matches[0]


def _refuse_sample_as_header(sheet: delimited.Sheet) -> None:
    """Refuse a header of numbers and of values of its own columns, unless it counts the columns as pandas does."""
    names = [name.strip() for name in sheet.names]
    numbers = [name for name in names if is_number(name)]
    counts = any(numbers == [str(k + start) for k in range(len(numbers))] for start in (0, 1))
    if not counts and all(name in sheet.column(k) for k, name in enumerate(names) if is_word(name)):
        raise ValueError(
            f"{sheet.path}, line {sheet.header_line}: the first line holds numbers, not names ({', '.join(names):.60}). Set "
            "task.header=false, which calls the columns 0, 1, …, or task.header=true if these are names."
        )


def _refuse_joined_cells(column: Any, lines: Sequence[int], path: str) -> None:
    """Refuse a target whose cells are rows of numbers, which shows that the file has another separator."""
    cells = [] if column.dtype.kind in "iufb" else [str(cell) for cell in column.iloc[:20]]
    parts = [re.split(r"[\s,;|]+", cell) for cell in cells if is_word(cell)]
    if len(parts) == len(set(cells)) == len(cells) > 2 and all(
        len(p) > 1 and all(map(is_number, p[:2])) for p in parts
    ):
        raise ValueError(
            f"{path}, line {lines[0]}: the target {column.name} is {cells[0]!r:.60}, which is several values. Set "
            "task.separator to what separates them, such as space, and put text that contains it in quotes."
        )


def _refuse_stray_target(column: Any, lines: Sequence[int] | None, path: str) -> None:
    """Refuse text among values to predict, which would turn a regression into a classification."""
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


def _counts_rows(name: str, column: Any) -> bool:
    """Whether a column numbers the rows. In data that were sorted by their target, it would reveal the target."""
    if column.dtype.kind not in "iuf":
        return False
    values = column.dropna().to_numpy(dtype=np.float64)
    if len(values) < 2 or not np.isfinite(values).all() or (values % 1).any():
        return False
    steps, folded = np.diff(values), delimited.fold(name)
    successive, distinct = (abs(steps) == 1).mean(), len(np.unique(values)) == len(values)
    if re.fullmatch(r"Unnamed: 0(\.\d+)?", name):  # the index of pandas
        return True
    if INDEX.fullmatch(folded) or re.search("[ _](?i:id)$|[a-z]I[dD]$", name):
        return distinct or (steps == 1).mean() >= 0.95  # filtered or shuffled; or of several files
    return distinct and (successive == 1 or (len(values) >= 10 and successive >= 0.75))


def _with_floats(table: Any) -> Any:
    """The table with floats for the decimals of databases; ValueError for lists in its cells."""
    for column in table:
        first = next(iter(table[column].dropna()), None) if table[column].dtype == object else None
        if isinstance(first, Decimal):
            table[column] = table[column].astype(float)
        elif hasattr(first, "__len__") and not isinstance(first, str | bytes):
            raise ValueError(
                f"column {column} holds lists. A cell is a number or text. Leave it out of the file, or use task=arrays."
            )
    return table


def _plain(column: Any) -> np.ndarray:
    """Numbers as numbers, anything else as Python's strings: NumPy's would each be as wide as the longest."""
    if column.dtype.kind in "iufb":
        return column.to_numpy()
    return column.astype(object).where(column.notna(), "").map(str).to_numpy(dtype=object)


def _marks(column: Any, words: Collection[str]) -> np.ndarray:
    """(N,) whether a row has one of these words."""
    return column.astype(str).str.strip().str.lower().isin(words).to_numpy()


def _marked(column: Any, name: str) -> np.ndarray:
    """(N,) the test rows, from a column that marks them."""
    tested = _marks(column, (*TESTED, *VALIDATION))
    if tested.all() or not tested.any():
        raise ValueError(
            f"task.test={name} marks {int(tested.sum())} of {len(tested)} rows, by values such as {column.iloc[0]}. It must "
            "mark some, with true, 1 or test. Use a share such as 0.2, or mend the column."
        )
    return tested


def _features(table: Any, tested: np.ndarray, counters: Collection[str], about: list[str]) -> np.ndarray:
    """(N, features) float64; medians, deviations and categories are those of the training rows."""
    from sklearn.compose import make_column_transformer
    from sklearn.impute import SimpleImputer
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    training = table[~tested]
    useless = {c: "one value" for c in table if training[c].nunique() + int(training[c].isna().any()) < 2}
    useless |= {c: "row numbers" for c in table if c in counters}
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
            f"no column is left to learn from ({'; '.join(about)}). Each needs two values or more. Add columns."
        )
    table = table[numbers + texts].copy()
    if missing := {c: int(count) for c, count in table.isna().sum().items() if count}:
        counts = ", ".join(f"{column} {count}" for column, count in missing.items())
        about.append(f"missing: {counts}; numbers are filled with the median, missing text is a category")
    for column in numbers:
        table[column] = table[column].astype(np.float64)
        if np.isinf(table[column]).any():
            raise ValueError(
                f"column {column} holds an infinity. Numbers must be finite. Mend it, or task.drop=[{column}]."
            )
    for column in texts:
        table[column] = _plain(table[column])
    width = len(numbers) + sum(min(CATEGORIES, training[c].nunique()) for c in texts)
    check_memory(f"{len(table)} rows of {width} features", 24 * len(table) * width, "Leave out columns by task.drop")
    one_hot = OneHotEncoder(max_categories=CATEGORIES, handle_unknown="infrequent_if_exist", sparse_output=False)
    transformer = make_column_transformer(
        (make_pipeline(SimpleImputer(strategy="median"), StandardScaler()), numbers), (one_hot, texts)
    ).fit(table[~tested])
    x = np.asarray(transformer.transform(table), dtype=np.float64)
    used = [str(name) for name in (*numbers, *texts)]
    shown = ", ".join(used if len(used) <= 10 else [*used[:9], "…"])
    about.insert(
        0, f"inputs {shown}: {len(numbers)} columns of numbers and {len(texts)} of text give {x.shape[1]} features"
    )
    return x
