"""The fast conversion of a column gives what the conversion of each cell gives, and no row is lost."""

import itertools
from pathlib import Path

import pytest

from graphs import delimited
from graphs.delimited import Sheet, notation

CELLS = ["7", "-0.5", "0,25", "1.250", "1,250", "1.234,5", "1e3", ",5", ",", ".", "NA", "", " 3 ", "inf", "4 kg", "a"]


def numbers(cells, decimal):
    sheet = Sheet(Path("a.csv"), ";", decimal, lines=[1] * len(cells), packed=["\0".join(cells)])
    try:
        return repr(sheet.numbers(0))
    except ValueError as error:
        return str(error)


@pytest.mark.parametrize("decimal", [None, ".", ","])
def test_fast_number_parser_matches_the_per_cell_parser(decimal, monkeypatch):
    columns = list(itertools.combinations_with_replacement(CELLS, 3))
    fast = {cells: numbers(cells, decimal) for cells in columns}
    monkeypatch.setattr(Sheet, "_plain", lambda *_: None)
    assert fast == {cells: numbers(cells, decimal) for cells in columns}


@pytest.mark.parametrize("cells", [("0.5", "NA"), ("0,5", ""), ("5", "?")])
def test_missing_values_and_decimal_commas_take_the_fast_path(cells, monkeypatch):
    monkeypatch.delattr(notation, "readings")
    assert "nan" in numbers(cells, None)


@pytest.mark.parametrize("appended", [b"3,4,5\n", b"3,4,5\r\n" * 30], ids=["one", "many"])
def test_rows_appended_to_utf16_in_another_encoding_are_no_footnote(tmp_path, appended):
    text = "a,b,c\n0,1,2\n1,2,3\n"
    (tmp_path / "a.csv").write_bytes(text.encode("utf-16") + appended)
    with pytest.raises(ValueError, match="line 4 .* another encoding"):
        delimited.read(tmp_path / "a.csv", table=True)
    for ending, rows in (("来源统计局\n", 2), ("Source: 统计局", 2), ("三,四,五", 3)):
        (tmp_path / "a.csv").write_text(text + ending, "utf-16")
        assert len(delimited.read(tmp_path / "a.csv", table=True).lines) == rows
