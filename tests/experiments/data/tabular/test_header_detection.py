"""A table without a header keeps its first row, in task=csv and task=hf."""

import pytest

from experiments._migrations.resumed_data import describe_lost_row
from experiments.data.tabular import hf_splits, hf_tables
from experiments.data.tasks import table
from experiments.data.tasks.hf import hf
from experiments.record.provenance.settings import refuse_another_run
from gossip.checkpoint.schema import CheckpointError
from tests.support.hugging_face import datasets as datasets  # a fixture

pytestmark = pytest.mark.usefixtures("datasets")

COLOURS = [f"{('red', 'blue', 'grey')[k % 3]},{k % 5},{(k + 1) % 2}" for k in range(30)]
PLOTS = [f"plot{k},{k / 4 + 0.5},{(k + 2) % 3}" for k in range(30)]
REVIEWS = [f"It was {'very ' * k}good,{(k + 1) % 2}" for k in range(30)]
SCORES = [f"It was {'very ' * k}good,{k + 0.25}" for k in range(30)]
FLOWERS = [f"{5.1 + k:.1f},{3.5 - k:.1f},{('setosa', 'virginica')[k % 2]}" for k in range(30)]
NUMBERS = [f"{k + 0.5},{k - 7.25},{k % 2}" for k in range(30)]
PAIRS = [f"What is twice {k}?,It is {2 * k}." for k in range(30)]


def write(tmp_path, lines, name="table.csv"):
    (tmp_path / name).write_text("\n".join(lines) + "\n")
    return str(tmp_path / name)


def read_csv(path, target, **options):
    frame = table.load(path, target=target, **options)
    return len(frame), list(frame.columns)


def read_hf(path, target, **options):
    local = hf_splits.find_files("csv", None, path)
    tables = hf_tables.read_tables(local, options, [target] if target else [], ["text"], [])
    data = tables["train"][-1] if tables else hf_splits.load_splits("csv", None, path)["train"]
    return len(data), data.column_names


both = pytest.mark.parametrize("read", [read_csv, read_hf])


@both
@pytest.mark.parametrize(
    ("lines", "target"),
    [
        (COLOURS, "1"),
        (PLOTS, "2"),
        (REVIEWS, "1"),
        (SCORES, None),
        (PAIRS, "1"),
        (FLOWERS, "2"),
        (FLOWERS, None),
        (NUMBERS, "2"),
    ],
)
def test_first_row_that_resembles_the_others_is_data(tmp_path, read, lines, target):
    assert read(write(tmp_path, lines), target) == (30, [str(k) for k in range(lines[0].count(",") + 1)])


@both
@pytest.mark.parametrize(
    ("header", "lines", "target"),
    [
        ("0,1,2", COLOURS, "1"),
        ("plot,2019,2020", PLOTS, "2020"),
        ("What did you think?,score", SCORES, None),
        ("question,answer", PAIRS, None),
    ],
)
def test_header_is_kept_without_a_warning(tmp_path, read, header, lines, target):
    assert read(write(tmp_path, [header, *lines]), target) == (30, header.split(","))


@both
def test_unclear_first_row_warns_unless_the_option_is_set(tmp_path, read):
    path = write(tmp_path, ["Great,1", *REVIEWS])
    with pytest.warns(UserWarning, match="Great, 1.*task.header=false"):
        assert read(path, "1") == (30, ["Great", "1"])
    assert read(path, "1", header=True) == (30, ["Great", "1"])
    assert read(path, "1", header=False) == (31, ["0", "1"])


@both
@pytest.mark.parametrize("lines", [["red,about 3,1", *COLOURS], ["It was not so bad,about 3", *SCORES]])
def test_first_row_with_one_dirty_number_warns(tmp_path, read, lines):
    with pytest.warns(UserWarning, match="task.header=false"):
        read(write(tmp_path, lines), "1")


def test_row_of_numbers_that_may_name_the_columns_needs_the_option(tmp_path):
    path = write(tmp_path, ["400.5,410.5,420.5", *NUMBERS])
    for target in (None, "420.5"):
        with pytest.raises(ValueError, match="line 1: the first line holds numbers.*task.header=false"):
            read_csv(path, target)


def test_only_an_inferred_lack_of_a_header_sets_earlier_runs_apart(tmp_path):
    path = write(tmp_path, COLOURS)
    for header, traits in ((None, {"no_header"}), (False, set())):
        assert table.csv(path, 1, n=2, header=header).data_traits == traits
        assert hf("csv", 2, data_files=path, input=1, target=0, header=header).data_traits == traits


def test_only_a_run_that_lost_its_first_row_is_told_to_set_the_header(tmp_path):
    task = table.csv(write(tmp_path, COLOURS), 1, n=2)
    assert "task.header=true" in describe_lost_row({"revisions": [2]}, task)
    assert not describe_lost_row({"revisions": [3]}, task)


def test_resumed_run_may_confirm_a_detected_header():
    config = {"task": {"header": True}, "resume": "run"}
    refuse_another_run({"run": {"task": {"header": None}}}, config)
    with pytest.raises(CheckpointError, match="task.header=False"):
        refuse_another_run({"run": {"task": {"header": False}}}, config)


def test_file_without_a_header_settles_an_unclear_one(tmp_path):
    paths = [write(tmp_path, REVIEWS, "a.csv"), write(tmp_path, ["Great,1", *REVIEWS], "b.csv")]
    assert read_hf(paths, "1") == (31, ["0", "1"])


def test_large_file_keeps_its_first_row(tmp_path, monkeypatch):
    monkeypatch.setattr(hf_tables, "LARGE", 10)
    assert read_hf(write(tmp_path, REVIEWS), "1") == (30, ["0", "1"])


@pytest.mark.parametrize(
    ("lines", "target"),
    [
        ([",0", *REVIEWS], "0"),
        (["42,1", *REVIEWS], "1"),
        (["plot,about 3,2", *PLOTS], "2"),
        ([f"{letter}at,{letter}ot" for letter in "bcdfghlmnprst"], None),
        ([f"It is number {k},{('text', 'image')[k % 2]}" for k in range(30)], None),
    ],
)
def test_odd_first_row_is_not_lost_silently(tmp_path, lines, target):
    with pytest.warns(UserWarning, match="task.header=false"):
        read_hf(write(tmp_path, lines), target)


@both
@pytest.mark.parametrize("header", [None, False])
def test_first_row_that_is_taken_for_a_title_warns(tmp_path, read, header):
    with pytest.warns(UserWarning, match="line 1.*skipped as a title"):
        read(write(tmp_path, ["It was bad,", *REVIEWS]), "1", header=header)
    assert read(write(tmp_path, [*REVIEWS[:5], "It was bad,", *REVIEWS[5:]]), "1", header=header)[0] == 31


def test_remedy_for_a_single_column_keeps_its_texts_whole(tmp_path):
    path = write(tmp_path, [f"This is line {k}" for k in range(30)])
    with pytest.warns(UserWarning, match="task.header=false task.separator=comma"):
        read_hf(path, None)
    assert read_hf(path, None, header=False, separator="comma") == (30, ["0"])


def test_tables_that_earlier_releases_read_alike_do_not_set_their_runs_apart(tmp_path):
    numbered = write(tmp_path, ["0,1,2", *COLOURS], "numbered.csv")
    assert not table.csv(numbered, 1, n=2).data_traits
    for path in (numbered, write(tmp_path, COLOURS)):
        assert not hf("csv", 2, data_files=path, input=2, target=1).data_traits
