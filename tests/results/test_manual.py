"""Today's code gives the results that the manual prints."""

import pytest

from experiments.studies.published import beer
from tests.results import manual, tables
from tests.support.outside import require

PAGES = {*(file.stem for file in tables.FOLDER.glob("*.md")), *tables.GUIDES}
# Real seconds and memory, which `make bench` measures.
NOT_SIMULATED = {"race", "performance"}
# Tables without results of their own.
NOT_RESULTS = {
    ("benchmark", "Protocol"),
    ("benchmark", "benchmark_sgd"),  # generated from the stored scores of other tables
    ("published", "Published results"),
    ("planning", "Plan the fastest setup"),
}
HEADS = {"bits per parameter", "γ"}  # rows of settings


def marked(row):
    marks = [pytest.mark.data] * bool(row.data) + [pytest.mark.slow, pytest.mark.verify] * (not row.quick)
    if row.data == "beer_mnist":  # five long runs
        marks.append(pytest.mark.timeout(900))
    return pytest.param(row, marks=marks, id=f"{row.page}: {row.section}: {row.label}")


@pytest.mark.integration
@pytest.mark.parametrize("row", [marked(row) for row in manual.ROWS])
def test_documented_table_row_matches_computed_result(row, tmp_path, monkeypatch):
    if row.data:
        require(row.data)
    monkeypatch.chdir(tmp_path)  # where the scripts remember their runs
    assert not manual.differences(row)


@pytest.mark.parametrize("page", sorted(PAGES - NOT_SIMULATED))
def test_every_table_row_has_a_check_and_every_table_a_quick_one(page):
    for section, (_, *printed) in tables.tables(page).items():
        if (page, section) not in NOT_RESULTS:
            rows = [row for row in manual.ROWS if (row.page, row.section) == (page, section)]
            assert any(row.quick for row in rows), section
            assert rows[0].stored or {cells[0] for cells in printed} - HEADS == {row.label for row in rows}


@pytest.mark.parametrize("experiment", beer.EXPERIMENTS, ids=lambda experiment: experiment.study)
def test_reproduced_result_is_within_the_tolerance_or_marked_as_a_miss(experiment):
    rows = {label: cells for label, *cells in tables.tables("published")[manual.BEER_SECTION]}
    for algorithm, cell in zip(beer.METHODS, rows[f"{experiment.data.title}, ours"], strict=True):
        error = abs(float(cell.split()[0]) - experiment.published[algorithm])
        assert (error > experiment.tolerance) == cell.endswith("(miss)")


def test_check_detects_stale_number():
    row = next(row for row in manual.ROWS if (row.section, row.label) == ("A killed worker", "killed"))
    accuracy, tolerance = row.expected()["IID data"], {"abs": 0.5}
    assert not manual.differences(row._replace(compute=lambda: {"IID data": (accuracy + 0.4, tolerance)}))
    assert manual.differences(row._replace(compute=lambda: {"IID data": (accuracy - 0.6, tolerance)}))
