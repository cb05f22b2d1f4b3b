"""`zip=` lets options of a sweep vary together."""

import json
from pathlib import Path

import pytest

import experiments
from experiments import tune
from experiments.config.sweeps.extending import overrides_of_jobs
from experiments.config.sweeps.sweep import read_jobs
from experiments.config.sweeps.zipping import check_groups
from experiments.record import records
from tests.support.command import here  # noqa: F401

SMALL = "task=quadratic n=4 rounds=3 track=off progress=false"


@pytest.fixture
def sweep(here):  # noqa: F811
    """Run a sweep into the folder `out`, and return each job's values of some top-level keys."""
    Path("conf/study").mkdir(parents=True)

    def run(typed, *keys):
        here(*f"-m --config-dir conf {SMALL} hydra/launcher=basic {typed} hydra.sweep.dir=out".split())
        jobs = read_jobs(Path("out"))
        assert json.loads(Path("out/sweep.json").read_text())["jobs"] == len(jobs)
        return [tuple(job.config[key] for key in keys) for job in jobs]

    return run


def write_study(name, *axes, options=""):
    grid = "".join(f"      {axis}\n" for axis in axes)
    Path(f"conf/study/{name}.yaml").write_text(f"{options}\nhydra:\n  sweeper:\n    params:\n{grid}")


def list_jobs(text):
    overrides = text.split("; ")
    check_groups(overrides, None)
    return [" ".join(sorted(job)) for job in overrides_of_jobs(overrides)]


def test_each_group_is_one_axis_of_the_product():
    jobs = list_jobs("a=1,2; b=range(3,5); ++c/d=x,x; e=5,6; zip(a,c.d); zip(e,b)")
    assert jobs == ["++c/d=x a=1 b=3 e=5", "++c/d=x a=1 b=4 e=6", "++c/d=x a=2 b=3 e=5", "++c/d=x a=2 b=4 e=6"]


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ("s=p,q; a=1,2; s=p -> b=3,4; s=p -> zip(a,b)", ["a=1 b=3 s=p", "a=2 b=4 s=p", "a=1 s=q", "a=2 s=q"]),
        ("s=p,q; a=1,2; zip(a,b); s=p -> b=3,4", ["a=1 b=3 s=p", "a=2 b=4 s=p", "a=1 s=q", "a=2 s=q"]),
        ("s=p,q; a=1,2; b=3,4; zip(a,b); s=q -> b=5,6", ["a=1 b=3 s=p", "a=2 b=4 s=p", "a=1 b=5 s=q", "a=2 b=6 s=q"]),
        ("s=p,q; a=1,2; zip(s,a); s=p -> b=3,4", ["a=1 b=3 s=p", "a=1 b=4 s=p", "a=2 s=q"]),
    ],
)
def test_a_group_may_span_the_command_and_the_grid_of_a_swept_choice(overrides, expected):
    assert list_jobs(overrides) == expected


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ("a=1,2; b=1,2,3; zip(a,b)", "2 for a and 3 for b"),
        ("a=1,2; b=1; zip(a,b)", "2 for a and 1 for b"),
        ("s=p,q; a=1,2; s=q -> b=1,2,3; s=q -> zip(a,b)", "2 for a and 3 for b"),
        ("a=1,2; b=1,2; zip(a,c)", "no values for c. It sets a, b"),
        ("a=1,2; zip(a)", "two or more options"),
        ("a=1,2; zip(a,a)", "a is named twice"),
        ("a=1,2; b=1,2; c=1,2; zip(a,b); zip(b,c)", "b is named twice"),
        ("s=p,q; a=1,2; b=1,2; zip(a,b); s=q -> c=1,2; s=q -> zip(b,c)", "b is named twice"),
        ("a=1,2; b=shuffle(1,2); zip(a,b)", "at random"),
        ("s=p,q; zip(s,a); s=p -> a=1,2", "its own grid"),
    ],
)
def test_groups_that_cannot_be_zipped_raise(overrides, message):
    with pytest.raises(ValueError, match=message):
        list_jobs(overrides)


@pytest.mark.integration
@pytest.mark.parametrize("launcher", ["basic", pytest.param("pool", marks=pytest.mark.slow)])
def test_each_job_equals_its_single_command_and_compare_names_the_rates(here, sweep, launcher):  # noqa: F811
    shared = "scheduler=cosine compressor=sign"
    rows = "algorithm=dpsgd,choco,adpsgd optimizer.lr=0.2,0.1,0.05 zip=algorithm,optimizer.lr"
    assert len(sweep(f"{shared} {rows} hydra/launcher={launcher}")) == 3
    expected = [("dpsgd", 0.2), ("choco", 0.1), ("adpsgd", 0.05)]
    for job, (name, rate) in zip(read_jobs(Path("out")), expected):
        here(*f"{SMALL} {shared} algorithm={name} optimizer.lr={rate} hydra.run.dir={name}".split())
        single = records.read(Path(name))
        assert job.config == single.config
        for key in ("eval/average/suboptimality", "consensus/distance"):
            assert job.columns.last(key) == single.columns.last(key) > 0
        assert not any("zip" in override for override in job.status["overrides"])
    result = experiments.compare("out", figure=False)
    assert [row["label"] for row in result.rows] == [f"{name} optimizer.lr={rate}" for name, rate in expected]
    assert not any("also differ in the learning rate" in note for note in result.notes)


@pytest.mark.integration
def test_labels_omit_a_zipped_option_that_a_method_lacks(sweep):
    sweep("algorithm=dpsgd,choco,choco ++algorithm.gamma=1.0,0.5,0.25 zip=algorithm,algorithm.gamma")
    labels = [row["label"] for row in experiments.compare("out", figure=False).rows]
    assert labels == ["dpsgd", "choco algorithm.gamma=0.5", "choco algorithm.gamma=0.25"]


@pytest.mark.integration
def test_four_methods_with_their_own_rates_get_a_legend_and_no_colour_scale(sweep):
    sweep("algorithm=dpsgd,extra,kgt,sgp optimizer.lr=0.1,0.2,0.3,0.4 zip=algorithm,optimizer.lr")
    assert experiments.compare("out", figure=False).look.scale is None


@pytest.mark.integration
def test_two_zipped_numbers_give_one_line_against_the_first(sweep):
    sweep("local_steps=1,2,3,4 optimizer.lr=0.4,0.3,0.2,0.1 zip=local_steps,optimizer.lr")
    result = experiments.compare("out")
    assert result.look.scale[0] == "local_steps"
    (line,) = result.figure.axes[1].containers
    assert line.lines[0].get_xdata().tolist() == [1, 2, 3, 4]


@pytest.mark.integration
def test_an_extended_sweep_keeps_its_finished_jobs(sweep):
    assert sweep("batch=2,4 local_steps=1,2 zip=batch,local_steps", "batch", "local_steps") == [(2, 1), (4, 2)]
    started = [job.header["started"] for job in read_jobs(Path("out"))]
    for _ in ("extended", "continued"):
        pairs = sweep("batch=8,2,4 local_steps=3,1,2 zip=batch,local_steps", "batch", "local_steps")
        assert pairs == [(8, 3), (2, 1), (4, 2)]
        assert [job.header["started"] for job in read_jobs(Path("out"))[1:]] == started
    with pytest.raises(SystemExit, match=r"holds another sweep, .* zip=batch,local_steps\. Use"):
        sweep("batch=8,2,4 local_steps=1,2,3 zip=batch,local_steps")
    notes = experiments.compare("out", figure=False, tuned="batch,local_steps").notes
    assert not any("incomplete" in note for note in notes)


@pytest.mark.integration
@pytest.mark.parametrize("studies", ["a", "a,b"])
def test_a_typed_group_joins_those_of_a_study(sweep, studies):
    write_study("a", "batch: 2,4", "local_steps: 1,2", "zip: batch,local_steps")
    write_study("b", "batch: 8")
    with pytest.raises(SystemExit, match="batch is named twice"):
        sweep(f"study={studies} seed=0,1 zip=seed,batch")
    assert list(Path("out").glob("[0-9s]*")) == []  # no job, and no sweep.json
    typed = f"study={studies} seed=0,1 evaluate_every=1,3 zip=seed,evaluate_every"
    jobs = sweep(typed, "batch", "local_steps", "seed", "evaluate_every")
    pairs = [(2, 1), (4, 2), (8, 1)][: 1 + len(studies.split(","))]
    assert sorted(jobs) == [(*first, *second) for first in pairs for second in [(0, 1), (1, 3)]]


@pytest.mark.integration
def test_a_grid_and_a_command_can_have_several_groups(sweep):
    write_study(
        "a", "batch: 2,4", "local_steps: 1,2", "seed: 5", "force: true", 'zip: "[batch,local_steps],[seed,force]"'
    )
    typed = "study=a evaluate_every=3 overlap=false zip=evaluate_every,overlap zip=n,rounds"
    assert sweep(typed, "batch", "local_steps", "seed") == [(2, 1, 5), (4, 2, 5)]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("typed", "seeds"),
    [
        ("study=a", [1, 2]),
        ("study=a zip=3,4", [3, 4]),
        ("study=a,b zip=3,4", [3, 4, 3, 4]),
        ("+zip=3,4 seed=${zip}", [3, 4]),
    ],
)
def test_a_users_own_key_zip_stays_an_axis(sweep, typed, seeds):
    for name in "ab":
        write_study(name, "zip: 1,2", options="zip: 0\nseed: ${zip}")
    assert sweep(typed, "seed") == [(seed,) for seed in seeds]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("in_grid", "typed"),
    [
        ("zip: [batch, seed]", "zip=[local_steps,evaluate_every]"),
        ("zip: [[batch, seed], [local_steps, evaluate_every]]", ""),
        ("force: false", "zip=[[batch,seed],[local_steps,evaluate_every]]"),
    ],
)
def test_lists_mean_what_the_strings_mean(sweep, in_grid, typed):
    write_study("a", "batch: 2,4", "seed: 0,1", "local_steps: 2", "evaluate_every: 3", in_grid)
    assert sweep(f"study=a {typed}", "batch", "seed") == [(2, 0), (4, 1)]


@pytest.mark.integration
def test_a_users_own_key_zip_may_hold_a_list(sweep):
    write_study("a", "batch: 2", options="zip: [0, 1]\nseed: ${zip.1}")
    assert sweep("study=a zip=[3,4]", "seed") == [(4,)]


@pytest.mark.integration
def test_a_label_names_each_graph_once(sweep):
    sweep("topology=ring,star,ring schedule=static,static,one_peer_exponential zip=topology,schedule")
    table = str(experiments.compare("out", figure=False))
    assert "ring static  " in table
    assert "star static  " in table


@pytest.mark.integration
@pytest.mark.parametrize("group", ["[batch]", "batch:seed"])
def test_other_spellings_get_the_usage(sweep, group, capsys):
    with pytest.raises(SystemExit) as stopped:
        sweep(f"batch=2,4 seed=0,1 zip={group}")
    assert "zip=batch,optimizer.lr" in f"{stopped.value}{capsys.readouterr().err}"


@pytest.mark.integration
def test_tune_refuses_zip(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert (
        tune.main(["over={optimizer.lr: [0.1,0.2]}", "algorithm=dpsgd,extra", "batch=2,4", "zip=algorithm,batch"]) == 2
    )
    assert "zip= works only in a sweep of train" in capsys.readouterr().err


@pytest.mark.parametrize("subdir", ["${hydra.job.override_dirname}", "${hydra.job.num}_${seed}"])
def test_job_folders_may_be_named_by_an_interpolation(here, tmp_path, subdir):  # noqa: F811
    small = ["task=quadratic", "rounds=1", "track=off", "hydra/launcher=basic", "hydra.sweep.dir=named"]
    here("-m", "n=3,4", "seed=0,1", "zip=n,seed", *small, f"hydra.sweep.subdir={subdir}")
    assert len(list(tmp_path.glob("named/*/metrics.jsonl"))) == 2
