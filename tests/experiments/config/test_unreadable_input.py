"""Input in a form that users often write is read, or its error names what is wrong."""

import gzip

import pytest
import torch

import experiments
from experiments.config import cost_file
from experiments.config.options import make_config
from experiments.data.tasks import text
from graphs import limits


@pytest.mark.parametrize(
    ("override", "says"),
    [
        ("rounds=2\r", r"'rounds=2\r' has the invisible character '\r'. Save the script with Unix line ends."),
        ("my data.csv", "without a space after ="),
        ("optimizer.lr=0.1,", "or after a comma"),
        ("optimizer.lr=logspace(-4,-2,3)", "list the values"),
        ("task.path=data(1).csv", """'task.path="data(1).csv"'"""),
    ],
)
def test_quotes_are_offered_only_where_they_help(override, says):
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        make_config([override])
    assert says in str(caught.value)
    assert ("quotes" in str(caught.value)) == ('"' in says)


@pytest.mark.parametrize("kind", [list, set])
def test_a_partition_by_worker_gets_advice_that_works(kind):
    data = torch.rand(4, 2), torch.arange(4) % 2
    parts = {0: kind([0, 1]), 1: kind([2, 3])}
    with pytest.raises(ValueError, match="partition must be a name or a function") as caught:
        experiments.run("logreg", data, data, n=2, partition=parts, folder=None)
    partition = eval(str(caught.value).rpartition("such as ")[2].rstrip("."), {"parts": parts})
    assert experiments.run("logreg", data, data, n=2, rounds=1, partition=partition, folder=None, progress=False)


@pytest.mark.parametrize("bandwidth", ["125e6", "1.25e8", "1.25E+8", "125000000"])
def test_a_cost_file_takes_numbers_with_exponents(bandwidth, tmp_path):
    path = tmp_path / "cost.yaml"
    path.write_text(
        "_target_: gossip.Cost\nwork: {_target_: gossip.work.Constant, seconds: 1e-2}\nexchange: {choco: 1e-3}\n"
        f"links: {{_target_: gossip.Links, latency: 2e-3, bandwidth: {bandwidth}}}\n"
    )
    links = cost_file.read(str(path)).links
    assert (links.latency, links.bandwidth, cost_file.exchange_seconds(str(path))) == (2e-3, 125e6, {"choco": 1e-3})


@pytest.mark.parametrize(("name", "encode"), [("a.txt", bytes), ("a.txt.gz", gzip.compress)])
def test_a_text_above_a_sixth_of_the_memory_is_refused_by_name(name, encode, tmp_path, monkeypatch):
    (tmp_path / name).write_bytes(encode(b"abc " * 2**18))
    monkeypatch.setattr(limits, "memory", lambda: 6 * 2**20 - 1)
    with pytest.raises(ValueError, match=f"Reading .*{name} would need"):
        text.text(str(tmp_path / name), n=2)
