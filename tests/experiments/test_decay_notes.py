"""The notes of runs in which a weight decay, or the weights of objective=samples, do not do what they seem to."""

import pytest

import experiments
from experiments.config.options import make_config
from experiments.config.validation.unused import make_notes
from experiments.record import records
from tests.support.command import here  # noqa: F401


@pytest.mark.integration
@pytest.mark.parametrize("task", [pytest.param("least_squares", marks=pytest.mark.slow), "quadratic"])
def test_the_caveats_on_weight_decay_reach_compare(task, here):  # noqa: F811
    shared = f"-m task={task} n=3 rounds=1 track=off progress=false hydra/launcher=basic hydra.sweep.dir=out"
    varied = "algorithm=dpsgd,extra,momentum_tracking optimizer.weight_decay=0.1,0,0.1"
    here(*f"{shared} {varied} zip=algorithm,optimizer.weight_decay".split())
    notes = experiments.compare("out", figure=False).notes
    assert any("not ranked, because the rows have different L2 penalties" in note for note in notes)
    assert ["eval/average/suboptimality" in records.read(f"out/{job}").columns for job in range(3)] == [
        True,
        True,
        False,
    ]
    (meaning,) = [note for note in notes if "not the given L2 penalty" in note]
    assert meaning.startswith("row 3: ")


@pytest.mark.parametrize(
    ("words", "has_note"),
    [
        ("objective=samples optimizer=adam", True),
        ("objective=samples optimizer=muon", True),
        ("objective=samples optimizer=adam algorithm=allreduce", False),
        ("objective=samples optimizer=adam algorithm=fedavg", False),
        ("objective=samples", False),
        ("optimizer=adam", False),
    ],
)
def test_sample_weights_that_the_optimizer_divides_out_get_a_note(words, has_note):
    notes = make_notes(make_config(words.split()), words.split())
    assert any("objective=samples has almost no effect" in note for note in notes) == has_note
