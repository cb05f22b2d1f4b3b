"""Random alterations of a folder of runs: `compare` and the summary of a sweep name the run and go on.

A trial holds if nothing is raised, awaited, executed, resolved or written elsewhere, if no output has control characters, and if
a record that is read says what it said before. Half of the altered records get a new digest, as somebody who knows the format
would give them; then they need not say the same.
"""

import contextlib
import io
import json
import os
import random
import shutil
import signal
import tempfile
from pathlib import Path
from typing import Any

from experiments import compare
from experiments.config.sweeps import sweep
from experiments.record import records, writing

SECRET = "a-secret-of-the-environment"
BOMB = "a: &a [x,x,x,x,x,x,x,x]\n" + "".join(
    f"{b}: &{b} [{', '.join([f'*{a}'] * 8)}]\n" for a, b in zip("abcdefgh", "bcdefghi")
)
SECONDS = 20  # of a trial


def nasty(rng: random.Random, canary: Path) -> Any:
    """A value that somebody may put anywhere."""
    deep: Any = 1
    for _ in range(rng.choice((50, 500))):
        deep = [deep]
    texts = [
        "",
        "x" * 10**6,
        "\x1b[2J\x1b]0;title\x07",
        "\ud800",
        "\u202eturned",
        "<script>alert(1)</script>",
        "=cmd()|'/c calc'!A1",
    ]
    texts += [
        "${oc.env:FUZZ_SECRET}",
        f"!!python/object/apply:os.system ['touch {canary}']",
        "../../../etc/passwd",
        "NaN",
        "Infinity",
    ]
    texts += ["$\\frac$", "_hidden", "a\nb", "\0", "|x|`y`[z](javascript:1)", "名前 🎲", "-1+1", "@x"]
    numbers = [-1, 0, 10**400, 2**70, 1e308, -1e308, 5e-324, -0.0, 3.5, True, None]
    return rng.choice([*texts, *texts, *numbers, [], {}, [[]], {"": {}}, {"_target_": "os.system"}, deep])


def places(value: Any, path: tuple = ()) -> list[tuple]:
    """The paths of everything inside a JSON value."""
    items = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    return [path, *(p for k, v in items for p in places(v, (*path, k)))]


def alter_json(rng: random.Random, text: str, canary: Path) -> str:
    """One value, key or nesting of a JSON text changed."""
    value = json.loads(text)
    path = rng.choice(places(value))
    if not path:
        return json.dumps(nasty(rng, canary)) if rng.random() < 0.5 else f"[{text}]"
    inside = value
    for key in path[:-1]:
        inside = inside[key]
    kind = rng.choice(("value", "key", "remove", "twice"))
    if kind == "value" or isinstance(inside, list):
        inside[path[-1]] = nasty(rng, canary)
    else:
        kept = inside.pop(path[-1])
        if kind == "key":
            inside[str(nasty(rng, canary))] = kept
        elif kind == "twice":
            inside |= {path[-1]: kept, "twice": nasty(rng, canary)}
            return json.dumps(value).replace('"twice":', f"{json.dumps(path[-1])}:")
    return json.dumps(value)


def alter_bytes(rng: random.Random, data: bytes) -> bytes:
    """Some bytes changed, lost, added or repeated."""
    a, b = sorted(rng.randrange(len(data) + 1) for _ in range(2))
    noise = rng.randbytes(rng.choice((1, 3, 100)))
    return rng.choice(
        [
            data[:a] + noise + data[a + len(noise) :],
            data[:a] + data[b:],
            data[:b],
            data[:a] + noise + data[a:],
            data[:b] + data[a:],
            b"\xef\xbb\xbf" + data,
            data + noise,
            data + b'{"round": 9',
            b"",
            rng.randbytes(1000),
            data.replace(b"\n", b"\r\n"),
            data.replace(b"\n", b"\0\n"),
            data.replace(b"0", b"1", 1),
        ]
    )


def alter_file(rng: random.Random, path: Path, outside: Path) -> None:
    """Something else in the place of a file."""
    kind = rng.choice(("missing", "link", "device", "loop", "pipe", "folder", "huge", "mode"))
    if kind == "mode":
        path.chmod(0)
        return
    if kind == "huge":
        os.truncate(path, 2**40)
        return
    path.unlink()
    if kind == "link":
        path.symlink_to(outside)
    elif kind == "device":
        path.symlink_to(rng.choice(("/dev/zero", "/dev/full", "/dev/stdin", "/proc/self/environ")))
    elif kind == "loop":
        path.symlink_to(path)
    elif kind == "pipe":
        os.mkfifo(path)
    elif kind == "folder":
        path.mkdir()


def alter_folder(rng: random.Random, root: Path, outside: Path) -> None:
    """Something beside the records."""
    kind = rng.choice(("link", "up", "figure", "name", "deep", "yaml", "definition"))
    run = root / "1"
    if kind == "link":
        (root / "link").symlink_to(outside.parent)
    elif kind == "up":
        (run / "up").symlink_to("..")
    elif kind == "figure":
        rng.choice((lambda p: p.symlink_to(outside), os.mkfifo, os.mkdir))(root / "compare.png")
    elif kind == "name":
        run.rename(
            root
            / rng.choice(("\x1b[31mred", "a\nb", "=1+1", "x" * 255, "-rf", "a=b", "\udcff", "${oc.env:FUZZ_SECRET}"))
        )
    elif kind == "deep":
        here = root
        for _ in range(200):
            here /= "d"
        here.mkdir(parents=True)
        (here / records.RUN).write_text("{}")
    elif kind == "yaml":
        text = rng.choice((BOMB, "- ${oc.env:FUZZ_SECRET}", f"!!python/object/apply:os.system ['touch {outside}.ran']"))
        (run / ".hydra" / "overrides.yaml").write_text(text)
    else:
        (root / records.SWEEP).write_text(json.dumps(nasty(rng, outside)))


def template(root: Path) -> None:
    """A sweep of three runs."""
    for number, (algorithm, seed) in enumerate((("DPSGD", 0), ("DPSGD", 1), ("Choco", 0))):
        part = {"_target_": f"gossip.{algorithm}", "compressor": {"_target_": "gossip.TopK", "ratio": 0.1}}
        config = {"n": 4, "seed": seed, "algorithm": part, "clip": float("inf"), "hidden": [64, 32], "clock": None}
        folder, choices = root / str(number), {"algorithm": algorithm.lower()}
        with writing.Writer(
            folder, writing.make_header(config, choices=choices), 20, overrides=[f"seed={seed}"]
        ) as record:
            for k in (0, 10, 20):
                record.log(
                    {"round": k, "bits": 1e6 * k, "eval/average/accuracy": 0.04 * k, "consensus/distance": 1 / (k + 1)}
                )
        (folder / ".hydra").mkdir()
        (folder / ".hydra" / "overrides.yaml").write_text(f"- seed={seed}\n")
    (root / records.SWEEP).write_text('{"overrides": ["seed=0,1"], "jobs": 3}')


def alter(rng: random.Random, root: Path, outside: Path) -> bool:
    """Alter the run 1; True if its record, as far as it can be read, must say what it said."""
    kind, run = rng.choice(("bytes", "json", "json", "signed", "signed", "file", "folder")), root / "1"
    path = run / rng.choice((records.METRICS, records.RUN))
    if kind == "bytes":
        path.write_bytes(alter_bytes(rng, path.read_bytes()))
    elif kind in ("json", "signed"):
        lines = [path.read_text()] if path.name == records.RUN else path.read_text().splitlines()
        which = rng.randrange(len(lines))
        lines[which] = alter_json(rng, lines[which], outside)
        path.write_text("\n".join([*lines, ""]))
    elif kind == "file":
        alter_file(rng, path, outside)
    if kind == "folder" or rng.random() < 0.2:
        alter_folder(rng, root, outside)
    signed = run / records.RUN
    if kind == "signed" and signed.is_file():
        with contextlib.suppress(ValueError, AttributeError, RecursionError, OSError):
            told = json.loads(signed.read_text())
            told["digest"] = records.digest_of((run / records.METRICS).read_bytes(), told)
            signed.write_text(json.dumps(told))
    return kind != "signed"


def meaning(run: records.Run) -> str:
    """What a record says."""
    return repr(
        (run.header, run.rows, [run.status.get(key) for key in ("status", "done", "planned", "reason", "overrides")])
    )


def trial(rng: random.Random, root: Path, outside: Path, truth: records.Run) -> str | None:
    """What broke, or None."""
    same, said, arguments = alter(rng, root, outside), io.StringIO(), [str(root)]
    drawn = rng.random() < 0.05
    arguments += [rng.choice(("by=algorithm", "by=algorithm,seed", "by=clip", "by=hidden,clock"))]
    arguments += [f"format={rng.choice(('text', 'markdown', 'csv'))}", *([] if drawn else ["out=null"])]
    arguments += [f"out={root}/compare.{rng.choice(('png', 'svg', 'pdf'))}"] if drawn and rng.random() < 0.5 else []
    try:
        with contextlib.redirect_stdout(said), contextlib.redirect_stderr(said):
            if compare.main(arguments) not in (0, 2):
                return "another exit status"
            if "<script>" in said.getvalue() and "format=markdown" in arguments:
                return "HTML in Markdown"
            compare.main([str(root), "--list"])
            print(sweep.summarize_sweep(root))
        with contextlib.suppress(ValueError, FileNotFoundError):
            run = records.read(root / "1")
            if same and run.status["status"] != "unknown" and meaning(run) != meaning(truth):
                return f"it is read as {meaning(run):.300}"
    except Exception as error:
        return f"{type(error).__name__}: {error!s:.300}"
    text = said.getvalue()
    if odd := [c for c in text if not (c.isprintable() or c in "\n�")]:
        return f"the output has {odd[0]!r}"
    if SECRET in text or outside.read_text() != "untouched" or len(list(outside.parent.iterdir())) > 1:
        return "something was resolved, executed or overwritten"
    return None


def fuzz(trials: int, seed: int) -> list[str]:
    """Sentences about the trials that broke; the trial of a number is the same in every run with this seed."""
    broken = []
    os.environ["FUZZ_SECRET"] = SECRET
    with tempfile.TemporaryDirectory(prefix="fuzz-") as home:
        template(Path(home, "template"))
        truth = records.read(Path(home, "template", "1"))

        def late(number: int, frame: Any) -> None:
            raise TimeoutError(f"more than {SECONDS} s")

        former = signal.signal(signal.SIGALRM, late)
        try:
            for number in range(trials):
                root, outside = Path(home, "runs"), Path(home, "outside", "canary")
                shutil.copytree(Path(home, "template"), root)
                outside.parent.mkdir()
                outside.write_text("untouched")
                signal.alarm(SECONDS)
                wrong = trial(random.Random(f"{seed}-{number}"), root, outside, truth)
                signal.alarm(0)
                if wrong is not None:
                    broken.append(f"trial {number}: {wrong}")
                shutil.rmtree(root)
                shutil.rmtree(outside.parent)
        finally:
            signal.alarm(0)
            signal.signal(signal.SIGALRM, former)
            del os.environ["FUZZ_SECRET"]
    return broken
