"""What a `Recorder` keeps and says when a loop logs after `finish()`, logs its start again, or trains on after its last row."""

import logging
from types import SimpleNamespace

import pytest
import torch

import experiments
import gossip
import graphs
from experiments.comparison.selection import wandb_runs
from experiments.record import records, wandb_summary, writing
from experiments.record.evaluation.live_metrics import BEFORE_FINAL_ROUNDS, FINAL_ROUNDS
from tests.support import NEVER, launch, made_once, values
from tests.support.single_worker import alone  # noqa: F401

pytestmark = pytest.mark.integration
WORST = "eval/worst/loss"
METHODS = {  # name → the algorithm, the options of `wrap`, and whether `finish` changes the models
    "dpsgd": (gossip.DPSGD(), {}, False),
    "local": (gossip.DPSGD(), {"local_steps": 4}, True),
    "choco": (gossip.Choco(compressor=gossip.Sign(), gamma=0.3), {"overlap": True}, True),
    "adpsgd": (gossip.ADPSGD(), {}, True),
}


class Warnings(logging.Handler):
    def __init__(self):
        super().__init__(logging.WARNING)
        self.texts = []

    def emit(self, record):
        self.texts.append(record.getMessage())


def job(transport, folder, method, epochs, name="loss", start=None, every=1, last_name=None):
    """Train for some epochs or resume, and evaluate once more at the end. Return the warnings and the record's rows."""
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    batches = torch.randn(6, 8, 4, generator=torch.Generator().manual_seed(transport.rank))
    test = torch.randn(50, 4)
    algorithm, options, _ = METHODS[method]
    sgd = torch.optim.SGD(model.parameters(), lr=0.05, weight_decay=0.01)
    optimizer = gossip.wrap(sgd, algorithm, graphs.path(3), transport=transport, model=model, **options)

    def evaluate():
        return {name: (model(test) - test.sum(1, keepdim=True) - 2).square().mean()}

    logging.getLogger("gossip").addHandler(caught := Warnings())
    gossip.load(f"{folder}.pt", optimizer, optional=True)
    with experiments.Recorder(optimizer, folder) as record:
        if start is not None:
            record.log(evaluate, **start)
        for epoch in optimizer.epochs(batches, epochs, checkpoint=f"{folder}.pt"):
            for x in epoch:
                optimizer.zero_grad()
                loss = (model(x) - x.sum(1, keepdim=True) - 2 * transport.rank).square().mean()
                loss.backward()
                optimizer.step()
            if (epoch.number + 1) % every == 0:
                record.log(evaluate, loss=loss)
        record.log((lambda: {last_name: 1.0}) if last_name else evaluate)
    logging.getLogger("gossip").removeHandler(caught)
    return [text for text in caught.texts if "already has a value" in text], transport.rank or records.read(folder).rows


def _run_jobs(rank, size, store, root):
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    found = {}
    for method in METHODS:
        found[method, "whole"] = job(transport, root / f"{method}-whole", method, 5)
        found[method, "short"] = job(transport, root / method, method, 3)
        found[method, "extended"] = job(transport, root / method, method, 5)
    for case, start in (("start", {}), ("placeholder", {"loss": 0.0})):
        job(transport, root / case, "local", 3, start=start)
        found[case] = job(transport, root / case, "local", 5, start=start)
    found["long name"] = job(transport, root / "long", "local", 3, name="loss" * 44)
    job(transport, root / "test", "local", 3, last_name="test_loss")
    for epochs in (3, 4):
        found["sparse"] = job(transport, root / "sparse", "local", epochs, every=2)
    gossip.disconnect()
    return found


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    def run():
        root = tmp_path_factory.mktemp("closing")
        return root, values(launch(_run_jobs, 3, root, root))[0]

    return made_once(tmp_path_factory, "closing", run)


def without_times(rows):
    return [{key: value for key, value in row.items() if "seconds" not in key} for row in rows]


@pytest.mark.parametrize("method", METHODS)
def test_a_row_after_finish_keeps_the_earlier_values_and_gets_the_caveat(jobs, method):
    root, found = jobs
    warnings, rows = found[method, "whole"]
    is_changed = METHODS[method][2]
    assert not warnings
    assert bool(rows[-1].get(FINAL_ROUNDS)) == is_changed
    assert (rows[-1].get(BEFORE_FINAL_ROUNDS + WORST, rows[-1][WORST]) != rows[-1][WORST]) == is_changed
    text = str(experiments.compare(root / f"{method}-whole", y=WORST, figure=False))
    assert ("follows final gossip rounds (in finish())" in text) == is_changed


@pytest.mark.parametrize("method", METHODS)
def test_an_extended_run_gets_the_earlier_values_back(jobs, method):
    root, found = jobs
    closing = found[method, "short"][1][-1]
    warnings, rows = found[method, "extended"]
    assert not warnings
    (row,) = (row for row in rows if row["round"] == closing["round"])
    assert row[WORST] == closing.get(BEFORE_FINAL_ROUNDS + WORST, closing[WORST])
    assert FINAL_ROUNDS not in row
    assert (root / method / "cut.metrics.jsonl").exists() == METHODS[method][2]
    if method != "adpsgd":
        assert without_times(rows) == without_times(found[method, "whole"][1])


def test_only_a_metric_that_was_logged_after_finish_gets_the_caveat(jobs):
    folder = jobs[0] / "test"
    assert "finish()" not in str(experiments.compare(folder, y=WORST, figure=False))
    text = str(experiments.compare(folder, y="eval/worst/test_loss", figure=False))
    assert "also evaluate after the last step" in text


@pytest.mark.parametrize(
    ("folder", "options"),
    [
        ("test", {"y": "test_loss"}),
        ("local-whole", {"y": "loss"}),
        ("local-whole", {"y": "train/loss"}),
        ("local-whole", {"y": BEFORE_FINAL_ROUNDS + WORST}),
        ("local-whole", {"y": WORST, "at": "round:3"}),
    ],
)
def test_a_value_that_finish_cannot_change_gets_no_caveat(jobs, folder, options):
    assert "finish()" not in str(experiments.compare(jobs[0] / folder, figure=False, **options))


def test_an_extended_curve_has_no_point_that_was_measured_only_after_finish(jobs):
    assert [row["round"] for row in jobs[1]["sparse"][1] if WORST in row] == [3, 6]


def test_a_script_that_logs_its_start_again_gets_a_warning_only_for_a_lost_value(jobs):
    _, found = jobs
    warnings, rows = found["start"]
    assert not warnings
    assert without_times(rows[1:]) == without_times(found["local", "whole"][1])
    (warning,) = found["placeholder"][0]
    assert "train/loss from before the resume" in warning


def test_a_value_that_cannot_be_kept_gets_a_warning_that_names_finish(jobs):
    (warning,) = jobs[1]["long name"][0]
    assert "from before finish()" in warning


def make_optimizer(transport, kind=torch.optim.SGD):
    x = torch.nn.Parameter(torch.ones(2))
    x.grad = torch.ones(2)
    return gossip.wrap(kind([x]), gossip.DPSGD(), graphs.complete(1), transport=transport)


def test_a_loop_that_trains_on_after_its_last_row_says_where_it_was_read(alone, tmp_path):  # noqa: F811
    optimizer = make_optimizer(alone)
    with experiments.Recorder(optimizer, tmp_path) as record:
        for step in range(1, 100):
            optimizer.step()
            if step % 50 == 0:
                record.log({"accuracy": 0.5})
    assert "read at 51 % of the run" in str(experiments.compare(tmp_path, figure=False))


def test_wandb_holds_a_loop_that_trains_on_after_its_last_row(alone, tmp_path):  # noqa: F811
    optimizer = make_optimizer(alone)
    with experiments.Recorder(optimizer, tmp_path) as record:
        optimizer.step()
        record.log({"accuracy": 0.5})
        optimizer.step()
    history = [{"round": 1, "eval/average/accuracy": 0.5}]
    summary = wandb_summary.summarize_status(tmp_path)
    remote = SimpleNamespace(
        config={},
        id="a",
        state="finished",
        created_at="",
        summary_metrics=summary,
        scan_history=lambda use_cache: history,
    )
    assert wandb_runs._convert_run(tmp_path, remote, False).status["done"] == 2


def test_a_best_state_does_not_move_the_metrics_of_its_row(alone, tmp_path):  # noqa: F811
    optimizer = make_optimizer(alone)
    with experiments.Recorder(optimizer, tmp_path) as record:
        for step in range(1, 11):
            optimizer.step()
            if step % 3 == 0:
                record.log({"accuracy": 0.5})
                best = optimizer.state_dict()
        record.log(loss=1.0)
        optimizer.load_state_dict(best)
        record.log({"test_accuracy": 0.5})
    assert "read at 90 % of the run" in str(experiments.compare(tmp_path, y="accuracy", figure=False))


@pytest.mark.parametrize("tests_start", [False, True])
def test_loops_that_test_their_best_state_keep_their_verdict(alone, tmp_path, tests_start):  # noqa: F811
    for name, best_step, accuracy in (("early", 3, 0.5), ("late", 9, 0.9)):
        for seed in range(3):
            optimizer = make_optimizer(alone)
            with experiments.Recorder(optimizer, tmp_path / f"{name}{seed}", seed=seed, algorithm=name) as record:
                if tests_start:
                    record.log({"accuracy": 0.1})
                for step in range(1, 11):
                    optimizer.step()
                    record.log(loss=1.0)
                    if step == best_step:
                        best = optimizer.state_dict()
                optimizer.load_state_dict(best)
                record.log({"accuracy": accuracy * (1 + seed / 100)})
    text = str(experiments.compare(tmp_path, y="accuracy", figure=False))
    assert "late is significantly better" in text
    assert "read at" not in text


def test_an_optimizer_without_the_option_differentiable_resumes_in_its_setting(alone, tmp_path):  # noqa: F811
    optimizer = make_optimizer(alone, torch.optim.Adafactor)
    settings = set()
    for name in ("fresh", "loaded"):
        with experiments.Recorder(optimizer, tmp_path / name):
            optimizer.step()
        optimizer.load_state_dict(optimizer.state_dict())
        settings.add(records.read(tmp_path / name).setting)
    assert len(settings) == 1


def test_a_record_warns_once_at_half_of_the_readers_limit(tmp_path, monkeypatch):
    monkeypatch.setitem(records.MAX_BYTES, records.METRICS, 20_000)
    with writing.Writer(tmp_path, writing.make_header({})) as writer, pytest.warns(match="passed half") as caught:  # noqa: PT031
        for round in range(400):
            writer.log({"round": round, "train/loss": 0.123456789})
    assert len(caught) == 1
