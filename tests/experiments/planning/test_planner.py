"""The planner: its seconds are those of the timeline, its choice is that of trying everything, and its file runs as it stands."""

import functools
import json
import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
import yaml

import gossip
import graphs
from experiments import calibrate
from experiments import plan as command
from experiments.config.cost_file import exchange_seconds
from experiments.planning.candidates import BASELINES, METHODS, Candidate, every, made_graphs, named_graphs
from experiments.planning.check import check
from experiments.planning.found import Found
from experiments.planning.pilot import LAG, Reached, Target, _silence_lag_warnings, built, pilot, reached
from experiments.planning.planner import entries, plan
from experiments.planning.processor import busy
from experiments.planning.report import PARTS, Plan, mixing, scaled, wrapped
from experiments.planning.search import Search
from experiments.planning.sources import cost_options
from experiments.runners.processes import launch
from tests.support import slow_unless

QUADRATIC = ("task=quadratic", "n=4", "track=off", "progress=false", "optimizer.lr=0.1")
WAN = gossip.Cost(gossip.work.Constant(0.01), gossip.Links(latency=0.01, nic=1e5))


@pytest.mark.parametrize("words", [("topology=ring",), ("topology=complete",), ("schedule=one_peer_exponential",)])
def test_replayed_round_time_matches_timeline(words):
    search = Search(WAN, Target(0.9))
    sent = search.messages(Candidate("", "", (*QUADRATIC, *words)))
    schedule = {"ring": graphs.ring(4), "complete": graphs.complete(4)}.get(
        words[0][9:], graphs.one_peer_exponential(4)
    )
    for steps, overlap in ((1, False), (4, False), (4, True)):
        expected = gossip.seconds_per_round(WAN, schedule, sent.largest, local_steps=steps, overlap=overlap)
        assert sent.per_round(WAN, steps, overlap) == pytest.approx(expected, rel=1e-9)


@pytest.mark.slow
def test_overlap_does_not_hide_exchange_cpu_time():
    search = Search(WAN, Target(0.9), exchange={"D-PSGD": 0.1, "CHOCO, signs": 0.3})
    for method, seconds in (("CHOCO, block signs", 0.3), ("all-reduce", 0.1)):  # the file of an earlier release
        sent = search.messages(Candidate(method, "", (*QUADRATIC, "topology=ring")))
        assert sent.per_round(WAN, 4, True) == pytest.approx(4 * 0.01 + seconds)
        assert sum(sent.parts(WAN, 4, True).values()) == pytest.approx(4 * 0.01 + seconds)
    loose = search.messages(Candidate("AD-PSGD", "", (*QUADRATIC, "recipe=dpsgd", "clock=asynchronous")))
    assert loose.per_round(WAN, 4) == pytest.approx(4 * 0.01 + 0.1)  # every worker makes four steps and an exchange


def test_exchange_cpu_time_is_measured_for_every_method(tmp_path, monkeypatch):
    monkeypatch.setattr("experiments.planning.processor.SECONDS", 0.0)
    transport = gossip.connect(0, 1, f"file://{tmp_path}/store")
    found = busy(0, transport, ("task=quadratic", "n=1"), step=0.01)
    gossip.disconnect()
    assert found.keys() == METHODS.keys() | BASELINES.keys()
    assert min(found.values()) == found["D-PSGD"] > 0


def test_round_time_breakdown_adds_up_and_includes_straggler_wait():
    slow = gossip.Cost(gossip.work.Slow(gossip.work.Constant(0.01), 5, (1,)), gossip.Links(latency=0.001))
    sent = Search(slow, Target(0.9)).messages(Candidate("", "", (*QUADRATIC, "topology=ring")))
    parts = sent.parts(slow)
    assert sum(parts.values()) == pytest.approx(sent.per_round(slow))
    assert parts["steps"] == pytest.approx(0.02)  # the mean of 10, 50, 10 and 10 ms
    assert parts["waiting"] == pytest.approx(0.05 - 0.021)  # for the straggler, which never waits itself


def test_nobody_waits_for_a_straggler_in_ad_psgd():
    """Without delays, workers of 10, 50, 10 and 10 ms make 1/0.01 + 1/0.05 + … = 320 gradients a second; 4 are a round."""
    slow = gossip.Cost(gossip.work.Slow(gossip.work.Constant(0.01), 5, (1,)))
    search = Search(slow, Target(0.9))
    loose = search.messages(Candidate("", "", (*QUADRATIC, "recipe=dpsgd", "clock=asynchronous")))
    assert loose.per_round(slow) == pytest.approx(4 / 320, rel=0.03)
    assert loose.per_round(slow, 4) == pytest.approx(16 / 320, rel=0.03)
    late = gossip.Cost(slow.work, gossip.Links(latency=0.005))
    assert loose.parts(late)["messages"] > 0


@pytest.mark.slow
def test_asynchronous_candidates_are_included_only_with_stragglers(monkeypatch):
    monkeypatch.setattr("experiments.planning.planner.METHODS", {"D-PSGD": METHODS["D-PSGD"]})
    for factor in (1, 5):
        search = Search(gossip.Cost(gossip.work.Slow(gossip.work.Constant(0.01), factor, (1,))), Target(0.9))
        search._exact, search.factor = {1: Reached(10, 1)}, {1: 1.0}
        found = {f.candidate.name: f for f in entries(search, QUADRATIC, 4)}
        assert ("AD-PSGD, ring" in found) == (factor > 1)
        assert "AD-PSGD, ring, overlap" not in found
    assert 'clock="live"' in wrapped(found["AD-PSGD, ring"])
    assert found["AD-PSGD, ring"].per_round < found["D-PSGD, ring, overlap"].per_round / 3


def test_options_that_rule_out_a_method_leave_the_others(monkeypatch):
    monkeypatch.setattr("experiments.planning.planner.METHODS", {"D-PSGD": METHODS["D-PSGD"]})
    search = Search(gossip.Cost(gossip.work.Slow(gossip.work.Constant(0.01), 5, (1,))), Target(0.9))
    search._exact, search.factor = {1: Reached(10, 1)}, {1: 1.0}
    assert {f.candidate.method for f in entries(search, (*QUADRATIC, "nonfinite=skip"), 4)} == {
        "D-PSGD",
        "all-reduce",
        "parameter server",
    }
    assert "clock=asynchronous cannot be used with nonfinite=skip" in search.refused["AD-PSGD, ring"]


def test_run_with_nan_metric_does_not_reach_target():
    rows = [{"round": k, "megabytes": 0, "eval/average/accuracy": a} for k, a in enumerate((0.1, math.nan))]
    assert reached(rows, Target(0.9)) == Reached()
    assert reached(rows[:1], Target(0.05)).rounds == 0


def test_plan_lists_candidates_tied_with_the_best():
    def found(name, *rounds):
        candidate, sent = Candidate(name, "", ()), SimpleNamespace(n=4, parts=lambda *_: dict.fromkeys(PARTS, 0.1))
        return Found(candidate, sent, 0.3, 1, tuple(Reached(k, 1.0) for k in rounds))

    close, far, once = found("close", 104, 108, 100, 96), found("far", 200, 210), found("once", 101)
    table = Plan((found("first", 95, 105, 98, 102), close, far, once), (), WAN, Target(0.9), 11, {})
    assert table.tied() == ["close", "once"]
    assert str(table).endswith("May be as fast as first: close; once. To tell them apart, increase seeds=.")
    assert Plan((found("first", 100), far), (), None, Target(0.9), 3, {}).tied() == []


def test_a_pilot_that_diverges_does_not_end_the_search():
    options = (*QUADRATIC, "recipe=choco_sign", "optimizer.lr=1e30")
    assert pilot(Candidate("", "", options).config(), Target(1e-9, "eval/average/distance")) == Reached()


def test_plotted_mixing_matrix_has_the_edges_of_all_rounds():
    one_peer = Candidate("", "one-peer exponential", (*QUADRATIC, "schedule=one_peer_exponential"))
    assert ((mixing(one_peer) > 0).sum(1) == 3).all()  # itself, and the workers one and two places on


def test_cost_file_override_uses_an_absolute_path(tmp_path, monkeypatch):
    (tmp_path / "my hosts").mkdir()
    monkeypatch.chdir(tmp_path / "my hosts")
    options = cost_options("cost.yaml", (), tmp_path, print)
    assert Candidate("", "", tuple(options)).config()["cost"]["path"] == str(tmp_path / "my hosts" / "cost.yaml")


def test_links_file_sets_worker_count_and_link_costs(tmp_path):
    (tmp_path / "links.csv").write_text("0,1,0.02,1e6\n1,2,0.05,1e6\n")
    options = cost_options(str(tmp_path / "links.csv"), ("cost.work.seconds=0.01",), tmp_path, print)
    config = Candidate("", "", (*QUADRATIC, *options)).config()
    assert config["n"] == 3
    assert gossip.links.table(config["cost"]["links"]["path"]).message(2, 1, 1e6) == pytest.approx(1.05)


def test_check_rejects_invalid_rounds_or_seconds(tmp_path):
    runs = [{"name": "a", "options": [], "rounds": 8, "seconds": 0}]
    (tmp_path / "plan.json").write_text(json.dumps({"target": 0.9, "metric": "error", "runs": runs}))
    with pytest.raises(ValueError, match="rounds and seconds must be positive"):
        check(tmp_path)


@pytest.fixture(scope="module")
def planned():
    return plan(QUADRATIC, WAN, Target(0.05, "eval/average/distance"), local_steps=(1, 4), seeds=1)


@pytest.mark.integration
@pytest.mark.parametrize("part", [slow_unless(part == 0, part) for part in range(12)])
def test_winner_matches_exhaustive_search(planned, part):
    """Without bounds and limits, every candidate at every number of local steps; a twelfth of them in each case."""
    target, seconds = planned.target, {}
    search = Search(WAN, target, local_steps=(1, 4))
    base = (*QUADRATIC, "cost=none")
    search.exact(base)
    candidates = [c for method in METHODS for c in every(base, method, named_graphs(4), {})]
    for entry in search.entries(candidates)[part::12]:
        config = entry.candidate.config(evaluate_every=max(1, round(entry.least / 8)))
        seconds[entry.candidate.name] = entry.per_round * pilot(config, target).rounds
    assert planned.found[0].seconds <= 1.02 * min(seconds.values())


def test_every_baseline_is_in_the_table_with_the_fastest_average(planned):
    assert [f.candidate.method for f in planned.baselines] == list(BASELINES)
    for f in planned.baselines:
        config = Candidate("", "", tuple(f.candidate.words()), local_steps=f.candidate.local_steps).config()
        assert config["algorithm"] == f.candidate.config()["algorithm"]
        if f.candidate.method not in ("DiLoCo, 8 bits", "DiLoCo, 4 bits", "parameter server"):
            assert config["algorithm"]["by"] == "direct"
        known = {"gossip": gossip, "graphs": graphs, "torch": torch, "functools": functools}
        algorithm = eval(wrapped(f).partition("(optimizer, ")[2].partition(", graphs.")[0], known)
        assert type(algorithm).__name__ == config["algorithm"]["_target_"].removeprefix("gossip.")
    exact = planned.baselines[0]
    fastest = gossip.seconds_per_round(WAN, graphs.ring(4), exact.messages.averaged, all_reduce="fastest")
    assert exact.per_round == pytest.approx(fastest)
    assert fastest < gossip.seconds_per_round(WAN, graphs.ring(4), exact.messages.averaged, all_reduce="ring") / 2


@pytest.mark.parametrize("method", ["DiLoCo, 8 bits", "DiLoCo, 4 bits"])
def test_compressed_diloco_is_tried_with_both_hops_overlapped(method, monkeypatch):
    # Only a run without overlap uses this size.
    monkeypatch.setattr("gossip.algorithms.local_updates.diloco.SMALLEST_PIECE", 1)
    monkeypatch.setattr(Search, "least", {4: 10.0})
    search = Search(gossip.Cost(gossip.work.Constant(1.0), gossip.Links(latency=1.5)), None)
    search.factor[4] = 1.0
    plain, overlapped = search.entries([Candidate(method, "", (*BASELINES[method].options, *QUADRATIC))])
    assert (overlapped.candidate.overlap, overlapped.per_round) == (True, pytest.approx(4))
    assert plain.per_round >= 7


def test_the_plan_says_when_gossip_does_not_win(planned):
    first = min(planned.baselines, key=lambda f: f.seconds)
    for factor, wins in ((0.01, False), (100, True)):
        table = str(replace(planned, found=tuple(replace(f, luck=factor) for f in planned.found)))
        assert (f": {first.candidate.name}. It averages over all workers: gossip does not win" in table) == wins
        assert ("gossip does not win" in table) == wins
        assert ("DiLoCo was tried with one outer optimizer only" in table) != wins


def test_table_has_what_the_pilots_measured(planned):
    entry = replace(planned.found[0], reached=(Reached(10, 1.0), Reached(14, 1.4)), luck=0.5)
    changed = replace(planned, found=(entry,), warnings=("γ is too large",))
    row = changed.rows()[0]
    assert [row[key] for key in ("rounds", "megabytes", "seeds")] == pytest.approx([12, 1.2, 2])
    assert row["seconds"] == pytest.approx(12 * entry.per_round)
    head, line, *_, last = str(changed).splitlines()
    assert (head.split()[-1], line.split()[-2:]) == ("seeds", ["1.2", "2"])
    leader = replace(entry, luck=1e-9, reached=(Reached(10, 1.0), Reached(20, 2.0), Reached(30, 3.0)))
    assert f"{15 * entry.per_round:.3g} s with 2 seeds" in str(replace(planned, found=(leader, entry)))
    assert last == f"warning for {changed.best.candidate.name}: γ is too large"


@pytest.mark.parametrize(("gamma", "count"), [(1.0, 1), (0.05, 0)])
def test_candidate_has_the_warnings_of_its_run(gamma, count):
    def lagging(config, target, cost):
        with _silence_lag_warnings():
            LAG.warning("It lags.")
        return Reached(1, 1)

    options = (
        "algorithm=choco",
        "compressor=topk",
        "compressor.ratio=0.1",
        f"algorithm.gamma={gamma}",
        "topology=ring",
    )
    candidate, search = Candidate("CHOCO", "ring", (*QUADRATIC, *options)), Search(WAN, None, pilot=lagging)
    assert ["beyond the stability limit" in text for text in search.list_warnings(candidate)] == [True] * count
    search.run(candidate, 0, 10, 10)
    assert search.list_warnings(candidate)[count:] == ["It lags."]


def test_scaled_multiplies_latency_or_compute_time():
    cost = gossip.Cost(links=gossip.Links(latency=torch.tensor([[0.0, 0.2], [0.4, 0.0]])))
    assert scaled(cost, "latency", 0.5).links.message(1, 0, 0) == pytest.approx(0.2)
    assert scaled(cost, "compute", 3.0, n=2).compute(torch.tensor([1]), torch.tensor([0])).item() == pytest.approx(3.0)


def test_graphs_are_made_only_where_links_or_workers_differ():
    assert not made_graphs(WAN.links, 4, 1e5, [0.01] * 4)
    table = [[0.0 if i == j else 0.01 * (1 + abs(i - j)) for j in range(6)] for i in range(6)]
    made = made_graphs(gossip.Links(latency=table), 6, 1e5, [0.01] * 6)
    assert all(t.n == 6 and t.connected for t in made.values())
    assert len(made) >= 4
    assert made["directed ring along the links"].directed


def test_plan_command_writes_a_recipe_that_train_accepts(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("experiments.planning.search.FACTORS", {1.0: 1.0})
    words = ["links=wan", "cost.work.seconds=0.01", "target=0.05", "metric=eval/average/distance", "steps=1", "seeds=1"]
    assert command.main([*words, *QUADRATIC, "--explain", f"out={tmp_path}"]) == 0
    printed = capsys.readouterr().out
    assert "all-reduce" in printed
    assert "gossip.wrap(optimizer, gossip." in printed
    assert (tmp_path / "plan.png").stat().st_size > 10_000
    from experiments.config.cli.command_line import translate_arguments as read
    from experiments.train import CONF

    options = read([f"recipe={tmp_path / 'planned.yaml'}"], CONF)
    assert options == yaml.safe_load((tmp_path / "planned.yaml").read_text())
    assert Candidate("", "", tuple(options)).config()["n"] == 4


def _links(**changed):
    table = {"latency": [[0.0 if i == j else 0.01 for j in range(4)] for i in range(4)], "bandwidth": 1e6, "nic": 1e7}
    rest = {"crowding": 0.0, "burst": 0.0, "per_message": 0.0, "handshake": False}
    links = {"_target_": "gossip.Links", **table, **rest, **changed}
    work = {"_target_": "gossip.work.Constant", "seconds": 0.01}
    return yaml.safe_dump({"_target_": "gossip.Cost", "work": work, "links": links})


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"bandwidth": 0.0}, r"bandwidth must be > 0 bytes per second, got 0.0"),
        (
            {"bandwidth": [[float((i, j) != (0, 1)) for j in range(4)] for i in range(4)]},
            "bandwidth must be > 0 bytes per second, got 0.0 from worker 0 to 1",
        ),
        ({"latency": math.nan}, "latency is not a number"),
        (
            {"latency": [[0.01 if i // 2 == j // 2 else math.inf for j in range(4)] for i in range(4)]},
            "The links split the hosts into 2 components: host 0 has no two-way connection to 2, 3",
        ),
    ],
    ids=["0", "0 for one", "NaN", "disconnected"],
)
def test_invalid_links_print_an_error(changed, said, capsys, tmp_path):
    (tmp_path / "cost.yaml").write_text(_links(**changed))
    words = [f"links={tmp_path / 'cost.yaml'}", "target=0.05", "metric=eval/average/distance", f"out={tmp_path}"]
    assert command.main([*words, *QUADRATIC]) == 2
    assert said in capsys.readouterr().err


def test_the_cost_file_keeps_the_processor_time_of_exchanges(tmp_path):
    path = tmp_path / "cost.yaml"
    path.write_text(_links() + yaml.safe_dump({"exchange": {"D-PSGD": 0.002}}))
    assert calibrate.read(str(path)).links.nic == 1e7
    assert exchange_seconds(str(path)) == {"D-PSGD": 0.002}
    path.write_text(_links() + yaml.safe_dump({"exchange": {"D-PSGD": "long"}}))
    with pytest.raises(ValueError, match="D-PSGD is not a number"):
        calibrate.read(str(path))


def test_plan_supports_partially_connected_hosts():
    """The links form a star, so an all-reduce cannot go round the ring 0 → 1 → 2 → 3 → 0, and takes its edges."""
    table = [[0.01 if 0 in (i, j) else math.inf for j in range(4)] for i in range(4)]
    cost = gossip.Cost(gossip.work.Constant(0.01), gossip.Links(latency=table))
    found = plan(QUADRATIC, cost, Target(0.05, "eval/average/distance"), local_steps=(1,), seeds=1)
    assert found.best.seconds < math.inf
    seconds = {f.candidate.name: f.seconds for f in found.baselines}
    assert max(seconds["all-reduce"], seconds["parameter server"]) < math.inf
    assert "all-reduce" not in found.refused


def test_host_failure_during_measurement_is_reported(monkeypatch, capsys, tmp_path):
    def lost(*_, **__):
        raise gossip.PeerError("worker 2 is gone [gloo/transport/tcp/pair.cc:553]")

    monkeypatch.setattr(launch, "run_processes", lost)
    assert command.main(["links=measure", "target=0.9", *QUADRATIC, f"out={tmp_path}"]) == 2
    told = capsys.readouterr().err
    assert "A host failed while steps and links were being measured (worker 2 is gone). A plan needs" in told


@pytest.mark.parametrize(
    ("waits", "said"),
    [
        (
            "0,1,0.01\n2,3,0.8\n3,2,0.1\n",
            "Worker 2 waited 0.8 s for worker 3, the longest wait of all. That link or that worker",
        ),
        ("", "error is 0.5 at that point. Links or workers may be slower than the plan assumed"),  # an all-reduce
    ],
)
def test_check_explains_a_run_slower_than_predicted(waits, said, monkeypatch, tmp_path):
    """The plan was told a tenth of the seconds that the run takes."""
    run = {"name": "a", "options": [*QUADRATIC, "local_steps=4"], "rounds": 4, "seconds": 0.1}
    (tmp_path / "plan.json").write_text(json.dumps({"target": 0.5, "metric": "error", "runs": [run]}))

    def ran(config, place):
        assert config["local_steps"] == 4
        place.mkdir(parents=True)
        (place / "waits.csv").write_text(f"process,for,seconds\n{waits}")

    monkeypatch.setattr("experiments.planning.check.run", ran)
    rows = [{"round": 0, "seconds": 0.0, "error": 1.0}, {"round": 4, "seconds": 1.0, "error": 0.5}]
    monkeypatch.setattr("experiments.planning.check.records.read", lambda place: SimpleNamespace(rows=rows))
    told: list[str] = []
    ((_, predicted, measured),) = check(tmp_path, told.append)
    assert (predicted, measured) == (0.1, 1.0)
    assert said in told[0]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["target=0.9"], "links=… is missing"),
        (["links=wan"], "target=… is missing"),
        (["links=moon", "target=0.9"], "links=moon is unknown"),
        (["links=wan", "target=high"], "target must be a finite number, got 'high'"),
        (
            ["links=wan", "target=0", "metric=eval/average/distance", "cost.work.seconds=1", "rounds=3", *QUADRATIC],
            "not reached",
        ),
        (["links=wan", "target=0.9", "cost.work.seconds=1", "rounds=3", *QUADRATIC], "is not measured by this task"),
        (["check", "nowhere"], "Cannot read a plan"),
        (["links=wan", "target"], "target has no value"),
        (["links=wan", "target=0.9", "steps=1,0"], "steps must be an integer >= 1, got '0'"),
        (["links=wan", "target=0.9", "cost.work.seconds=1", "optimizer=adamww"], "Did you mean adamw"),
        (["links=wan", "target=0.9", "cost.work.seconds=1", "n=1"], "n=1 has no links"),
        (
            ["links=wan", "target=100", "metric=eval/average/distance", "cost.work.seconds=1", *QUADRATIC],
            "reached before the first round",
        ),
    ],
)
def test_invalid_plan_arguments_print_an_error(words, said, capsys, tmp_path):
    assert command.main([*words, *([f"out={tmp_path}"] if words[0] != "check" else [])]) == 2
    assert said in capsys.readouterr().err


def test_a_later_plan_reads_the_data_again(tmp_path, monkeypatch):
    def stop(search, base):
        raise InterruptedError(built(Candidate("", "", base).config()).task.size)

    monkeypatch.setattr(Search, "exact", stop)
    options = "task=text", f"task.path={tmp_path / 'a.txt'}", "task.context=4", "partition=iid", "n=2", "batch=2"
    sizes = []
    for length in (400, 800):
        (tmp_path / "a.txt").write_text("ab" * length)
        with pytest.raises(InterruptedError) as stopped:
            plan(options, WAN, Target(0.9))
        sizes += stopped.value.args
    assert sizes[1] > sizes[0]
