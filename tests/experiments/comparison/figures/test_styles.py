"""A method keeps its colour from one figure to the next, and no two curves of a figure look alike."""

import random

import pytest

from experiments.comparison.figures.styles import assign_styles
from experiments.record.evaluation.keys import format_title

METHODS = ["allreduce", "dpsgd", "adpsgd", "choco_sign", "choco_topk", "powersgd", "diloco", "sparseloco", "local_sgd"]


def test_a_method_has_its_own_colour_whatever_else_is_drawn():
    colours = {label: colour for label, (colour, _) in assign_styles(METHODS).items()}
    assert len(set(colours.values())) == len(METHODS)
    rng = random.Random(0)
    for _ in range(50):
        labels = rng.sample([*METHODS, "extra", "mine", "sgp"], rng.randint(1, 12))
        styles = assign_styles(labels)
        assert all(styles[label][0] == colours[label] for label in labels if label in colours)
        assert len({colour for colour, _ in styles.values()}) == len(labels)


@pytest.mark.parametrize("keyed", [False, True])
def test_variants_of_a_method_get_distinct_styles(keyed):
    keys = {f"diloco H={k} {graph}": (f"diloco H={k}", graph) for k in range(5) for graph in ("ring", "torus")}
    keys |= {"dpsgd ring": ("dpsgd", "ring"), "mine ring": ("mine", "ring")}
    assert len(set(assign_styles(list(keys), keys if keyed else None).values())) == len(keys)


def test_a_method_without_a_graph_leaves_the_solid_line_to_the_first_graph():
    keys = {"allreduce": ("allreduce", ""), "dpsgd ring": ("dpsgd", "ring"), "dpsgd torus": ("dpsgd", "torus")}
    assert [dash for _, dash in assign_styles(list(keys), keys).values()] == ["-", "-", "--"]


def test_hundred_unknown_methods_get_distinct_styles():
    assert len(set(assign_styles([f"mine {k}" for k in range(100)]).values())) == 100


def test_axis_titles_name_the_evaluated_model():
    assert format_title("eval/average/accuracy") == "accuracy of the averaged model"
    assert format_title("eval/mean/accuracy") == "mean accuracy of the workers"
    assert format_title("eval/worst/val_loss") == "validation loss of the worst worker"
    assert format_title("train/loss") == "local train loss"
