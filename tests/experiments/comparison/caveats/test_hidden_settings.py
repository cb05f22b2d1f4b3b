"""`compare` names every setting in which its rows differ unseen, and judges no rows that solve different problems."""

import copy
import random
import re

import pytest

from experiments.compare import compare
from experiments.comparison.comparison import compare_runs
from experiments.comparison.options import Options
from experiments.comparison.selection import labels
from experiments.comparison.tables.table import best
from experiments.record import records, writing
from experiments.record.provenance.roles import OUTPUT
from experiments.record.provenance.settings import flatten_config
from experiments.run_config import GROUPS
from tests.support.configs import config

ACCURACY = "eval/average/accuracy"
DEFAULT_CHOICES = {
    "algorithm": "dpsgd",
    "topology": "ring",
    "partition": "dirichlet",
    "task": "digits",
    "optimizer": "sgd",
}
# These keys change no result, name repetitions, or are labels themselves.
NO_SETTINGS = {*OUTPUT, "seed", "recipe", "study", "fitted", "count_idle"}


def write_run(folder, setting, choices, accuracy):
    record = writing.Writer(folder, writing.make_header(setting, choices=choices), planned=10)
    for k in (0, 10):
        record.log({"round": k, "megabytes": k * accuracy, ACCURACY: accuracy * k / 10})
    record.finish()


def write_row(root, command, accuracy=0.8, seeds=5):
    """Write the records of a command as if it had run, with an accuracy that is clearly that row's own."""
    overrides = command.split()
    given = dict(override.split("=", 1) for override in overrides)
    choices = DEFAULT_CHOICES | {key: value for key, value in given.items() if key in GROUPS}
    if "recipe" in given:  # as a run from Python, which records no choices
        choices = {}
    for seed in range(seeds):
        folder = root / str(len(list(root.glob("*"))))
        write_run(folder, config(*overrides, f"seed={seed}"), choices, accuracy + seed / 100 + accuracy * seed**2 / 1e4)


def get_note(result):
    (note,) = [note for note in result.notes if "also differ" in note] or [""]
    return note


def test_rows_that_solve_different_problems_are_named_and_not_judged(tmp_path):
    write_row(tmp_path, "algorithm=dpsgd task.model=logreg clip=5", 0.6)
    write_row(tmp_path, "algorithm=choco compressor=block_sign partition=iid n=4", 0.9)
    result = compare(tmp_path, x="megabytes", by="algorithm", baseline="dpsgd", figure=False)
    assert get_note(result) == (
        "the rows also differ in task.model (logreg for dpsgd; mlp for choco), partition (dirichlet for dpsgd; iid for choco), "
        "n (16 for dpsgd; 4 for choco), clip (5 for dpsgd; None for choco). The rows solve different problems, so no "
        "difference between them counts as significant. Train them with the same task.model, partition, n, "
        "or add such a key to by="
    )
    assert result.notes[-1].endswith("not judged, because the rows solve different problems")
    assert "significantly" not in str(result)
    assert not best(result.rows, ACCURACY)
    assert result.rows[1]["difference"].mean == pytest.approx(0.3, abs=0.01)

    on_purpose = compare(tmp_path, by="algorithm,task.model,partition,n", figure=False)
    assert get_note(on_purpose).startswith("the rows also differ in clip (5 for dpsgd")
    assert best(on_purpose.rows, ACCURACY) == {1}


@pytest.mark.parametrize(
    ("commands", "options"),
    [
        (["algorithm=dpsgd", "algorithm=choco compressor=topk algorithm.gamma=0.2", "algorithm=adpsgd"], {}),
        (["algorithm=dpsgd", "algorithm=allreduce topology=torus"], {}),
        (["recipe=choco_block_sign", "recipe=choco_topk", "recipe=adpsgd", "recipe=allreduce"], {"by": "recipe"}),
        (["n=4", "n=9"], {}),
        (["n=4", "n=9"], {"columns": "n"}),
        (["partition=iid", "partition.alpha=1", "partition.alpha=0.3"], {"columns": "partition.alpha"}),
        (["topology=ring", "schedule=one_peer_exponential"], {"by": "schedule"}),
        (["topology=ring", "schedule=one_peer_exponential"], {"by": "topology"}),
        (["cost=stragglers", "cost=wan", "cost=lan"], {"by": "cost"}),
        (["clock=asynchronous", "clock=swarm"], {"by": "clock"}),
        (["topology=ring faults=kill", "algorithm=allreduce faults=kill"], {}),
    ],
)
def test_own_options_copies_and_shown_keys_get_no_note(commands, options, tmp_path):
    for command in commands:
        write_row(tmp_path, command, seeds=2)
    assert get_note(compare(tmp_path, figure=False, **options)) == ""


@pytest.mark.parametrize(
    ("one", "other", "key", "is_problem"),
    [
        ("", "topology=torus", "topology", True),
        ("", "validation=0.1", "validation", True),
        ("", "cost=stragglers", "cost", True),
        ("", "faults=kill", "faults", True),
        ("", "schedule=matchings", "schedule", True),
        ("cost=stragglers", "cost=stragglers cost.work.factor=3", "cost.work.factor", True),
        ("topology=erdos_renyi", "topology=erdos_renyi topology.seed=7", "topology.seed", True),
        ("", "+optimizer.momentum=0.9", "optimizer.momentum", False),
        ("", "optimizer=adam", "optimizer", False),
        ("", "clock=asynchronous", "clock", False),
        ("", "weights=fdla", "weights", False),
        ("algorithm=ef_dpsgd compressor=sign", "compressor=topk", "compressor", False),
        ("algorithm=ef_dpsgd compressor=topk", "compressor=topk compressor.ratio=0.5", "compressor.ratio", False),
    ],
)
def test_a_forgotten_option_of_another_method_is_named(one, other, key, is_problem, tmp_path):
    write_row(tmp_path, one, 0.6, seeds=3)
    write_row(tmp_path, f"algorithm=choco {other}", 0.9, seeds=3)
    result = compare(tmp_path, by="algorithm", figure=False)
    assert get_note(result).startswith(f"the rows also differ in {key} (")
    assert bool(best(result.rows, ACCURACY)) != is_problem


def test_only_the_column_with_different_problems_loses_its_marks(tmp_path):
    for alpha, more in ((1, ""), (0.1, "batch=64")):
        write_row(tmp_path, f"partition.alpha={alpha}", 0.6, seeds=3)
        write_row(tmp_path, f"algorithm=sgp partition.alpha={alpha} {more}", 0.9, seeds=3)
    result = compare(tmp_path, by="algorithm", columns="partition.alpha", figure=False)
    assert "batch (64 for sgp at partition.alpha=0.1; 32 for the others)" in get_note(result)
    assert re.findall(r"\*\*([\d.]+)", result.table("markdown")) == ["0.910"]


@pytest.mark.parametrize(
    ("model", "choice", "text"),
    [
        ("models.py:deep", "mlp", "models.py:deep"),
        ({"_file_": "models.py:net", "_digest_": "0", "width": 4}, "models.py:net", "models.py:net with options"),
    ],
)
def test_a_model_that_is_given_by_name_is_not_called_by_the_file_that_it_replaces(model, choice, text, tmp_path):
    for algorithm, value, file in (("dpsgd", "models.py:net", "mlp"), ("sgp", model, choice)):
        setting = copy.deepcopy(config(f"algorithm={algorithm}"))
        setting["task"]["model"] = value
        write_run(tmp_path / algorithm, setting, DEFAULT_CHOICES | {"algorithm": algorithm, "task/model": file}, 0.8)
    note = get_note(compare(tmp_path, by="algorithm", figure=False))
    assert note.startswith(f"the rows also differ in task.model (models.py:net for dpsgd; {text} for sgp).")
    assert "mlp" not in str(compare(tmp_path, by="task", figure=False))


def replace_value(setting, key, value):
    """Set a key, and its copies in other components, as an override of the command does."""
    changed = copy.deepcopy(setting)
    group, _, option = key.rpartition(".")
    original = labels.get(setting, group) if group else None

    def visit(node):
        if isinstance(node, dict):
            is_copy = node == original if group else option in node and node[option] == setting[option]
            for child in node.values():
                visit(child)
            if is_copy:
                node[option] = value

    visit(changed)
    return changed


@pytest.mark.parametrize("by", [None, "algorithm", "marker"])
def test_every_changed_key_is_in_the_labels_or_in_the_note(by, tmp_path):
    generator = random.Random(0)
    command = "algorithm=choco compressor=topk optimizer=momentum scheduler=step cost=wan faults=kill attack=noise"
    base = config(*command.split(), "clock=asynchronous", "launch=workers", "topology=erdos_renyi")
    write_run(tmp_path, base, {}, 0.8)
    template = records.read(tmp_path)
    copies = ("algorithm.optimizer.", "algorithm.compressor.", "task.partition.", "weights.", "schedule.")
    keys = []
    for key in flatten_config(base):
        group, _, option = key.rpartition(".")
        is_copy = key.startswith(copies) or (group and option in base and labels.get(base, key) == base[option])
        if key not in NO_SETTINGS and not is_copy and option not in ("_target_", "_partial_", "kind"):
            keys.append(key)
    assert len(keys) > 70
    for key in keys:
        other = replace_value(base, key, generator.randrange(1000, 9999))
        other["algorithm"]["offload"] = other["algorithm"]["offload"] or by == "algorithm"  # so that there are two rows
        runs = []
        for marker, setting in enumerate((base, other)):
            if by == "marker":
                setting = setting | {"marker": marker}
            if key == "code" and not marker:
                setting = setting | {"code": "first"}
            runs.append(records.Run(tmp_path, template.header | {"config": setting}, template.columns, template.status))
        result = compare_runs(runs, [], Options(by=by, figure=False))
        assert len(result.rows) == 2, key
        in_label = f"{key.rpartition('.')[2]}={labels.get(other, key)}" in result.rows[1]["label"]
        assert in_label or key in result.by.split(",") or f" {key} (" in get_note(result), key


def test_long_labels_are_wrapped_in_the_legend_and_numbered_in_notes(tmp_path):
    write_row(tmp_path, "topology=torus", 0.6, seeds=1)
    write_row(tmp_path, "n=8 partition=iid clip=1", 0.9, seeds=1)
    result = compare(
        tmp_path,
        by="algorithm,n,rounds,local_steps,topology,partition,batch,evaluate_every,checkpoint_every,warmup_epochs",
    )
    assert get_note(result) == "the rows also differ in clip (None for row 1; 1 for row 2)"
    result.figure.canvas.draw()
    box = result.figure.legends[0].get_window_extent()
    assert 0 <= box.x0 < box.x1 <= result.figure.bbox.width
    assert [" ".join(text.get_text().split()) for text in result.figure.legends[0].get_texts()] == [
        row["label"] for row in result.rows
    ]
