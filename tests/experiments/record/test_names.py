"""Names, labels and fields say what ran and what a sweep varies."""

import dataclasses
import json
import subprocess

import pytest
import torch

import gossip
import graphs
from experiments._migrations.former_records import upgrade_header
from experiments.comparison.comparison import compare
from experiments.config import options
from experiments.config.sweeps import sweep
from experiments.jobs import job
from experiments.record import names, records, writing
from experiments.record.provenance.effective import uses_graph
from experiments.record.provenance.python_objects import describe_object


def config(*words):
    return options.make_config(["n=4", "rounds=2", "task=quadratic", "track=off", "progress=false", *words])


def write(folder, *words):
    """A record of this config, with the choices that the command would store."""
    choices = {
        "algorithm": "dpsgd",
        "compressor": "identity",
        "topology": "ring",
        "weights": "auto",
        "schedule": "static",
    }
    choices |= {key: value for key, value in (word.split("=") for word in words) if key in choices}
    with writing.Writer(folder / "_".join(words), writing.make_header(config(*words), choices=choices)) as record:
        record.log({"round": 2, "eval/average/loss": 1.0})


def labels(folder, **more):
    return sorted(row["label"] for row in compare(folder, figure=False, **more).rows)


@pytest.mark.parametrize(
    ("words", "name"),
    [
        ("algorithm=choco compressor=topk optimizer.lr=0.8", "Choco TopK ring n4 optimizer.lr=0.8 seed0"),
        ("algorithm=choco compressor=identity seed=3", "Choco ring n4 compressor=identity seed3"),
        ("compressor=sign", "DPSGD ring n4 (compressor=sign unused) seed0"),
        ("schedule=one_peer_exponential", "DPSGD one_peer_exponential n4 seed0"),
        ("schedule=shuffled", "DPSGD shuffled(one_peer_exponential) n4 seed0"),
        ("schedule=matchings topology=path", "DPSGD matchings(path) n4 seed0"),
        ("weights=metropolis", "DPSGD ring n4 weights=metropolis seed0"),
        ("algorithm=allreduce", "AllReduce n4 seed0"),
        ("algorithm=diloco topology=path", "DiLoCo n4 (topology=path unused) seed0"),
        ("algorithm=slowmo algorithm.period=4", "SlowMo ring n4 algorithm.period=4 seed0"),
    ],
)
def test_run_name_shows_the_used_components_and_varied_overrides(words, name):
    assert names.run_name(config(*words.split()), words.split()) == name


def test_tags_and_groups_leave_out_what_is_not_used():
    one_peer = config("schedule=one_peer_exponential", "compressor=sign")
    assert names.make_tags(one_peer)[:2] == ["DPSGD", "one_peer_exponential"]
    assert names.make_group_name(one_peer) == names.make_group_name(
        config("schedule=one_peer_exponential", "topology=path", "seed=1")
    )
    assert names.make_group_name(one_peer).startswith("DPSGD one_peer_exponential n4 lr")


def test_long_names_are_cut_and_stay_distinct():
    first, second = (names.run_name(config(), [f"task.path={'a' * 200}{end}"]) for end in "12")
    assert (len(first), first[-6:]) == (names.MAX_LENGTH, " seed0")
    assert first != second


def test_the_varied_options_are_those_with_several_values(tmp_path):
    given = [
        "n=4",
        "optimizer.lr=0.1,0.8",
        "++compressor.ratio=interval(0,1)",
        "task.hidden=[1,2]",
        "clip=1e0",
        "seed=0,1",
    ]
    (tmp_path / "sweep.json").write_text(json.dumps({"overrides": [*given, "seed=2"]}))
    own = ["n=4", "optimizer.lr=0.8", "++compressor.ratio=0.3", "task.hidden=[1,2]", "clip=1.0", "seed=2"]
    assert sweep.find_varied_overrides(tmp_path, own) == ["optimizer.lr=0.8", "++compressor.ratio=0.3"]


def test_uses_graph_is_true_exactly_if_the_graph_affects_the_result():
    classes = [c for name in gossip.algorithms.__all__ if dataclasses.is_dataclass(c := getattr(gossip, name))]
    methods = [cls() for cls in classes if cls.averages_all] + [gossip.DPSGD()]
    b = torch.linspace(0, 1, 4 * 64).view(4, 64).sin()
    for method in [*methods, gossip.AllReduce(by="neighbours"), gossip.SlowMo(period=2)]:
        ring, path = (
            [*gossip.simulate(lambda x, *_: x - b, method, graph, 3, x0=torch.ones(64))][-1]
            for graph in (graphs.ring(4), graphs.path(4))
        )
        same = torch.equal(ring.x, path.x) and ring.bits == path.bits
        assert uses_graph({"algorithm": describe_object(method)}) != same, method


@pytest.mark.integration
def test_labels_name_the_graph_that_ran(tmp_path):
    for topology in ("topology=ring", "topology=path"):
        for other in ("algorithm=dpsgd", "algorithm=allreduce", "schedule=one_peer_exponential"):
            write(tmp_path, topology, other)
    expected = ["allreduce", "dpsgd one_peer_exponential", "dpsgd path", "dpsgd ring"]
    assert labels(tmp_path) == labels(tmp_path, by="algorithm,topology") == expected
    assert labels(tmp_path, by="topology") == ["no graph", "one_peer_exponential", "path", "ring"]
    assert labels(tmp_path, by="algorithm,topology,schedule")[:2] == expected[:2]
    assert labels(tmp_path, by="topology", where={"topology": "one_peer_exponential"}) == ["one_peer_exponential"]
    result = compare(tmp_path, baseline="allreduce ring", figure=False)
    assert {row["runs"] for row in result.rows} == {1}  # equal runs are no repetitions
    assert not any("left out" in note for note in result.notes)


@pytest.mark.integration
def test_labels_name_a_schedule_on_a_topology_and_no_unused_compressor(tmp_path):
    for words in ("schedule=static", "schedule=matchings", "schedule=one_peer_exponential"):
        write(tmp_path / "a", words)
    assert labels(tmp_path / "a") == ["dpsgd matchings", "dpsgd one_peer_exponential", "dpsgd static"]
    assert labels(tmp_path / "a", by="topology") == ["matchings(ring)", "one_peer_exponential", "ring"]
    for algorithm in ("dpsgd", "choco"):
        for compressor in ("topk", "sign"):
            write(tmp_path / "b", f"algorithm={algorithm}", f"compressor={compressor}")
    assert labels(tmp_path / "b") == ["choco sign", "choco topk", "dpsgd"]
    assert labels(tmp_path / "b", by="compressor") == ["identity", "sign", "topk"]


@pytest.mark.integration
def test_an_unused_topology_still_counts_where_faults_or_costs_depend_on_it(tmp_path):
    for topology in ("topology=ring", "topology=path"):
        write(tmp_path, topology, "algorithm=allreduce", "faults=kill")
    assert len(labels(tmp_path)) == 2


@pytest.mark.integration
def test_a_record_has_gamma_gap_and_the_users_commit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false"]
    for words in (["init"], ["commit", "--allow-empty", "-m", "Begin"], ["rev-parse", "HEAD"]):
        commit = subprocess.run([*git, *words], capture_output=True, text=True, check=True).stdout.strip()
    cases = {
        "algorithm=choco compressor=sign": (
            gossip.prepare(gossip.Choco(compressor=gossip.Sign()), graphs.ring(4), 9).gamma,
            2 / 3,
        ),
        "schedule=one_peer_exponential": (None, 1.0),
        "algorithm=allreduce": (None, None),
    }
    for number, (words, (gamma, gap)) in enumerate(cases.items()):
        job.run(config(*words.split()), tmp_path / str(number))
        run = records.read(tmp_path / str(number))
        assert [run.fields[key] for key in ("gamma", "spectral_gap", "git_commit")] == [
            gamma,
            pytest.approx(gap),
            commit,
        ]
        newer = ("gamma", "spectral_gap", "effective_gap", "user_git")
        former = {key: value for key, value in run.header.items() if key not in newer}
        assert records.fields_of(upgrade_header(former | {"format": 2})) == {
            "gamma": None,
            "spectral_gap": pytest.approx(gap),
            "effective_gap": None,
            "git_commit": None,
        }


@pytest.mark.integration
def test_a_record_of_a_later_format_is_refused(tmp_path):
    writing.Writer(tmp_path, writing.make_header({}) | {"format": records.FORMAT + 1}).finish()
    with pytest.raises(ValueError, match=f"This version reads formats up to {records.FORMAT}. Update"):
        records.read(tmp_path)


@pytest.mark.parametrize(
    ("words", "digest"),
    [
        ("", "9100eee8"),
        ("scheduler=cosine algorithm=choco compressor=sign optimizer=momentum schedule=matchings", "50828e8f"),
        ("task=cifar10 task.model=resnet20", "9585a61e"),
        ("task=quadratic", "95a419f8"),
    ],
)
def test_groups_keep_their_names_when_the_config_gets_new_keys(words, digest):
    """A new key needs an entry in `NEWER_KEYS`."""
    assert names.make_group_name(options.make_config(words.split())).endswith(digest)
    assert not names.make_group_name(options.make_config([*words.split(), "warmup_steps=3"])).endswith(digest)
