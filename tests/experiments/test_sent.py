"""What others send is data. A run's folder, a sweep, a cost file. A bad one is named and left out; nothing in it is executed,
resolved, followed or waited for."""

import json
import os

import pytest

from experiments import calibrate, compare
from experiments.config.sweeps import sweep
from experiments.record import files, records, writing
from tests.fuzz import folder as fuzzed
from tests.fuzz.__main__ import main as command


@pytest.fixture
def runs(tmp_path):
    fuzzed.template(tmp_path / "runs")
    return tmp_path / "runs"


def compared(root, capsys, *options):
    assert compare.main([str(root), "out=null", *options]) == 0
    said = capsys.readouterr()
    return said.out + said.err


def in_file(name, change):
    """Change a file of run 1, and give the record the digest of what it is then."""

    def altered(run):
        path = run / name
        path.write_bytes(change(path.read_bytes()))
        status = run / records.RUN
        try:
            told = json.loads(status.read_bytes())
            told["digest"] = records.digest_of((run / records.METRICS).read_bytes(), told)
            status.write_text(json.dumps(told))
        except ValueError, AttributeError, TypeError, RecursionError:
            pass

    return altered


def instead(make):
    """Something else in the place of metrics.jsonl."""

    def altered(run):
        (run / records.METRICS).unlink()
        make(run / records.METRICS)

    return altered


def line(old, new):
    return in_file(records.METRICS, lambda data: data.replace(old, new))


BAD = {
    "a pipe": (instead(os.mkfifo), "metrics.jsonl is a pipe"),
    "a link": (instead(lambda p: p.symlink_to("/etc/passwd")), "metrics.jsonl is a symbolic link"),
    "a device": (instead(lambda p: p.symlink_to("/dev/zero")), "metrics.jsonl is a symbolic link"),
    "a loop": (instead(lambda p: p.symlink_to(p)), "metrics.jsonl is a symbolic link"),
    "a folder": (instead(lambda p: p.mkdir()), "metrics.jsonl is a folder"),
    "huge": (lambda run: os.truncate(run / records.METRICS, 2**42), "bytes. The limit is"),
    "binary": (in_file(records.METRICS, lambda data: b"\x80\x02" + data), "line 1 is malformed"),
    "a mark of bytes": (in_file(records.METRICS, lambda data: b"\xef\xbb\xbf" + data), "line 1 is malformed"),
    "half": (lambda run: os.truncate(run / records.METRICS, 900), "were changed after the run"),
    "another digit": (
        lambda run: line(b'"bits": 10000000.0', b'"bits": 20000000.0') and _digit(run),
        "were changed after",
    ),
    "round null": (line(b'"round": 10', b'"round": null'), "round must be a number, got None"),
    "round a list": (line(b'"round": 10', b'"round": [1]'), "round must be a number, got [1]"),
    "round negative": (line(b'"round": 10', b'"round": -10'), "round must be a finite number >= 0, got -10"),
    "round missing": (line(b'"round": 10', b'"sound": 10'), "round must be a finite number >= 0, got None"),
    "round infinite": (line(b'"round": 10', b'"round": "Infinity"'), "round must be a finite number >= 0, got inf"),
    "round huge": (line(b'"round": 10', b'"round": ' + b"9" * 400), "beyond 2^63"),
    "NaN of Python": (line(b'"round": 10', b'"round": NaN'), "NaN is not allowed in JSON"),
    "text for a number": (line(b'"bits": 10000000.0', b'"bits": "=cmd()"'), "bits must be a number"),
    "a key twice": (line(b'"round": 10', b'"round": 10, "round": 20'), "has a duplicate key"),
    "a key that clears the screen": (line(b'"bits"', b'"\\u001b[2J"'), "the key '\\x1b[2J'"),
    "half of a pair": (line(b'"DPSGD"', b'"\\ud800"') and line(b"gossip.DPSGD", b"\\ud800"), "not valid UTF-8"),
    "config a list": (line(b'"config": {', b'"config": [], "c": {'), "config must be of type dict, got []"),
    "deep": (line(b'"clock": null', b'"clock": ' + b"[" * 1000 + b"]" * 1000), "more than 40 levels"),
    "deeper": (line(b'"clock": null', b'"clock": ' + b'{"a":' * 50000 + b"1" + b"}" * 50000), "more than 40 levels"),
    "status a list": (in_file(records.RUN, lambda data: b"[" + data + b"]"), "run.json is malformed"),
    "another status": (
        in_file(records.RUN, lambda data: data.replace(b'"done",', b'"great",')),
        "status must be one of running, done, failed, incompatible, diverged, interrupted, got 'great'",
    ),
    "done text": (
        in_file(records.RUN, lambda data: data.replace(b'"done": 20', b'"done": "20"')),
        "done must be a finite number >= 0, got '20'",
    ),
    "planned negative": (
        in_file(records.RUN, lambda data: data.replace(b'"planned": 20', b'"planned": -1')),
        "planned must be a finite number >= 0, got -1",
    ),
    "a reason of numbers": (
        in_file(records.RUN, lambda data: data.replace(b'"reason": null', b'"reason": 3')),
        "reason must be a string, got 3",
    ),
}


def _digit(run):
    path = run / records.METRICS
    path.write_bytes(path.read_bytes().replace(b'"bits": 10000000.0', b'"bits": 20000000.0'))


@pytest.mark.integration
@pytest.mark.parametrize("kind", BAD)
def test_corrupt_run_is_reported_and_skipped(runs, capsys, kind):
    change, reason = BAD[kind]
    change(runs / "1")
    said = compared(runs, capsys)
    assert f"note: {runs / '1'}: left out: " in said
    assert reason in said
    assert "Traceback" not in said
    assert [row.split()[1] for row in said.splitlines() if row.startswith(("DPSGD", "Choco", "dpsgd", "choco"))] == [
        "1",
        "1",
    ]
    assert "2 done, 1 unreadable" in sweep.summarize_sweep(runs)


@pytest.mark.integration
def test_missing_digest_is_accepted_only_in_legacy_records(runs):
    told = json.loads((runs / "1" / records.RUN).read_text())
    del told["digest"]
    (runs / "1" / records.RUN).write_text(json.dumps(told))
    with pytest.raises(ValueError, match="were changed after the run"):
        records.read(runs / "1")
    path = runs / "1" / records.METRICS
    path.write_text(path.read_text().replace(f'"format": {records.FORMAT}, ', ""))
    assert records.read(runs / "1").complete


@pytest.mark.integration
def test_run_metadata_is_escaped_in_terminal_html_and_csv(runs, capsys, monkeypatch):
    monkeypatch.setenv("FUZZ_SECRET", fuzzed.SECRET)
    for nasty in (
        "\x1b]0;title\x07",
        "<script>alert(1)</script>",
        "=cmd()",
        "${oc.env:FUZZ_SECRET}",
        "\u202eturned",
        "x" * 10**5,
    ):
        line(b"gossip.DPSGD", json.dumps(nasty)[1:-1].encode())(runs / "0")
        line(b'"dpsgd"', json.dumps(nasty).encode())(runs / "0")
        for form in ("text", "markdown", "csv"):
            said = compared(runs, capsys, f"format={form}")
            assert "\x1b" not in said
            assert "\u202e" not in said
            assert fuzzed.SECRET not in said
            assert max(map(len, said.splitlines())) < 2000
            assert form != "markdown" or "<script>" not in said
            assert form != "csv" or not any(row.startswith(("=", '"=')) for row in said.splitlines())
        fuzzed.shutil.rmtree(runs)
        fuzzed.template(runs)


@pytest.mark.integration
def test_long_names_with_common_prefix_get_distinct_labels(runs, capsys):
    line(b"gossip.DPSGD", b"x" * 300 + b"a")(runs / "0")
    line(b"gossip.DPSGD", b"x" * 300 + b"b")(runs / "1")
    for run in (runs / "0", runs / "1"):
        line(b'"choices": {"algorithm": "dpsgd"}', b'"choices": {}')(run)
    labels = [row["label"] for row in compare.compare(runs, figure=False).rows]
    assert len(set(labels)) == 3


@pytest.mark.integration
@pytest.mark.parametrize("make", [lambda p, out: p.symlink_to(out), lambda p, out: os.mkfifo(p)])
def test_saving_figure_replaces_link_without_writing_to_its_target(runs, tmp_path, capsys, make):
    outside = tmp_path / "outside"
    outside.write_text("untouched")
    make(runs / "compare.png", outside)
    assert compare.main([str(runs)]) == 0
    assert outside.read_text() == "untouched"
    assert (runs / "compare.png").read_bytes()[:4] == b"\x89PNG"
    assert not [p for p in runs.iterdir() if p.name.startswith(".compare")]


@pytest.mark.integration
def test_directory_symlinks_are_not_followed(runs, tmp_path):
    (tmp_path / "one").mkdir()
    (tmp_path / "one" / "in").symlink_to(runs)
    (runs / "1" / "up").symlink_to("..")
    with pytest.raises(ValueError, match="no runs in"):
        compare.find(tmp_path / "one")
    assert len(compare.find(runs)[0]) == 3


@pytest.mark.integration
def test_sweep_summary_does_not_resolve_interpolations_or_read_pipes(runs, tmp_path, monkeypatch):
    monkeypatch.setenv("FUZZ_SECRET", fuzzed.SECRET)
    writing.write_status(runs / "1", {"status": "failed", "reason": "a\n\x1b[2Jb ${oc.env:FUZZ_SECRET}", "planned": 3})
    (runs / "1" / ".hydra" / "overrides.yaml").write_text(fuzzed.BOMB)
    assert "�[2Jb ${oc.env:FUZZ_SECRET}" in sweep.summarize_sweep(runs)
    (runs / records.SWEEP).write_text('{"overrides": "x", "jobs": []}')
    assert "sweep.json has no list of overrides" in sweep.summarize_sweep(runs)
    (runs / records.SWEEP).unlink()
    os.mkfifo(runs / records.SWEEP)
    assert "sweep.json is a pipe" in sweep.summarize_sweep(runs)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("_target_: os.system\ncommand: touch {ran}", "work"),
        ("{{_target_: gossip.Cost, work: {{_target_: os.system, command: touch {ran}}}, links: {{}}}}", "os.system"),
        ("!!python/object/apply:os.system ['touch {ran}']", "could not determine a constructor"),
        (fuzzed.BOMB, "anchors"),
        ("[" * 1500, "not a valid cost file"),
        ("{{_target_: gossip.Cost, work: {{_target_: gossip.work.Constant, seconds: '${{oc.env:HOME}}'}}, "
         "links: {{_target_: gossip.Links, latency: 1}}}}", "seconds is not a number"),
        ("{{_target_: gossip.Cost, work: {{_target_: gossip.work.Constant, seconds: 1}}, "
         "links: {{_target_: gossip.Links, latency: .nan}}}}", "latency is not a number"),
    ],
)  # fmt: skip
def test_unsafe_cost_file_is_rejected_without_executing_it(tmp_path, text, reason):
    path = tmp_path / "cost.yaml"
    path.write_text(text if text == fuzzed.BOMB else text.format(ran=tmp_path / "ran"))
    with pytest.raises(ValueError, match="is not a valid cost file") as caught:
        calibrate.read(str(path))
    assert reason in str(caught.value)
    assert not (tmp_path / "ran").exists()


def test_failed_atomic_write_keeps_the_original_file(tmp_path):
    def full(file):
        file.write(b"half")
        raise OSError(28, "No space left on device")

    (tmp_path / "a").write_text("before")
    with pytest.raises(OSError, match="No space left"):
        files.write_atomically(tmp_path / "a", full)
    assert {p.name: p.read_text() for p in tmp_path.iterdir()} == {"a": "before"}


@pytest.mark.integration
@pytest.mark.parametrize("trials", [30, pytest.param(400, marks=pytest.mark.slow)])
def test_fuzzing_run_folders_finds_no_failures(trials):
    assert fuzzed.fuzz(trials, seed=1) == []


@pytest.mark.integration
def test_fuzz_command_reports_passed_trials(capsys):
    assert command(["folder", "trials=2"]) == 0
    assert capsys.readouterr().out.strip() == "folder: 2 of 2 trials held"
