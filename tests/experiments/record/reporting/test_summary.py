"""A run ends with the few numbers that suit its task."""

import pytest

from experiments import train
from experiments.config.options import make_config
from experiments.record.reporting.summary import choose_main_keys

ACCURACY = "eval/average/accuracy eval/average/loss eval/mean/accuracy eval/worst/accuracy consensus/distance"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("command", "keys"),
    [
        ("recipe=choco_block_sign", ACCURACY),
        ("cost=stragglers", f"{ACCURACY} idle/mean"),
        ("recipe=dp_sgd", f"{ACCURACY} privacy/epsilon privacy/delta"),
        ("validation=0.1 worker_tests=0.2", f"{ACCURACY} eval/average/val_accuracy eval/mean/local_accuracy"),
        (
            "algorithm=private_heads worker_tests=0.2",
            "eval/mean/local_accuracy eval/worst/local_accuracy eval/mean/accuracy",
        ),
        (
            "task=quadratic",
            "eval/average/suboptimality eval/average/distance eval/mean/suboptimality eval/worst/suboptimality "
            "consensus/distance",
        ),
    ],
)
def test_final_summary_shows_the_metrics_that_suit_the_run(command, keys, tmp_path):
    said = []
    train.run(
        make_config([*command.split(), "n=4", "rounds=2", "track=off", "progress=false"]), tmp_path, say=said.append
    )
    costs, *numbers, record = said[-1].splitlines()
    assert ("simulated seconds" in costs) == ("cost=" in command)
    assert sorted(line.split()[0] for line in numbers) == sorted(keys.split())
    assert record == f"record: {tmp_path}"


def test_summary_of_a_language_model_leads_with_its_loss():
    last = {f"eval/{of}/{name}": 1.0 for of in ("average", "mean") for name in ("accuracy", "loss")}
    assert choose_main_keys(last | {"tokens": 9}) == ["eval/average/loss", "eval/average/accuracy", "eval/mean/loss"]


def test_summary_without_test_metrics_shows_training_loss_and_nonfinite_workers():
    last = {"train/loss": 1.0, "train/lr": 0.1, "nonfinite/workers": 1, "nonfinite/first": 3}
    assert choose_main_keys(last) == ["train/loss", "nonfinite/workers"]
