"""A resume keeps each option that it leaves out, and changes only those that it may."""

import shutil

import pytest
import torch

import experiments
import gossip
import graphs
from experiments import train
from experiments.config.options import compose_cached, make_config
from experiments.config.resolving import resolve_nominal
from experiments.config.resume import resuming
from experiments.config.resume.left_out import keep_options
from experiments.record import records
from experiments.record.provenance.settings import extract_identity, find_differences

QUIET = "evaluate_every=2 track=off progress=false"
SMALL = "task=quadratic n=4"
DIGITS = "n=2 task.model=logreg partition=iid"


def run(folder, options):
    train.run(make_config(f"{QUIET} {options}".split()), folder)
    return records.read(folder)


def begin(folder, options, metric="suboptimality"):
    """Train two rounds, and return the three ways to name their checkpoint."""
    run(folder / "run", f"{options} rounds=2 checkpoint_every=2 keep_best={metric}")
    (folder / "copy").mkdir()
    shutil.copy(folder / "run/checkpoint.pt", folder / "copy")
    return folder / "run", folder / "run/best", folder / "copy/checkpoint.pt"


def keep(begun, given):
    """Return how the config of the options `given` differs from that of `begun`, once it has kept that one's options."""
    stored = resolve_nominal(compose_cached(tuple(begun.split())), begun.split())
    config = compose_cached(tuple(given.split()))
    keep_options(config, extract_identity(stored), given.split(), has_record=False, choices={})
    return find_differences(stored, resolve_nominal(config, given.split()))


@pytest.mark.parametrize(
    ("begun", "given"),
    [
        ("recipe=choco_sign topology=torus compressor=topk", "recipe=choco_sign"),
        ("recipe=noloco cost=lan cost/work=slow cost.links.latency=0.3", ""),
        ("algorithm=adpsgd clock=swarm task=mnist task/model=cnn", "algorithm=adpsgd task=mnist"),
        (
            "topology=erdos_renyi topology.p=0.5 weights=max_degree schedule=lazy seed=3 code=mine",
            "topology=erdos_renyi",
        ),
        ("attack=sign_flip attack.count=3 warmup_steps=3", "attack=sign_flip attack.count=3"),
        ("faults=list faults.events=[{_target_:gossip.faults.Kill,worker:1,round:3}] task.model=logreg", ""),
    ],
)
def test_left_out_options_get_their_stored_values(begun, given):
    assert keep(begun, given) == {}


def test_given_options_stay_and_kept_ones_follow_them():
    assert keep("topology=torus weights=max_degree clip=1 batch=4", "n=9 clip=null batch=32") == {
        "n": (16, 9),
        "clip": (1.0, None),
        "batch": (4, 32),
    }
    assert "cost.links.latency" in keep("cost=lan cost.links.latency=0.3", "cost=wan")


@pytest.mark.parametrize(
    ("begun", "key"),
    [
        ("task=python task.path=script", "task._target_"),
        ("task.model=torch.nn.Linear", "task.model"),
        ("task.transform=os.getcwd", "task.transform"),
        ("faults=list faults.events=[{_target_:builtins.dict}]", "faults.events"),
    ],
)
def test_a_stored_run_cannot_name_code(begun, key):
    assert key in keep(begun, "")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "metric"),
    [
        (
            f"{SMALL} topology=star clip=0.5 overlap=true faults=drop cost=lan optimizer.weight_decay=0.1",
            "suboptimality",
        ),
        (f"{SMALL} algorithm=adpsgd cost=stragglers scheduler=step scheduler.step_size=1", "suboptimality"),
        (f"{DIGITS} algorithm=choco compressor=sign validation=0.2 batch=4 local_steps=2", "val_loss"),
    ],
    ids=["dpsgd", "adpsgd", "choco"],
)
def test_a_bare_resume_ends_like_the_unbroken_run(options, metric, tmp_path):
    whole = run(tmp_path / "whole", f"{options} rounds=4")
    for k, source in enumerate(begin(tmp_path, options, metric)):
        resumed = run(tmp_path / str(k), f"rounds=4 resume={source}")
        assert find_differences(whole.config, resumed.config) == {}
        for key in (f"eval/average/{metric}", "consensus/distance", "gradients"):
            assert resumed.rows[-1][key] == whole.rows[-1][key]


@pytest.mark.integration
def test_changes_are_refused_with_their_remedy(tmp_path):
    refusals = {
        "topology=complete": "topology._target_=graphs.ring before.*resume_changed=true.*pass resume_average=true",
        "cost=lan": "cost=none, or start.*resume_changed=true",
        "clip=1 resume_changed=true": "clip=None before and 1.0 now. Resume with clip=null, or start a new run. To start",
        "seed=1": "seed=0.*Not even resume_average=true",
    }
    for source in begin(tmp_path, SMALL):
        for change, message in refusals.items():
            with pytest.raises(ValueError, match=message):
                run(tmp_path / "resumed", f"{change} rounds=4 resume={source}")
    with pytest.warns(UserWarning, match="A checkpoint of n=4"):
        averaged = run(tmp_path / "averaged", f"clip=1 rounds=4 resume={source} resume_average=true")
    assert averaged.config["before_resume"] == "clip=null until round 2"


@pytest.mark.integration
def test_held_out_samples_never_change(tmp_path):
    for source in begin(tmp_path, f"{DIGITS} validation=0.2", "val_loss")[::2]:
        for change in ("validation=0.1", "worker_tests=0.1 resume_changed=true", "n=3 resume_average=true"):
            with pytest.raises(ValueError, match="Held-out samples never change"):
                run(tmp_path / "resumed", f"{change} rounds=4 resume={source}")


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:The checkpoint was made on another graph")
def test_another_graph_is_recorded_gets_its_own_row_and_is_asked_for_each_time(tmp_path):
    whole = run(tmp_path / "whole", f"{SMALL} topology=complete rounds=6 seed=1")
    for k, source in enumerate(begin(tmp_path, f"{SMALL} topology=path")):
        changed = run(
            tmp_path / str(k), f"topology=complete resume_changed=true rounds=4 checkpoint_every=2 resume={source}"
        )
        assert changed.config["before_resume"] == "topology=path until round 2"
        assert changed.rows[-1]["consensus/distance"] < 1e-10
    (changed.folder / records.METRICS).unlink()
    with pytest.raises(ValueError, match="resume_changed=true"):
        run(tmp_path / "again", f"topology=star rounds=6 resume={changed.folder}")
    longer = run(tmp_path / "longer", f"rounds=6 resume={changed.folder}")
    assert (longer.config["before_resume"], longer.config["resume_changed"]) == ("topology=path until round 2", False)
    assert len(experiments.compare([whole.folder, longer.folder], figure=False).rows) == 2

    job = make_config(f"{QUIET} topology=complete resume_changed=true rounds=4 resume={tmp_path}/run".split())
    assert resuming.continue_job(job, tmp_path / "0") is None  # a repeated sweep finds it finished


@pytest.mark.integration
def test_the_content_of_a_graph_file_decides_and_not_its_path(tmp_path):
    for name in ("a", "b"):
        (tmp_path / f"{name}.txt").write_text("0 1\n1 2\n2 3\n")
    sources = begin(tmp_path, f"{SMALL} topology=file topology.path={tmp_path}/a.txt")
    (tmp_path / "a.txt").write_text("0 1\n1 2\n2 3\n3 0\n")
    for k, source in enumerate(sources):
        with pytest.raises(ValueError, match="resume_changed=true"):
            run(tmp_path / "edited", f"rounds=4 resume={source}")
        moved = run(tmp_path / str(k), f"topology=file topology.path={tmp_path}/b.txt rounds=4 resume={source}")
        assert moved.config["before_resume"] is None


@pytest.mark.integration
@pytest.mark.parametrize("fault", ["kill", "rejoin"])
def test_a_longer_run_keeps_the_rounds_of_its_faults(fault, tmp_path):
    run(tmp_path / "first", f"{SMALL} faults={fault} rounds=4 checkpoint_every=4")
    longer = run(tmp_path / "longer", f"faults={fault} rounds=12 resume={tmp_path}/first")
    assert (longer.config["faults"]["round"], longer.config["before_resume"]) == (2, None)


@pytest.mark.integration
def test_unequal_full_batches_of_asynchronous_workers_cannot_change(tmp_path):
    run(tmp_path / "first", "task=logistic n=4 algorithm=adpsgd batch=null rounds=2 checkpoint_every=2")
    with pytest.raises(ValueError, match="count of gradients would be wrong"):
        run(tmp_path / "second", f"batch=2 rounds=4 resume={tmp_path}/first")


def test_the_choices_of_a_record_name_the_kept_files(tmp_path):
    config = make_config(["topology=torus", "optimizer=momentum", "algorithm=adpsgd", f"resume={tmp_path}"])
    defaults = {"topology": "ring", "weights": "auto", "optimizer": "sgd", "algorithm": "dpsgd", "cost": "none"}
    kept = {"topology": "torus", "optimizer": "momentum", "algorithm": "adpsgd"}
    assert resuming.keep_choices(config, defaults, []) == defaults | kept


def make_problem(n=3, scale=1.0):
    return gossip.Problem(lambda x, i: (x - scale * i**2).square().sum() / 2, n, [0.0])


X = torch.arange(96.0).view(32, 3).sin()
DATA = X, X.argmax(1)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("repeated", "omitted"),
    [
        (
            {},
            {"task": "quadratic", "n": 4, "algorithm": "adpsgd", "graph": "star", "cost": "stragglers", "code": "mine"},
        ),
        ({"model": make_problem}, {"n": 4, "scale": 2.0, "graph": "path", "algorithm": "choco", "compressor": "sign"}),
        (
            {"model": make_problem(4), "graph": graphs.star(4)},
            {"schedule": "pairwise", "faults": gossip.faults.Drop(0.3)},
        ),
        (
            {"model": "logreg", "train": DATA, "test": DATA, "algorithm": gossip.DPSGD()},
            {"n": 2, "partition": "sorted", "batch": 4, "local_epochs": 0.5, "validation": 0.2, "lr": 0.3},
        ),
    ],
    ids=["names", "function", "objects", "data"],
)
def test_python_keeps_the_arguments_that_it_leaves_out(repeated, omitted, tmp_path):
    options = repeated | {"folder": tmp_path, "progress": False}
    whole = experiments.run(rounds=4, **options, **omitted)
    first = experiments.run(rounds=2, checkpoint_every=2, **options, **omitted)
    resumed = experiments.run(rounds=4, resume=first.folder, **options)
    assert find_differences(whole.config, resumed.config) == {}
    assert resumed.models.equal(whole.models)


@pytest.mark.integration
def test_python_refuses_other_arguments_even_if_they_are_its_defaults(tmp_path):
    options = {"task": "logistic", "folder": tmp_path, "progress": False}
    stored = {"n": 4, "graph": "star", "partition": "sorted", "faults": gossip.faults.Drop(0.3)}
    options |= {"resume": experiments.run(rounds=2, checkpoint_every=2, **stored, **options).folder, "rounds": 4}
    for change in (
        {"graph": "ring"},
        {"graph": graphs.ring(4)},
        {"partition": "iid"},
        {"faults": gossip.faults.Drop(0.1)},
    ):
        with pytest.raises(ValueError, match="resume_average"):
            experiments.run(**options, **change)
