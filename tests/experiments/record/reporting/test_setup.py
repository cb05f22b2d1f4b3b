"""The law of the setup: a number that the user did not give, and that shapes the objective or the update, is shown."""

import copy
import dataclasses
from functools import partial
from pathlib import Path

import pytest
import torch

import experiments
import gossip
import graphs
from experiments import schedulers, train
from experiments.config.options import make_config
from experiments.config.validation.schema import CONF
from experiments.data.tasks.linear import least_squares
from experiments.data.tasks.quadratic import quadratic
from experiments.record import records
from experiments.record.provenance.conf_files import _load_file
from experiments.record.reporting.setup import format_setup, format_shared_setup

QUIET = {"rounds": 2, "folder": None, "progress": False}
X = torch.linspace(-1, 1, 96).reshape(24, 4)
DATA = X, torch.arange(24) % 3
GROUPS = (
    *("task", "task/model", "partition", "topology", "weights", "schedule", "algorithm", "compressor"),
    *("optimizer", "scheduler", "attack", "faults", "clock", "cost/work"),
)
# The options that the setup leaves out, as "group.option", or "option" in any group.
LEFT_OUT = {
    "a layout or a shape follows from the model": ("layout", "shapes"),
    "it moves tensors between devices": ("offload",),
    "it is a password": ("secret",),
    "it says how a file is parsed, which the run reports": (
        *("task.separator", "task.decimal", "task.header", "task.encoding", "task.kind"),
    ),
    "it applies only to other values of the component": ("scheduler.unit of multistep",),
    "it names the component": ("clock.kind",),
}
# The top-level options that the setup leaves out. Any other must change it.
TOP_LEVEL_LEFT_OUT = {
    "the setup has what it sets": ("epochs", "tokens", "fitted", "local_epochs", "batch"),
    "it chooses a draw": ("seed",),
    "it changes only the rounding or the speed": ("compile", "dtype", "precision", "device", "backend"),
    "it changes only the evaluations": ("batchnorm", "count_idle", "average_attackers", "measure_gap", "keep_best"),
    "it changes no update of a run that goes well": ("audit", "force", "nonfinite", "deterministic_algorithms"),
    "it is no part of the training": ("code", "track", "progress", "higher_is_better", "lower_is_better"),
}


def model():
    return torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Dropout(0.3))


def change(value):
    if isinstance(value, bool):
        return not value
    if isinstance(value, int | float):
        return value + 3
    return [*value, 7] if isinstance(value, list) else f"other {value}"


def vary(node):
    """Yield the dotted name of each option of a config file, with a node in which that option differs."""
    for key, value in node.items():
        if isinstance(value, dict):
            yield from ((f"{key}.{name}", node | {key: inner}) for name, inner in vary(value))
        elif not key.startswith("_") and key != "defaults" and "${" not in str(value):
            yield key, node | {key: change(value)}


def place(base, group, node):
    """Return a config with a file's node where the run uses it."""
    config = copy.deepcopy(base)
    references = {f"${{{key}}}": config[key] for key in ("optimizer", "compressor", "topology", "weights", "partition")}
    node = {key: references.get(value, value) if isinstance(value, str) else value for key, value in node.items()}
    if group in ("optimizer", "compressor"):
        config["algorithm"][group] = node
    elif group in ("partition", "task/model"):
        config["task"][group.removeprefix("task/")] = node
    elif group == "cost/work":  # it shapes the updates only if the workers go at their own pace
        config["clock"] = {"kind": "live"}
        config["cost"] = {"_target_": "gossip.Cost", "work": node}
    elif group in ("topology", "weights"):
        config["weights"] = config["schedule"]["mixing"] = node
    return config | {group: node}


@pytest.fixture(scope="module")
def base():
    return make_config([])


@pytest.mark.parametrize("group", GROUPS)
def test_each_option_of_a_component_changes_the_setup_or_has_a_reason(group, base):
    excused = {name for names in LEFT_OUT.values() for name in names}
    hidden = set()
    texts = set()
    files = sorted((CONF / group).glob("*.yaml"))
    for file in files:
        node = _load_file(group, file.stem)
        if not isinstance(node, dict) or not {"_target_", "kind"} & node.keys():
            continue  # it chooses nothing, or inherits from another file
        text = format_setup(place(base, group, node), {})
        assert len(text.splitlines()) == 4 - (group == "task" and "model:" not in text), text
        assert text not in texts, f"{file.stem} reads like another choice"
        texts.add(text)
        for option, other in vary(node):
            spellings = {option.rpartition(".")[2], f"{group}.{option}", f"{group}.{option} of {file.stem}"}
            if format_setup(place(base, group, other), {}) == text and not spellings & excused:
                hidden.add(f"{group}.{option} of {file.stem}")
    assert len(texts) > 2
    assert not hidden


def test_each_top_level_option_changes_the_setup_or_has_a_reason(base):
    options = {key: value for key, value in base.items() if not isinstance(value, dict)}
    text = format_setup(base, {})
    hidden = {key for key, other in vary(options) if format_setup(base | other, {}) == text}
    hidden = {key for key in hidden if not key.startswith(("evaluate_", "checkpoint_", "resume"))}
    assert hidden - {"recipe", "study", "scheduler"} == {key for keys in TOP_LEVEL_LEFT_OUT.values() for key in keys}


def test_the_command_begins_with_the_setup_and_only_logs_the_labels(tmp_path, caplog):
    overrides = ["recipe=choco_topk", "scheduler=inverse_time", "rounds=2", "track=off", "progress=false"]
    with caplog.at_level("INFO"):
        train.run(make_config(overrides), tmp_path, say=(said := []).append, overrides=overrides)
    assert said[:4] == [
        "data: digits, 1,437 samples, dirichlet(alpha=0.1), batch 32",
        "model: mlp(hidden=[128]), 9,610 parameters, inputs of 64",
        "method: Choco(gamma=0.2), TopK(ratio=0.05), ring, metropolis weights, 16 workers",
        "steps: SGD(lr=0.8), inverse_time(offset=100), 2 rounds",
    ]
    run = records.read(tmp_path)
    assert format_setup(run.config, run.header).splitlines() == said[:4]
    (report,) = (text for text in said if "16 workers hold" in text)
    assert [line.split()[0] for line in report.splitlines()] == ["16", "360"]
    assert "worker samples distance" in caplog.text


def test_a_lasso_shows_its_ridge_term():
    run = experiments.run(task="least_squares", l1=0.1, algorithm="pg_extra", n=4, **QUIET)
    assert "ridge term l2 = 1/N = 0.00226, l1 = 0.1" in run.setup
    assert all(line in str(run) and line in run._repr_html_() for line in run.setup.splitlines())
    assert "l2 = 1/N = 0.00226" in run.report.splitlines()[0]
    assert "worker samples distance" in run.report
    lasso = experiments.run(least_squares(n=4, l2=0.0, l1=0.1), algorithm=gossip.PGEXTRA(l1=0.1), **QUIET)
    assert "ridge" not in lasso.setup + lasso.report


@dataclasses.dataclass(frozen=True)
class Scaled(gossip.DPSGD):
    length: float = 5.0
    shift: float = 0.0
    api_key: str = "hunter2"


class Signed(torch.optim.Optimizer):
    row_wise = True

    def __init__(self, parameters, lr=0.003, beta=0.7):
        super().__init__(parameters, {"lr": lr, "beta": beta})

    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            p.data.sub_(p.grad.sign(), alpha=self.param_groups[0]["lr"])


STEP = partial(torch.optim.lr_scheduler.StepLR, step_size=3)


def step_down(optimizer):
    return STEP(optimizer)


def in_groups(parameters):
    return torch.optim.SGD([{"params": []}, {"params": parameters, "lr": 0.3, "weight_decay": 0.05}], lr=0.1)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"algorithm": Scaled()}, "method: Scaled(length=5, shift=0), ring, metropolis weights, 4 workers\n"),
        ({"algorithm": gossip.ProxSkip(p=0.3)}, "ProxSkip(p=0.3, chi=1, dual_step=0.3)"),
        ({"algorithm": gossip.Choco(compressor=gossip.Sign())}, "Choco(gamma=0.5), Sign, ring"),
        (
            {"algorithm": gossip.RobustGossip(rule="geometric_median"), "graph": "complete"},
            "steps=8, nu=0.1), complete, 4",
        ),
        (
            {"algorithm": gossip.ADPSGD()},
            "ADPSGD, asynchronous clock, one random neighbour per exchange, ring, 4 workers",
        ),
        ({"algorithm": "allreduce"}, "method: AllReduce, 4 workers\n"),
        ({"algorithm": gossip.DPSGD(gossip.clipped(gossip.sgd, 2.0))}, "clip=2, SGD(lr=0.1), no scheduler"),
        ({"optimizer": "adamw"}, "AdamW(lr=0.001, betas=[0.9, 0.999], eps=1e-08, weight_decay=0.01)"),
        ({"optimizer": lambda p: torch.optim.AdamW(p)}, "steps: AdamW(lr=0.001, weight_decay=0.01, betas="),
        ({"optimizer": lambda p: Signed(p)}, "steps: Signed(lr=0.003, beta=0.7), no scheduler"),
        ({"optimizer": "muon", "lr": 2.0}, "matrices Muon(lr=0.04, weight_decay=0.1"),
        ({"scheduler": schedulers.inverse_time}, "inverse_time(offset=100)"),
        ({"scheduler": lambda optimizer: STEP(optimizer)}, "StepLR(step_size=3, gamma=0.1)"),
        ({"scheduler": step_down}, "step_down, StepLR(step_size=3, gamma=0.1)"),
        ({"optimizer": in_groups}, "steps: in_groups, SGD(lr=0.3, weight_decay=0.05), no scheduler"),
        ({"loss": lambda outputs, y: torch.nn.functional.cross_entropy(outputs, y)}, "loss your function\n"),
        ({"schedule": "pairwise"}, "DPSGD, ring, pairwise, 4 workers"),
        ({"graph": graphs.ring(4), "schedule": "drop"}, "ring, drop(p=0.1), metropolis weights"),
        ({"graph": graphs.exponential(4)}, "exponential, uniform weights"),
        ({"graph": graphs.pairwise(graphs.ring(4))}, "DPSGD, pairwise(ring), 4 workers"),
        ({"loss": torch.nn.CrossEntropyLoss(label_smoothing=0.1)}, "dropout 0.3, inputs of 4, loss CrossEntropyLoss(l"),
        ({"attack": "a_little_is_enough"}, "ALittleIsEnough attack(workers=[0], z=-0.430727)"),
    ],
)
def test_a_run_from_python_shows_the_defaults_of_its_objects(options, text):
    assert text in experiments.run(model, DATA, DATA, n=4, **options, **QUIET).setup


def test_writing_the_setup_leaves_a_rate_that_is_a_tensor():
    rate = torch.tensor(0.25)

    def warming_up(parameters):
        optimizer = Signed(parameters, lr=rate)
        return optimizer, torch.optim.lr_scheduler.ConstantLR(optimizer, factor=0.5)

    run = experiments.run(model, DATA, DATA, n=4, optimizer=warming_up, **QUIET)
    assert rate == 0.25
    assert "Signed(lr=0.25, beta=0.7), ConstantLR(factor=0.5" in run.setup


def test_a_task_object_shows_the_batch_size_that_it_states():
    class Own:
        n = 4
        batch_size = 8

        def _batch(self, x):
            return x - 1

        def initial(self):
            return torch.zeros(3)

        def gradient(self, x, workers, step):
            return self._batch(x), self._batch(x).square().sum(1)

        def evaluate(self, x):
            return {"loss": self._batch(x).square().sum(-1)}

    assert experiments.run(Own(), **QUIET).setup.startswith("data: Own, batch 8\n")


def test_derived_strengths_are_those_that_the_run_uses():
    options = {"compressor": gossip.NearestRounding(bits=2), "gamma": 0.5}
    derived = experiments.run(quadratic(4), algorithm=gossip.CorrectedChoco(**options), **QUIET | {"rounds": 5})
    shown = dict(each.split("=") for each in derived.setup.split("CorrectedChoco(")[1].split(")")[0].split(", "))
    algorithm = gossip.CorrectedChoco(**options | {name: float(value) for name, value in shown.items()})
    assert float(shown["correction"]) > 0
    assert torch.equal(
        experiments.run(quadratic(4), algorithm=algorithm, **QUIET | {"rounds": 5}).models, derived.models
    )


def test_a_comparison_says_what_all_rows_share_and_which_defaults_only_some_have(tmp_path, capsys):
    over = {"scheduler": ["inverse_time", "cosine"], "lr": [1.0, 2.0], "seed": [0, 1]}
    runs = experiments.sweep(task="logistic", n=4, over=over, **QUIET | {"folder": tmp_path})
    expected = [
        "setup: logistic(data=digits, normalise), 1,797 samples, iid, batch 32; a vector of 64 parameters, ridge term "
        "l2 = 1/N = 0.000556; DPSGD, ring, metropolis weights, 4 workers; SGD, 2 rounds",
        "in inverse_time: inverse_time(offset=100)",
    ]
    result = experiments.compare(runs, figure=False)
    assert str(result).splitlines()[-2:] == expected
    assert expected[1] in result._repr_html_()
    assert not any("offset" in result.table(form) for form in ("text", "csv", "latex", "markdown"))
    capsys.readouterr()
    assert experiments.compare.main([str(tmp_path), "out=null"]) == 0
    assert capsys.readouterr().out.splitlines()[-2:] == expected


def test_the_cells_of_a_grid_are_named_by_the_row_that_lacks_a_default():
    over = {"algorithm": ["dpsgd", "extra", "allreduce"], "graph": ["ring", "complete"]}
    runs = experiments.sweep(task="quadratic", n=4, over=over, **QUIET)
    assert "in all but allreduce: metropolis weights" in str(
        experiments.compare(runs, columns="topology", figure=False)
    )


def test_what_seeds_draw_anew_is_not_called_shared():
    over = {"topology.seed": [1, 2]}
    runs = experiments.sweep(task="quadratic", graph="erdos_renyi", n=4, p=0.9, over=over, **QUIET)
    assert "erdos_renyi(p=0.9), " in str(runs)
    assert "erdos_renyi(p=0.9, seed=2)" in runs[1].setup


def test_a_comparison_lists_no_sample_counts_that_vary_by_seed():
    runs = experiments.sweep(task="digits", partition="dirichlet", validation=0.1, over={"seed": [0, 1]}, **QUIET)
    assert runs[0].setup != runs[1].setup
    assert "samples" not in str(runs)


def test_an_earlier_record_says_only_what_it_holds():
    run = experiments.run(task="least_squares", optimizer="adamw", n=4, **QUIET)
    header = {key: value for key, value in records.read(run.folder).header.items() if key != "setup"}
    assert format_setup(run.config, header).splitlines() == [
        "data: least_squares(data=diabetes), iid, batch 32",
        "model: ridge term l2 = 1/N",
        "method: DPSGD, ring, 4 workers",
        "steps: AdamW(lr=0.001), no scheduler, 2 rounds",
    ]


def test_what_an_earlier_record_lacks_is_no_difference():
    run = experiments.run(task="least_squares", optimizer="adamw", n=4, **QUIET)
    earlier, later = records.read(run.folder), records.read(run.folder)
    del earlier.header["setup"]
    (line,) = format_shared_setup({"earlier": [earlier], "later": [later]}, (), "setup")
    assert "ridge term l2 = 1/N" in line


def test_the_records_of_every_release_have_a_setup():
    folders = records.find(Path(__file__).parents[3] / "releases" / "snapshots")
    texts = [format_setup(run.config, run.header) for run in map(records.read, folders)]
    assert sum("method: " in text and " rounds" in text for text in texts) >= 15


@pytest.mark.parametrize("damage", [3, {}, {"given": [1]}, {"derived": {"algorithm": 1}}, {"optimizer": "SGD"}])
def test_a_malformed_setup_is_refused(damage):
    values = {"given": [], "model": [], "task": {}, "defaults": {}, "derived": {}}
    assert records.validate_header({"setup": values})
    with pytest.raises(ValueError, match="setup must have"):
        records.validate_header({"setup": values | damage if damage and isinstance(damage, dict) else damage})


def by_class(labels, n):
    return [torch.nonzero(labels == labels.unique()[i])[:, 0] for i in range(n)]


@pytest.mark.parametrize(
    ("data", "options", "is_warned"),
    [
        (DATA, {"partition": by_class}, True),
        (DATA, {"partition": by_class, "attack": "label_flip"}, True),
        (DATA, {"partition": by_class, "attack": "none"}, False),
        (DATA, {}, False),
        (
            DATA,
            {"partition": by_class, "data": {"labels": torch.arange(24) // 8}},
            False,
        ),  # groups, each with all classes
        ((X, X[:, 0]), {"partition": "sorted"}, False),  # the deciles of a regression
    ],
)
def test_a_caveat_says_if_only_attackers_hold_a_class(data, options, is_warned):
    run = experiments.run("logreg", data, data, n=3, **{"attack": "noise"} | options, **QUIET)
    assert ("only attackers hold some classes" in str(experiments.compare([run], figure=False))) == is_warned


def list_damaged(node):
    for key, value in node.items():
        yield from (
            node | {key: junk} for junk in (None, -1.5, "\x1b[31m\n", [[1], {}], {"kind": ["_pair"], "_args_": 1})
        )
        if isinstance(value, dict):
            yield from (node | {key: inner} for inner in list_damaged(value))


def test_any_readable_record_has_a_printable_setup():
    run = experiments.run(model, DATA, DATA, n=4, attack="noise", scheduler=STEP, optimizer="adam", **QUIET)
    header = records.read(run.folder).header
    for damaged in list_damaged({key: header[key] for key in ("config", "setup", "built_optimizer")}):
        try:
            records.validate_header(damaged)
        except ValueError:
            continue
        lines = format_setup(damaged["config"], damaged).splitlines()
        assert len(lines) <= 4
        assert all(map(str.isprintable, lines))


def test_run_goes_on_with_a_note_if_its_objects_cannot_be_read(monkeypatch, capsys):
    monkeypatch.setattr("experiments.jobs.setup_values._describe_task", lambda config, task: 1 / 0)
    run = experiments.run(task="quadratic", n=4, rounds=2, folder=None, progress=False)
    assert "SGD(lr=0.1)" in run.setup
    assert "the setup shows only what the config holds" in "".join(capsys.readouterr())
