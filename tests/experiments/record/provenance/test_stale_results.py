"""Searches, sweeps, studies and comparisons reuse or pool a run only if its config, code, data and method are the same."""

import json
import shutil
from pathlib import Path

import pytest

import experiments
import gossip
from experiments._migrations.corrections import REVISION, find_corrections
from experiments.compare import compare
from experiments.config.options import make_config
from experiments.jobs.job import run
from experiments.record import records
from experiments.record.names import make_group_name
from experiments.record.provenance.identity import Origin, compute_identity
from experiments.studies import find_place, remembered
from experiments.tuning.halving import Tuner

QUIET = ["n=4", "track=off", "progress=false"]
CSV = ["task=csv", "task.target=label", "partition=iid", "rounds=2", *QUIET]
CORRECTED = ["algorithm=fedavg", "algorithm.count=2", "objective=samples"]


@pytest.fixture(autouse=True)
def table(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    write_table(period=2)


def write_table(period):
    Path("d.csv").write_text("a,b,label\n" + "".join(f"{i % 7},{i % 2},{min(1, i % period)}\n" for i in range(80)))


def make_former(folder, change=lambda header, status: None):
    """Rewrite the records under a folder as 0.5.0 wrote them."""
    for job in records.find(Path(folder)):
        first, _, rest = (job / records.METRICS).read_text().partition("\n")
        header, status = json.loads(first) | {"format": 4}, json.loads((job / records.RUN).read_text())
        del header["files"], header["revisions"]
        change(header, status)
        (job / records.METRICS).write_text(f"{json.dumps(header)}\n{rest}")
        status["digest"] = records.digest_of((job / records.METRICS).read_bytes(), status)
        (job / records.RUN).write_text(json.dumps(status))


def count_runs(folder, **options):
    return sorted(row["runs"] for row in compare(folder, figure=False, **options).rows)


def tune(method, point, result):
    """The value of a trial, if one that runs now gives `result`, and the tuner's reasons for repeating it."""
    tuner = Tuner(Path("trials.jsonl"), run=lambda jobs: [result] * len(jobs))
    return tuner.values(method, [point], 5)[0], tuner.trials.outdated


def store_former_trial(options, result):
    name = json.dumps([options, 5, [1000], "eval/average/accuracy"])
    Path("trials.jsonl").write_text(json.dumps([name, result]) + "\n")


def test_a_trial_is_repeated_after_an_edit_of_its_data_but_not_after_a_move():
    assert tune([*CSV, "task.path=d.csv"], {}, 1.0) == (1.0, [])
    shutil.copy("d.csv", "copy.csv")
    assert tune([*CSV, "task.path=copy.csv"], {}, 2.0) == (1.0, [])
    write_table(period=3)
    value, (reason,) = tune([*CSV, "task.path=d.csv"], {}, 3.0)
    assert (value, "have changed" in reason) == (3.0, True)


def test_trial_reruns_after_edit_of_code_named_only_in_search_space():
    for factor, result, expected in [(0, 1.0, 1.0), (0, 2.0, 1.0), (10, 3.0, 3.0)]:
        Path("mine.py").write_text(f"import gossip\nclass A(gossip.DPSGD):\n    FACTOR = {factor}\n")
        assert tune(["task=quadratic"], {"algorithm": "mine.py:A"}, result)[0] == expected


def test_legacy_trial_is_reused_until_its_data_changes():
    store_former_trial([*CSV, "task.path=d.csv"], 1.0)
    assert tune([*CSV, "task.path=d.csv"], {}, 2.0) == (1.0, [])
    write_table(period=3)
    assert tune([*CSV, "task.path=d.csv"], {}, 3.0)[0] == 3.0


@pytest.mark.parametrize(
    ("options", "is_kept"),
    [
        (["algorithm=random_walk"], False),
        (["algorithm=random_walk", "count_idle=true"], True),
        (CORRECTED, False),
        (["algorithm=fedavg"], True),
    ],
)
def test_legacy_trial_of_changed_algorithm_reruns_once_with_a_note(options, is_kept):
    store_former_trial(options, 1.0)
    value, reasons = tune(options, {}, 2.0)
    assert (value, len(reasons)) == ((1.0, 0) if is_kept else (2.0, 1))
    assert tune(options, {}, 3.0) == (value, [])


@pytest.mark.integration
def test_sweep_accepts_moved_data_file_and_rejects_edited_one(here):
    here("-m", *CSV, "hydra.sweep.dir=sweep", "task.path=d.csv", "seed=0")
    first = Path("sweep/0/metrics.jsonl").read_bytes()
    Path("d.csv").rename("moved.csv")
    here("-m", *CSV, "hydra.sweep.dir=sweep", "task.path=moved.csv", "seed=1,0")
    assert Path("sweep/1/metrics.jsonl").read_bytes() == first
    assert count_runs("sweep") == [2]
    write_table(period=3)
    Path("d.csv").replace("moved.csv")
    for seeds in ("seed=1,0", "seed=2,1,0"):
        with pytest.raises(SystemExit, match=r"the content of moved\.csv has changed"):
            here("-m", *CSV, "hydra.sweep.dir=sweep", "task.path=moved.csv", seeds)
    assert len(records.find(Path("sweep"))) == 2


@pytest.mark.integration
def test_runs_on_an_edited_file_are_never_pooled():
    groups = []
    for seed, period in enumerate([2, 2, 3]):
        write_table(period)
        config = make_config([*CSV, "task.path=d.csv"], seed=seed)
        run(config, Path(f"runs/{seed}"))
        groups.append(make_group_name(config))
    assert groups[0] == groups[1] != groups[2]
    assert count_runs("runs") == count_runs("runs", by="algorithm") == [1, 2]
    assert any("the content of d.csv differs" in note for note in compare("runs", figure=False).notes)


@pytest.mark.integration
def test_extending_legacy_sweep_separates_only_runs_of_corrected_algorithms(here):
    words = ["-m", *CSV, "task.path=d.csv", *CORRECTED, "objective=samples,workers", "hydra.sweep.dir=sweep"]
    words.remove("objective=samples")
    here(*words, "seed=0")
    make_former("sweep")
    with pytest.warns(UserWarning, match="corrected FedAvg under objective=samples since 1 of this sweep's jobs"):
        here(*words, "seed=0,1")
    assert count_runs("sweep") == [1, 1, 2]
    assert count_runs("sweep", by="algorithm", where={"objective": "samples"}) == [1, 1]


@pytest.mark.integration
def test_resumed_run_reports_changes_and_records_both_revisions():
    words, said = [*CSV, "task.path=d.csv", *CORRECTED, "checkpoint_every=2"], []
    run(make_config(words), Path("first"))
    shutil.copytree("first", "former")
    make_former("former")
    run(make_config(words, rounds=3, resume="former"), Path("mixed"), say=said.append)
    assert records.read(Path("mixed")).header["revisions"] == [0, REVISION]
    Path("d.csv").write_text(Path("d.csv").read_text().replace("6,", "5,"))
    run(make_config(words, rounds=3, resume="first"), Path("edited"), say=said.append)
    assert "later values are not comparable" in "".join(said)
    assert "the content of d.csv has changed" in "".join(said)


@pytest.mark.integration
def test_seeds_added_to_0_4_0_sweep_reuse_its_rescaled_warmup(here):
    def drop_length(header, status):
        del header["config"]["count_idle"]
        del header["config"]["cost"]["all_gradients"]
        status["overrides"].remove("rounds=300")

    words = ["task=quadratic", *QUIET, "cost=wan", "warmup_steps=10", "budget=simulated:1", "hydra.sweep.dir=sweep"]
    here("-m", "rounds=300", *words, "seed=0")
    make_former("sweep", drop_length)
    definition = json.loads(Path("sweep/sweep.json").read_text())
    definition["overrides"].remove("rounds=300")
    Path("sweep/sweep.json").write_text(json.dumps(definition))
    here("-m", *words, "seed=0,1")
    assert count_runs("sweep") == [2]


@pytest.mark.integration
def test_resumed_legacy_lora_run_keeps_its_identity():
    config = make_config(["task.lora={target_modules:[fc]}"])
    former, resumed, new = (compute_identity(config, Origin({}, revisions)) for revisions in ([1], [1, 2], [2]))
    assert former == resumed != new


def test_study_reuses_cached_results_until_data_changes():
    config = make_config([*CSV, "task.path=d.csv"])
    run(config, Path("runs/own-0123abcd/0"))
    assert find_place(Path("runs"), "own", config).name == "own-0123abcd"
    assert [remembered(Path("memory"), "a", lambda x=x: x, [config]) for x in (1, 2)] == [1, 1]
    write_table(period=3)
    assert find_place(Path("runs"), "own", config).name != "own-0123abcd"
    assert remembered(Path("memory"), "a", lambda: 3, [config]) == 3


@pytest.mark.parametrize(
    ("words", "count"),
    [
        ("", 0),
        ("algorithm=fedavg", 0),
        ("objective=samples faults=cut", 0),
        ("algorithm=fedavg faults=cut", 1),
        ("algorithm=slowmo faults=cut", 0),
        ("algorithm=slowmo algorithm.period=2 faults=cut", 1),
        ("objective=samples task/model=resnet task.model.norm=batch", 1),
        ("algorithm=fedavg task/model=resnet task.model.norm=batch", 1),
        ("algorithm=fedavg optimizer=adam", 0),
        ("algorithm=fedavg optimizer._target_=schedulefree.AdamWScheduleFree", 4),
        ("task=python task.path=mine.py partition=dirichlet", 2),
        ("task=python task.path=mine.py partition=iid", 0),
        ("task=csv task.path=a.tsv task.target=y", 1),
        ("task=csv task.path=a.csv task.target=y", 0),
        ("task.lora={target_modules:[fc]}", 1),
        ("task.model=transformers:folder", 1),
        ("task=shakespeare task.model=transformers:folder task.lora=2", 0),
        ("task=hf task.path=json task.kind=completion task.model=transformers:folder task.lora=2", 1),
        ("task=hf task.path=json task.kind=completion", 0),
        ("task=csv task.path=a.csv task.target=1", 1),
        ("task=csv task.path=a.csv task.target=1 task.header=false", 0),
        ("task=hf task.path=json task.target=null task.model=transformers:folder", 0),
        ("task=hf task.path=folder task.data_files=a.tsv", 2),
        ("algorithm=allreduce clock=asynchronous optimizer.weight_decay=0.1", 2),
        ("algorithm=allreduce clock=asynchronous optimizer=adam optimizer.weight_decay=0.1", 2),
        ("algorithm=allreduce clock=asynchronous optimizer=adamw optimizer.weight_decay=0.1", 1),
        ("algorithm=allreduce clock=asynchronous optimizer=muon", 1),
        ("algorithm=allreduce clock=asynchronous", 1),
        ("algorithm=allreduce optimizer.weight_decay=0.1", 0),
        ("clock=asynchronous optimizer.weight_decay=0.1", 0),
        ("algorithm=compressed_allreduce compressor=nearest", 1),
        ("algorithm=diloco compressor=nearest", 1),
        ("algorithm=diloco", 0),
        ("algorithm=choco compressor=nearest", 0),
        ("resume_average=true", 0),
        ("resume_average=true attack=label_flip", 1),
        ("cost=routed", 0),
        ("cost=routed cost.links.path=map.gml", 1),
        ("cost=routed algorithm=allreduce", 1),
        ("cost=wan algorithm=allreduce", 0),
        ("cost=wan algorithm=allreduce cost.average=direct", 1),
        ("cost=routed algorithm=allreduce algorithm.by=graph", 0),
    ],
)
def test_corrections_apply_only_to_affected_configs(words, count):
    assert len(find_corrections(make_config(words.split()))) == count


def test_only_mixed_buffers_with_a_server_have_corrected_traffic():
    def is_corrected(words):
        config = make_config(["task/model=resnet", *words.split()])
        return any("buffers=mix" in correction.subject for correction in find_corrections(config, since=8))

    assert is_corrected("algorithm=scaffold buffers=mix task.model.norm=batch")
    assert not is_corrected("algorithm=scaffold buffers=mix task.model.norm=group")
    assert not is_corrected("algorithm=scaffold task.model.norm=batch")
    assert not is_corrected("buffers=mix task.model.norm=batch")


COMPRESSED = ["task=quadratic", "algorithm=diloco", "compressor=topk", "compressor.ratio=0.5", *QUIET]


def test_corrected_report_keeps_the_identity_that_0_18_0_has_stored():
    config = {"algorithm": {"_target_": "gossip.DiLoCo", "compressor": {"_target_": "gossip.TopK", "ratio": 0.5}}}
    assert compute_identity(config) == compute_identity(config, Origin({}, [13])) == "a8425f1a2cdd51c8711d2ff5"


@pytest.mark.integration
def test_corrected_report_splits_no_row_and_mixes_no_methods(monkeypatch):
    def train(**options):
        algorithm = gossip.DiLoCo(compressor=gossip.TopK(0.5))
        return experiments.run(
            task="quadratic", algorithm=algorithm, n=3, progress=False, checkpoint_every=2, **options
        )

    with monkeypatch.context() as patch:
        patch.setattr("experiments.record.provenance.identity.REVISION", 12)
        earlier = train(folder="study", rounds=2)
    train(folder="study", rounds=2, seed=1)
    result = compare("study", figure=False)
    assert [row["runs"] for row in result.rows] == [2]
    assert "corrected" not in " ".join(result.notes)
    assert "earlier runs have wrong values" in " ".join(compare("study", y="train/compression", figure=False).notes)
    resumed = train(folder="longer", rounds=4, resume=earlier.folder)  # a Path
    assert resumed["round"] == 4
    assert "two methods" not in (resumed.folder / "run.json").read_text()


@pytest.mark.parametrize(("metric", "count"), [("eval/average/loss", 1), ("train/compression", 2)])
def test_corrected_report_repeats_only_the_trials_that_measure_it(metric, count, monkeypatch):
    ran = []

    def search():
        tuner = Tuner(Path("trials.jsonl"), metric, run=lambda jobs: ran.extend(jobs) or [1.0] * len(jobs))
        tuner.run_trials(COMPRESSED, [{"optimizer.lr": 0.1}], 2)

    with monkeypatch.context() as patch:
        patch.setattr("experiments.tuning.trials.REVISION", 12)
        search()
    search()
    assert len(ran) == count
