"""A user's table, task=csv: a CSV or Parquet file, one column of which is predicted from the others. Needs the extra `lab`."""

import gzip
import re
from collections.abc import Collection
from decimal import Decimal
from typing import Any

import numpy as np

from experiments.data import samples
from experiments.data.paths import existing
from experiments.data.tasks import notation
from experiments.data.tasks.supervised import Supervised

TESTED, VALIDATION = ("true", "1", "1.0", "test"), ("val", "valid", "validation")  # rows, as a column marks them
CATEGORIES = 50  # most features of a text column; its rarer categories share one


def csv(
    path: str,
    target: str | int,
    kind: str = "auto",
    test: float | str = 0.2,
    drop: list[str | int] | str | int | None = None,
    split_seed: int = 0,
    **run: Any,
) -> Supervised:
    """The task.

    Args:
        path: a .csv or .csv.gz file (comma, semicolon, tab or | between columns, names in the first line) or a .parquet file.
            Numbers may have a decimal comma and separators of thousands.
        target: the column to predict.
        kind: classification, regression, or auto: see `experiments.data.samples.targets`.
        test: the share of test rows, or a column that marks them with true, 1 or "test". Rows marked "val" or "validation" are
            left out; they are the test rows if there are no others.
        drop: columns that the model must not see.
        split_seed: for the choice of test rows; the same for all runs.
        run: options of `experiments.data.samples.Samples.task`.

    Numbers are standardised by the training rows, and missing ones filled with their median. Text is one-hot encoded, and missing
    text is a category; columns of mostly different text (names, addresses) are left out. The report has the details.
    """
    return read(path, target, kind, test, drop, split_seed).task(**run)


def read(
    path: str,
    target: str | int,
    kind: str = "auto",
    test: float | str = 0.2,
    drop: list[str | int] | str | int | None = None,
    split_seed: int = 0,
) -> samples.Samples:
    """The file's rows as samples."""
    # names may be numbers
    target, left_out = str(target), [str(name) for name in ([drop] if isinstance(drop, str | int) else drop or [])]
    table = load(path, left_out)
    for column in [target, *left_out, *([test] if isinstance(test, str) else [])]:
        if column not in table.columns:
            names = ", ".join(map(str, table.columns))
            remedy = "The first line must name the columns" if "Unnamed: " in names else "Choose one of these"
            raise ValueError(f"{path} has no column {column}. It has {names}. {remedy}.")
    about = [f"{path}: {len(table)} rows"]
    if missing := int(table[target].isna().sum()):
        table = table[table[target].notna()].reset_index(drop=True)
        about.append(f"{missing} rows without {target} are left out")
    if isinstance(test, str) and (spare := _marks(table[test], VALIDATION)).any() and _marks(table[test], TESTED).any():
        table = table[~spare].reset_index(drop=True)
        about.append(f"{int(spare.sum())} rows for validation are left out")
    if table.empty:
        raise ValueError(f"{path} has no rows with a {target}. A task needs samples. Look at the file.")
    y = samples.targets(_plain(table[target]), target, kind)
    about.append(y.description)
    tested = _marked(table[test], test) if isinstance(test, str) else samples.held_out(y, test, split_seed)
    hidden = {target, *left_out, *([test] if isinstance(test, str) else [])}
    x = _features(table.drop(columns=list(hidden)), tested, about)
    columns = {str(name): _plain(column[~tested]) for name, column in table.items()}
    return samples.split(x, y, tested, about="\n".join(about), columns=columns)


def load(path: str, drop: Collection[str] = ()) -> Any:
    """The file as a pandas frame. Columns in `drop` are not read as numbers, whatever their notation."""
    try:
        import pandas
    except ImportError:
        raise ValueError(
            "task=csv reads tables with pandas, which is not installed. Run pip install '.[lab]' in the clone."
        ) from None
    file = existing(path)
    try:
        if file.suffix.lower() in (".parquet", ".pq"):
            return _with_floats(pandas.read_parquet(file).rename(columns=str))
        opened = gzip.open if file.suffix == ".gz" else open
        with opened(file, "rt", encoding="utf-8-sig") as lines:
            header = re.sub('"[^"]*"', "", lines.readline())  # names may hold commas
        named = header.lower().startswith("sep=")  # Excel's line that names the separator
        separator = header[4] if named else max(",;\t|", key=header.count)
        options: dict[str, Any] = {"sep": separator, "skiprows": int(named), "skipinitialspace": True}
        table = pandas.read_csv(file, na_values=notation.ERRORS, **options)
        if not isinstance(table.index, pandas.RangeIndex) and table.iloc[:, -1].isna().all():
            options["index_col"] = False  # rows end in a separator; other cells without a name are the row names of R
            table = pandas.read_csv(file, na_values=notation.ERRORS, **options)
    except UnicodeDecodeError:
        raise ValueError(f"{path} is no text in UTF-8. Save it as UTF-8, or as Parquet.") from None
    except (ValueError, ImportError, OSError) as error:
        raise ValueError(
            f"{path} cannot be read as a table ({str(error).strip()}). Its first line names the columns."
        ) from None
    table = notation.cleaned(table.reset_index(drop=True), drop)
    # among words NA and None are words, too: a continent, or a class
    texts = [k for k, name in enumerate(table) if table[name].hasnans and _holds_words(table[name].dropna())]
    if texts:
        words = pandas.read_csv(file, dtype=str, keep_default_na=False, na_values=["", *notation.ERRORS], **options)
        for k in texts:
            table.isetitem(k, table.iloc[:, k].astype(object).fillna(words.iloc[:, k].reset_index(drop=True)))
    return table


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


def _holds_words(values: Any) -> bool:
    """Whether a column holds text, and not booleans, or numbers with some stray text."""
    return values.empty or (values.map(lambda value: isinstance(value, str)).any() and notation.stray(values) is None)


def _plain(column: Any) -> np.ndarray:
    """Numbers as numbers, anything else as text."""
    if column.dtype.kind in "iufb":
        return column.to_numpy()
    return column.astype(object).where(column.notna(), "").astype(str).to_numpy(dtype=str)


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


def _features(table: Any, tested: np.ndarray, about: list[str]) -> np.ndarray:
    """(N, features) float64; medians, deviations and categories are those of the training rows."""
    from sklearn.compose import make_column_transformer
    from sklearn.impute import SimpleImputer
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    training = table[~tested]
    useless = {c: "one value" for c in table if training[c].nunique() + int(training[c].isna().any()) < 2}
    # in a file sorted by its target, row numbers would reveal the target
    useless |= {c: "row numbers" for c in table if table[c].dtype.kind in "iu" and (table[c].diff()[1:] == 1).all()}
    numbers = [c for c in table if c not in useless and table[c].dtype.kind in "iufb"]
    texts = [c for c in table if c not in useless and c not in numbers]
    useless |= {c: "mostly different text" for c in texts if training[c].nunique() > max(CATEGORIES, len(training) / 2)}
    if stray := {c: value for c in texts if (value := notation.stray(table[c])) is not None}:
        values = ", ".join(f"{column} ({value!r:.40})" for column, value in stray.items())
        about.append(f"read as text, although most values are numbers: {values}. Mend such values if numbers are meant")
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
        table[column] = _plain(table[column]).astype(object)
    one_hot = OneHotEncoder(max_categories=CATEGORIES, handle_unknown="infrequent_if_exist", sparse_output=False)
    transformer = make_column_transformer(
        (make_pipeline(SimpleImputer(strategy="median"), StandardScaler()), numbers), (one_hot, texts)
    ).fit(table[~tested])
    x = np.asarray(transformer.transform(table), dtype=np.float64)
    about.append(f"{len(numbers)} columns of numbers and {len(texts)} of text give {x.shape[1]} features")
    return x
