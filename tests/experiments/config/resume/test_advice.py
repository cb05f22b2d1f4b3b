"""The advice of a refused resume works when it is followed, and gives the run the options that it had."""

import re
import shlex

import pytest

from experiments import train
from experiments.config.options import make_config
from experiments.record import records
from experiments.record.provenance.settings import find_differences

QUIET = ["track=off", "progress=false"]
SMALL = "task=quadratic n=4"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("begun", "given"),
    [
        ("algorithm=choco compressor=block_sign n=4 partition=iid task.model.hidden=[3] batch=2", "algorithm=dpsgd"),
        (f"{SMALL} algorithm=demo optimizer=adam seed=2 weights=max_degree", "algorithm=dpsgd weights=auto seed=0"),
        (f"{SMALL} algorithm=adpsgd cost=stragglers scheduler=step scheduler.gamma=0.5", "algorithm=dpsgd cost=none"),
        (f"{SMALL} algorithm=exact_diffusion topology=complete", "topology=ring n=5"),
        (f"{SMALL} recipe=choco_sign", f"{SMALL} algorithm=diloco algorithm.fragments=2"),
        (f"{SMALL} scheduler=cosine optimizer=momentum", f"{SMALL} scheduler=cosine"),
        ("n=2 task.model=logreg partition=iid", "task=quadratic"),
    ],
)
def test_resume_succeeds_with_the_overrides_that_the_error_suggests(tmp_path, begun, given):
    first, second = tmp_path / "first", tmp_path / "second"
    train.run(make_config([*QUIET, *begun.split(), "rounds=1", "checkpoint_every=1"]), first)
    words = [*QUIET, *given.split(), "rounds=2", f"resume={first}"]
    with pytest.raises(ValueError, match="Resume with") as refusal:
        train.run(make_config(words), second)
    assert str(refusal.value).count("Resume with") == 1
    add, drop = re.search(r"Resume with (.*?)(?: and without (.*))?, or start", str(refusal.value)).groups("")
    assert "_target_" not in add
    train.run(make_config([*(w for w in words if w.partition("=")[0] not in drop.split()), *shlex.split(add)]), second)
    assert records.read(second).complete
    assert find_differences(records.read(first).config, records.read(second).config).keys() <= {"rounds", "recipe"}
