"""Tables and ratings in any ordinary form give the result of a clean file."""

import tracemalloc
from random import Random

import numpy as np
import pandas
import pytest
import torch

import gossip
import graphs
from experiments.data.partition.feature_skew import by_column
from experiments.data.supervised import samples
from experiments.data.tasks import libsvm, movielens, table
from tests.support import forms

BODY = "".join(f"{k * 7 % 11}.5,{'ab'[k // 10]}\n" for k in range(20))


def read(folder, text, target="y", **options):
    (folder / "t.csv").write_text(text, encoding="utf-8")
    return table.read(str(folder / "t.csv"), target, **options)


def test_table_round_trips_through_random_file_formats(tmp_path):
    names, words = ["mass, kg", "count", "note", "y"], ["café", "a;b|c", 'the "best"', "two\nlines", "#1", "x, y"]
    for seed in range(300):
        random = Random(seed)
        rows = [
            [random.randint(-3000, 3000) + 0.25, random.randrange(9), random.choice(words), random.choice("+-")]
            for _ in range(random.choice([5, 12, 30, 230]))
        ]
        rows[random.randrange(5)][random.randrange(2)] = None
        found = table.load(str(forms.write(tmp_path, random, *forms.shuffled(random, names, rows))), target="y")
        assert found.shape == (len(rows), 4), seed
        found = found.rename(columns=str.lower)[names].astype(object)
        assert found.where(found.notna(), None).to_numpy().tolist() == rows, seed


def test_ratings_round_trip_through_random_file_formats(tmp_path):
    for seed in range(100):
        random = Random(seed)
        rows = [[random.randint(1, 9), k, random.randint(1, 10) / 2, 10**9 + k] for k in range(8)]
        form = random.choice([(None, rows), forms.shuffled(random, ["userId", "movieId", "rating", "timestamp"], rows)])
        assert movielens.read(str(forms.write(tmp_path, random, *form))).tolist() == rows, seed
    (tmp_path / "ratings.dat").write_text("1::2::3::4\n")
    assert movielens.read(str(tmp_path / "ratings.dat")).tolist() == [[1, 2, 3, 4]]


@pytest.mark.parametrize(
    "text",
    [
        f"x,y\nkg,\n{BODY}",
        f"x,y\n{BODY}110.0,Total\nSource: our lab\n",
        f"# x,y\n{BODY}",
        f"Exported,today\n\nx,y\n# the first half\n{BODY}",
        f"x,y\n{BODY}3.5,?\n",
        "x,y\n" + BODY.replace("\n", ",\n"),
    ],
    ids=["units", "footer", "numpy", "titles", "no target", "trailing commas"],
)
def test_titles_units_comments_and_footers_do_not_affect_the_samples(tmp_path, text):
    found, clean = read(tmp_path, text), read(tmp_path, f"x,y\n{BODY}")
    assert [part.tolist() for part in found.train] == [part.tolist() for part in clean.train]


@pytest.mark.parametrize(("name", "share"), [(None, 0.5), ("id", 0.5), ("PassengerId", 0.5), ("k", None)])
def test_row_index_is_excluded_even_after_filtering_or_shuffling(tmp_path, name, share):
    frame = pandas.DataFrame({"x": np.arange(60) * 7 % 11, "y": np.arange(60) // 30}).drop([4, 40])
    frame = frame.sample(frac=share, random_state=0) if share else frame
    assert read(tmp_path, frame.to_csv(index_label=name)).train[0].shape[1] == 1


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("x;z\n400;0,1\n1.251;2\n", [400, 1251]),
        ("x;z\n0,100;a\n1,251;b\n", [0.1, 1.251]),
        ("x,z\n4,a\n1.251,b\n", [4, 1.251]),
    ],
)
def test_ambiguous_decimal_mark_is_inferred_from_other_cells(tmp_path, text, values):
    (tmp_path / "t.csv").write_text(text)
    assert table.load(str(tmp_path / "t.csv"))["x"].tolist() == values


@pytest.mark.parametrize(
    ("text", "target", "words"),
    [
        ("0.5,1\n1.5,0\n2.5,1\n", "1", "line 1: the first line holds numbers.*task.header=false"),
        ("x;y\n400;a\n1.251;b\n", "y", "line 3.*1.251 or 1251.*task.decimal"),
        (f"x,y\n{BODY}1,5,a\n", "y", "line 22 has 3 cells"),
        (f'x,y\n1,"a\n{BODY}', "y", "line 2: a quote is never closed"),
        (f"x,y\n{BODY}high,a\nhigh,b\n", "x", "line 22: the target x is 'high'.*task.kind"),
        ("y,x,y\na,1,a\n", "y", "line 1: two columns are called y"),
    ],
    ids=["no header", "thousands", "cells", "quote", "stray target", "target twice"],
)
def test_an_ambiguous_table_is_refused_with_its_line(tmp_path, text, target, words):
    with pytest.raises(ValueError, match=f"t.csv, {words}"):
        read(tmp_path, text, target)


def test_a_table_without_a_header_keeps_its_first_row(tmp_path):
    assert "20 rows" in read(tmp_path, BODY, 1, header=False).about


def test_libsvm_accepts_a_byte_order_mark_and_rejects_huge_indices(tmp_path):
    (tmp_path / "a").write_text("1 1:2\n", encoding="utf-8-sig")
    assert libsvm.read(str(tmp_path / "a"))[0].toarray().tolist() == [[2]]
    (tmp_path / "a").write_text(f"1 {2**33}:2\n")
    with pytest.raises(ValueError, match="a has a feature index above 2147483647"):
        libsvm.read(str(tmp_path / "a"))


def test_too_many_classes_or_parameters_are_refused():
    with pytest.raises(ValueError, match="100,000 classes. The limit is 65,536"):
        samples.targets(np.arange(100_000).repeat(2), kind="classification")
    with pytest.raises(ValueError, match="n=8 workers with d=.*limit"):
        next(gossip.simulate(lambda x, *_: x, gossip.DPSGD(), graphs.ring(8), 1, x0=torch.zeros(1).expand(10**13)))


ROWS = [[k * 7 % 11 + 0.5, k * 5 % 13, k % 3] for k in range(250)]


def load(folder, lines, **form):
    (folder / "t.csv").write_text("\n".join(lines) + "\n")
    frame = table.load(str(folder / "t.csv"), **form).astype(object)
    return frame.where(frame.notna(), None).to_numpy().tolist()


@pytest.mark.parametrize("names", [[], ["a\tb\tc"]])
@pytest.mark.parametrize("doubled", [{0}, {7, 30}, {240}, set(range(1, 250))])
def test_repeated_tabs_shift_no_cells(tmp_path, names, doubled):
    lines = ["{}\t{}{}\t{}".format(a, "\t" * (k in doubled), b, c) for k, (a, b, c) in enumerate(ROWS)]
    assert load(tmp_path, names + lines, header=bool(names)) == ROWS


def test_an_empty_cell_between_tabs_is_missing(tmp_path):
    assert load(tmp_path, ["1\t2\t3", "4\t\t6", "7\t8\t9"], header=False) == [[1, 2, 3], [4, None, 6], [7, 8, 9]]


def test_spaces_and_tabs_may_both_separate(tmp_path):
    lines = [f'{a}   {b}\t"make {c}"' for a, b, c in ROWS]
    assert load(tmp_path, lines, header=False) == [[a, b, f"make {c}"] for a, b, c in ROWS]
    with pytest.raises(ValueError, match="line 1: .* several values.*task.separator"):
        read(tmp_path, "".join(f"{a}   {b}\tmake{' x' * c}\n" for a, b, c in ROWS), 0, header=False)


def test_ragged_rows_shift_no_cells(tmp_path):
    lines = [f"{a},{'xyz'[c]},{b}" for a, b, c in ROWS[:9]]
    with pytest.raises(ValueError, match="line 10 has 4 cells"):
        load(tmp_path, [*lines, "1,5,x,3"], header=False)
    assert load(tmp_path, [*lines, "1.5,x"], header=False)[-1] == [1.5, "x", None]
    for ragged in ([*lines, "x,3"], [line.replace(",", " ") for line in (*lines, "1.5,x")]):
        with pytest.warns(UserWarning, match="line 10: a row with fewer than 3 cells is left out"):
            assert len(load(tmp_path, ragged, header=False)) == 9


@pytest.mark.parametrize("separator", ["\t", ","])
@pytest.mark.parametrize("closing", ['it ended"', '"no" was all', 'a 5" disk'])
@pytest.mark.parametrize("text_first", [False, True])
def test_a_stray_quote_swallows_no_rows(tmp_path, separator, closing, text_first):
    texts = {5: '"so it began', 15: closing, 220: '"again', 221: closing}
    rows = [[texts.get(k, f"word {k}"), "ab"[k % 2]][:: 1 if text_first else -1] for k in range(250)]
    found = load(tmp_path, [separator.join(row) for row in [["p", "q"], *rows]])
    assert [row[text_first] for row in found] == ["a", "b"] * 125
    assert found[5] == rows[5]


def test_quotes_are_text_if_they_would_join_the_cells_of_a_tsv(tmp_path):
    rows = [["ab"[k % 2], f"first {k}", f"second {k}"] for k in range(12)]
    rows[2][1:] = ['"It rains , he said', 'It rains , " he said']
    rows[4][1:] = ['"Go , " she said', "She left"]
    rows[7][2] = '"Never closed'
    assert load(tmp_path, ["\t".join(row) for row in [["y", "p", "q"], *rows]]) == rows


@pytest.mark.parametrize("separator", ["\t", ","])
def test_text_of_several_lines_stays_one_cell(tmp_path, separator):
    frame = pandas.DataFrame({"y": [0, 1] * 10, "text": ["plain", f"Dear all\nwell{separator} then"] * 10})
    assert load(tmp_path, [frame.to_csv(sep=separator, index=False)]) == frame.to_numpy().tolist()


def test_a_bare_na_among_quoted_words_is_missing(tmp_path):
    assert load(tmp_path, ['"x","y"', '1,"EU"', '2,"NA"', "3,NA"]) == [[1, "EU"], [2, "NA"], [3, None]]
    assert load(tmp_path, ["x,y", '1,"Paris, TX"', "2,NA", "3,\\N"]) == [[1, "Paris, TX"], [2, "NA"], [3, None]]
    assert "NA counts as a class" in read(tmp_path, f"x,y\n{BODY}1,NA\n2,NA\n").about


@pytest.mark.parametrize("drop", [None, "review"])
def test_one_long_cell_does_not_inflate_the_memory_of_its_column(tmp_path, drop):
    read(tmp_path, f"x,y\n{BODY}")  # imports
    text = "x,review,y\n" + "".join(f"{k % 7},{'good' if k else 'z' * 20_000},{k % 2}\n" for k in range(2000))
    tracemalloc.start()
    columns = read(tmp_path, text, drop=drop).columns
    by_column(torch.zeros(1600, dtype=int), 1, columns=columns, column="review")
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 10e6  # 128 MB with cells of equal width


def test_unrecognised_rating_columns_are_ignored_rejected_or_guessed_with_a_warning(tmp_path):
    path, body = tmp_path / "r.csv", [(k % 3, k % 4, k % 5 + 1, 900 - k) for k in range(20)]
    path.write_text("user,item,rating,price\n" + "".join("{},{},{},{}\n".format(*row) for row in body))
    assert movielens.read(str(path))[:, 3].tolist() == list(range(2, 22))  # the lines
    path.write_text("user,item,clicks\n" + "".join("{0},{1},{3}\n".format(*row) for row in body))
    with pytest.raises(ValueError, match="none of the 3 columns was recognised as the rating"):
        movielens.read(str(path))
    path.write_text("Kunde,Film,Note\n" + "".join("{},{},{}\n".format(*row) for row in body))
    with pytest.warns(UserWarning, match="line 1: .*Note as the rating"):
        assert movielens.read(str(path))[:, 2].tolist() == [row[2] for row in body]
