"""A split is looked at before a run: a picture, a number for how much gradients differ, and a file that others can use."""

import json

import pytest
import torch

from experiments.data.__main__ import main
from experiments.data.heterogeneity import heterogeneity
from experiments.data.partition import by_label, dirichlet, iid, split_file
from experiments.data.partition.plot import draw
from experiments.data.tasks.digits import digits
from experiments.data.tasks.linear import logistic

Y = torch.arange(10).repeat_interleave(30)


def test_heterogeneity_matches_autograd_and_grows_with_label_skew():
    task = logistic(n=5, partition=lambda y, n, seed: dirichlet(y, n, 0.1, seed))
    found = heterogeneity(task)
    x = task.initial().requires_grad_()
    a, y = task.rows.a, task.y
    each = [(1 + (-y[part] * (a[part] @ x)).exp()).log().mean() for part in task.partition]
    g = torch.stack([torch.autograd.grad(loss, x)[0] for loss in each])
    assert found.zeta2 == pytest.approx(float((g - g.mean(0)).square().sum(1).mean()), rel=1e-9)
    assert found.norm2 == pytest.approx(float(g.mean(0).square().sum()), rel=1e-9)
    even, odd = (
        heterogeneity(digits(5, partition=p, model="logreg")).zeta2
        for p in (iid, lambda *a, seed: by_label(*a, 2, seed))
    )
    assert even < 0.1 * odd


def test_partition_figure_shows_label_counts_and_sizes():
    left, right = draw(dirichlet(Y, 6, 0.1)).axes
    counts = dirichlet(Y, 6, 0.1).counts
    assert sorted(int(t.get_text()) for t in left.texts) == sorted(counts[counts > 0].tolist())
    assert [bar.get_width() for bar in right.patches] == counts.sum(1).tolist()
    assert not draw(iid(torch.arange(5000) % 100, 200)).axes[0].texts  # too many to be read


def test_saved_partition_round_trips_and_rejects_different_data(tmp_path, capsys):
    path, picture = tmp_path / "split.json", tmp_path / "split.png"
    words = ["task=digits", "task.model=logreg", "n=4", "partition=dirichlet", "seed=3"]
    assert main([*words, f"save={path}", f"out={picture}"]) == 0
    said = capsys.readouterr().out
    assert "4 workers hold 1437 of 1437" in said
    assert "differ by ζ² =" in said
    assert picture.stat().st_size > 1000
    assert main(["task=digits", "task.model=logreg", "n=4", "partition=file", f"partition.path={path}"]) == 0
    again = capsys.readouterr().out
    assert said.splitlines()[2:7] == again.splitlines()[3:8]  # the counts, below a line that names the file
    assert main(["task=digits", "n=4", "partition=file", f"partition.path={path}", "task.split_seed=1"]) == 2
    assert "saved for different data" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("[1", "is not a valid partition .JSONDecodeError"),
        ("[]", "is not a valid partition"),
        ('{"workers": [["a"]]}', "is not a valid partition"),
        ('{"workers": [0, 1]}', "is not a valid partition"),
        ('{"workers": [{"a": 1}, [1]]}', "is not a valid partition"),
        ('{"workers": [[0.5], [1]]}', "must hold integer sample indices"),
        ('{"workers": [[0], [0]]}', "sample 0 is assigned 2 times"),
        ('{"workers": [[0], [1]], "samples": 7}', "saved for different data: .*7 in the file, 300 here"),
    ],
)
def test_invalid_partition_file_raises(tmp_path, text, words):
    (tmp_path / "s.json").write_text(text)
    with pytest.raises(ValueError, match=words):
        split_file.load(Y, 2, path=str(tmp_path / "s.json"))


def test_partition_file_loads_without_a_label_digest(tmp_path):
    (tmp_path / "s.json").write_text(json.dumps({"workers": [[0, 5], [7]]}))
    assert split_file.load(Y, 2, path=str(tmp_path / "s.json")).sizes.tolist() == [2, 1]


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["task=quadratic", "out=a.png"], "has no samples to split"),
        (["out=a.gif"], "ends in .png, .svg or .pdf"),
    ],
)
def test_data_command_rejects_out_without_a_partition_or_image_suffix(capsys, words, says):
    assert main([*words, "n=3"]) == 2
    assert says in capsys.readouterr().err


@pytest.mark.parametrize(
    "text",
    [
        '{"10": [2, 5], "2": [1, 4], "1": [0, 3]}',
        "{10: [2, 5], 2: {4, 1}, 1: (0, 3)}",
        '{"client_10": [2, 5], "client_1": [0, 3], "client_2": [1, 4]}',
        "[[0, 3], [1, 4], [2, 5]]",
    ],
)
def test_a_mapping_of_clients_is_read_in_numeric_order(tmp_path, text):
    (tmp_path / "split.txt").write_text(text)
    parts = split_file.load(torch.arange(6) % 2, 3, path=str(tmp_path / "split.txt"))
    assert [part.tolist() for part in parts] == [[0, 3], [1, 4], [2, 5]]
