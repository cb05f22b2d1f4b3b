"""A resumed run gets the data that it had, or is refused."""

import warnings
from functools import partial

import networkx as nx
import pytest
import torch

import experiments
import graphs
from experiments.data.pyg import node_partition

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("has_digest", [True, False])
def test_split_that_a_library_computes_differently_is_refused(tmp_path, monkeypatch, has_digest):
    options = {"task": "karate", "task.split_by": "louvain", "n": 2, "checkpoint_every": 2, "progress": False}
    run = partial(experiments.run, folder=tmp_path, **options)
    with monkeypatch.context() as former:
        if not has_digest:
            former.setattr("experiments.jobs.recording.digest_partition", lambda task: None)
        half = run(rounds=2, keep_best="loss").folder
    assert run(rounds=4, resume=half)["round"] == run(rounds=4, resume=half / "best")["round"] == 4
    monkeypatch.setattr(node_partition, "_split_by_edges", node_partition._split_by_edges.__wrapped__)  # no cache
    monkeypatch.setattr(nx.community, "louvain_communities", lambda g, **_: [set(list(g)[k::4]) for k in range(4)])
    for resume in (half, half / "best"):
        with pytest.raises(ValueError, match="partition has changed.*resume_average=true"):
            run(rounds=4, resume=resume)
    with pytest.warns(UserWarning, match="average model"):
        assert run(rounds=4, resume=half, resume_average=True)["round"] == 4


@pytest.mark.parametrize(("encoding", "classes"), [("cp1252", "éa"), ("utf-16-le", "ЯA"), ("utf-16-be", "ЯA")])
def test_run_that_guessed_its_encoding_resumes(tmp_path, monkeypatch, encoding, classes):
    rows = "".join(f"{k % 7},{classes[k % 2]}\n" for k in range(40))
    (tmp_path / "a.csv").write_text(f"x,y\n{rows}", encoding)
    options = {"task": "csv", "task.path": str(tmp_path / "a.csv"), "task.target": "y", "checkpoint_every": 2}
    run = partial(experiments.run, n=2, folder=tmp_path / "runs", progress=False, **options)
    with pytest.raises(ValueError, match="option .?task.encoding"):
        run(rounds=2)
    with monkeypatch.context() as former:
        former.setattr("graphs.delimited.decoding.choose_encoding", lambda *_: encoding)
        whole, half = run(rounds=4), run(rounds=2)
    assert torch.equal(run(rounds=4, resume=half.folder).models, whole.models)


def test_run_whose_training_a_correction_changes_is_refused(tmp_path, monkeypatch):
    x = torch.randn(32, 4)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Softmax(1))
    data = x, x.argmax(1)
    run = partial(experiments.run, model, data, data, n=2, checkpoint_every=2, folder=tmp_path, progress=False)
    with monkeypatch.context() as former:
        former.setattr("experiments.record.provenance.identity.REVISION", 15)
        half = run(rounds=2).folder
    with pytest.raises(ValueError, match="has corrected the default loss.*resume_average=true"):
        run(rounds=4, resume=half)
    with pytest.warns(UserWarning, match="average model"):
        averaged = run(rounds=4, resume=half, resume_average=True)
    assert run(rounds=6, resume=averaged.folder)["round"] == 6


def test_cut_checkpoint_names_the_previous_one(tmp_path):
    run = partial(experiments.run, task="quadratic", n=2, checkpoint_every=1, folder=tmp_path, progress=False)
    folder = run(rounds=2).folder
    (folder / "checkpoint.pt").write_bytes((folder / "checkpoint.pt").read_bytes()[:100])
    with pytest.raises(ValueError, match="Copy the previous one, checkpoint.1.pt"):
        run(rounds=4, resume=folder)


@pytest.mark.parametrize(
    ("chords", "rule", "is_reversed"), [([], "auto", True), ([(0, 2)], "push", True), ([(0, 2)], "auto", False)]
)
def test_run_on_the_reversed_links_of_a_mixing_matrix_resumes(tmp_path, monkeypatch, chords, rule, is_reversed):
    graph = graphs.from_edges([(0, 1), (1, 2), (2, 3), (3, 0), *chords], directed=True)
    torch.save(graphs.push(graph).to_dense(), tmp_path / "W.pt")
    options = {"task": "quadratic", "topology": "file", "topology.path": str(tmp_path / "W.pt"), "algorithm": "sgp"}
    run = partial(experiments.run, n=4, weights=rule, checkpoint_every=2, folder=tmp_path, progress=False, **options)
    if is_reversed:
        with pytest.raises(ValueError, match="reverse these links"):
            run(rounds=2)
    with monkeypatch.context() as former, warnings.catch_warnings(action="ignore"):
        former.setattr("graphs.mixing.weights.refuse_reversed_links", lambda topology: None)
        whole, half = run(rounds=4), run(rounds=2)
        former.undo()
        assert torch.equal(run(rounds=4, resume=half.folder).models, whole.models)
        assert run(rounds=4, weights="given", faults="kill")["round"] == 4
