"""The examples, commands, links and tables of every page.

Each Python block runs in an empty namespace, unless its first line is `# continued`. `gossip.connect()` gives it a single worker.
Shell blocks must parse, and the options of `gossip-sgd` commands are checked against the config. A comment on the line before a
block changes how it is tested:

    <!-- file: train.py -->    writes the block to that file instead of running it
    <!-- run -->               executes a shell block
    <!-- output -->            requires that the previous block printed these lines
    <!-- skip: reason -->      checks only the syntax

A line such as `<!-- mark: slow -->` gives the page's examples one of the `MARKS` of pytest.
"""

import contextlib
import io
import os
import re
import shlex
import signal
import subprocess
import sys
import tomllib
import warnings
from pathlib import Path

import pytest
import torch

import gossip
from experiments.entry.gossip_sgd.__main__ import main
from tests.docs import commands
from tests.support import launch, values
from tests.support.guides import DOCS, FENCE, PAGES, README, ROOT, SETUPS, page, parse
from tests.support.shown import check_records
from tests.tables import filled

# A Python block runs in an empty namespace, unless this first line tells the reader to paste it after the previous one.
CONTINUED = "# continued\n"

MARKS = {"slow": pytest.mark.slow, "integration": pytest.mark.integration, "data": pytest.mark.data}

# The commands of this interpreter and this checkout, whatever is on PATH.
PRELUDE = """set -eo pipefail
python() { "$PYTHON" "$@"; }
gossip-sgd() { python -P -m experiments.entry.gossip_sgd "$@"; }
torchrun() { python -m torch.distributed.run "$@"; }
"""


def name(path):
    return path.relative_to(ROOT).as_posix()


def runs(block):
    return block.directive == "run" or (block.language == "python" and not block.directive)


def marked(path):
    marks = re.findall(r"^<!-- mark: (\w+) -->$", page(path), re.MULTILINE)
    return pytest.param(path, id=name(path), marks=[MARKS[mark] for mark in marks])


def shell(script):
    """What a script prints; it must succeed."""
    environment = os.environ | {"PYTHON": sys.executable, "PYTHONPATH": str(ROOT)}
    command = ["bash", "-c", PRELUDE + script]
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        try:
            printed, _ = process.communicate(timeout=280)
        except BaseException:
            os.killpg(process.pid, signal.SIGTERM)
            raise
    assert process.returncode == 0, f"{script}\n{printed}"
    return printed


def run_block(script):
    """Like `shell`, but a block of plain `train` and `compare` commands runs in forked processes, which saves the imports."""
    lines = script.replace("\\\n", "").splitlines()
    if not all(re.fullmatch(r"gossip-sgd (train|compare) [^$|&;<>*#]*", line) for line in lines):
        return shell(script)
    return "".join(values(launch(_run_command, 1, Path.cwd(), shlex.split(line)))[0] for line in lines)


def _run_command(rank, size, store, words):
    warnings.resetwarnings()
    sys.path.remove(os.getcwd())  # the command must find the user's files itself
    del sys.modules["experiments.train"]  # runpy warns of a module that is imported already
    sys.argv = words
    with contextlib.redirect_stdout(io.StringIO()) as printed, pytest.raises(SystemExit) as end:
        sys.exit(main())
    assert not end.value.code, f"{words}: {end.value.code}\n{printed.getvalue()}"
    return printed.getvalue()


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """An empty working directory whose modules can be imported, and in which `connect` makes a single worker."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    connect, alone = gossip.connect, (0, 1, (tmp_path / "store").as_uri())
    monkeypatch.setattr(gossip, "connect", lambda *place, **options: connect(*(place or alone), **options))
    yield tmp_path
    gossip.disconnect()
    for module in tmp_path.glob("*.py"):
        sys.modules.pop(module.stem, None)


@pytest.mark.filterwarnings("ignore:Starting from v1.9.0")  # Lightning without TensorBoard
@pytest.mark.filterwarnings("ignore:`torch.jit.script` is deprecated")  # torch_geometric calls it on import
@pytest.mark.parametrize("path", [marked(path) for path in PAGES if any(map(runs, parse(page(path))))])
def test_examples_run_and_print_documented_output(path, folder, capsys):
    run_examples(path, parse(page(path)), folder, capsys)
    if path.parent.name == "tutorials" or path == README:
        check_records(folder)


def test_first_simulation_prints_documented_output(folder, capsys):
    """The page's sweeps make it slow, but its first and last examples only call `simulate`."""
    path = DOCS / "tutorials" / "formula-to-figure.md"
    first, output, *_, last = parse(page(path))
    assert [runs(first), output.directive, runs(last)] == [True, "output", True]
    run_examples(path, [first, output, last], folder, capsys)


def run_examples(path, blocks, folder, capsys):
    names, printed = {}, ""
    torch.manual_seed(0)
    for number, block in enumerate(blocks, 1):
        if block.directive == "file":
            file = folder / block.argument
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(block.code, encoding="utf-8")
        elif block.directive == "output":
            assert set(block.code.splitlines()) <= set(printed.splitlines()), printed
        elif runs(block) and block.language == "bash":
            is_real = path == README or "<!-- mark: slow -->" in page(path)  # new interpreters, and parallel sweeps
            printed = shell(block.code) if is_real else run_block(block.code)
        elif runs(block):
            if not block.code.startswith(CONTINUED):
                names = {"__name__": "__main__"}
            exec(compile(block.code, f"{name(path)}, block {number}", "exec"), names)
            printed = capsys.readouterr().out


@pytest.mark.parametrize("path", [*PAGES, SETUPS], ids=name)
def test_code_blocks_have_valid_syntax_and_options(path):
    for block in parse(page(path)):
        assert block.directive in ("", "run", "output") or (block.directive in ("file", "skip") and block.argument)
        if block.language == "python":
            compile(block.code, name(path), "exec")
        elif block.language == "bash":
            subprocess.run(["bash", "-n"], input=block.code, text=True, check=True)
            for module, arguments in () if block.directive else commands.invocations(block.code):
                commands.check(module, arguments)


@pytest.mark.parametrize("command", ["gossip-sgd train -m ronds=1,2", "bash -c 'torchrun -m experiments.plan ronds=1'"])
def test_check_detects_misspelt_option(command):
    (invocation,) = commands.invocations(command)
    with pytest.raises(Exception, match="ronds"):
        commands.check(*invocation)


def links(path):
    """The file and the anchor of each local link."""
    prose = re.sub(r"`[^`\n]*`", "", FENCE.sub("", page(path)))
    found = re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", prose)
    return [((path.parent / target).resolve() if target else path, anchor) for target, anchor in found]


def anchors(path):
    headings = re.findall(r"^#+ (.*)", FENCE.sub("", page(path)), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("path", [*PAGES, SETUPS, ROOT / "CHANGELOG.md"], ids=name)
def test_links_and_anchors_resolve(path):
    for target, anchor in links(path):
        assert target.is_file() or any(target.glob("*.md")), target
        assert not anchor or anchor in anchors(target), target


def test_examples_prepare_each_import_of_pyg():
    """Running them would not show this, as an earlier test may have imported PyG."""
    codes = [block.code for path in PAGES for block in parse(page(path))]
    heads = [parts[0] for code in codes if len(parts := re.split("(?:from|import) torch_geometric", code)) > 1]
    assert heads
    assert all("import_pyg()" in head for head in heads)


def find_links_to_source(text):
    """The linked Python files, but for examples, and the algorithms and compressors whose links the site leads to their pages."""
    return [
        target
        for label, target in re.findall(r"\[([^\]]*)\]\((?!https?:)[./]*([^)#]+\.py)[)#]", text)
        if not target.startswith(("experiments/examples/", "gossip/algorithms/"))
        and not (target.startswith("gossip/compress/") and label.strip("`") in gossip.__all__)
    ]


@pytest.mark.parametrize("path", [path for path in PAGES if path.parent.name != "development"], ids=name)
def test_users_page_states_its_rules_instead_of_linking_to_source(path):
    assert find_links_to_source(page(path)) == []


@pytest.mark.parametrize("file", ["gossip/faults.py", "gossip/compress/compressor.py"])
def test_check_detects_link_to_source(file):
    assert find_links_to_source(f"See [the rules](../../{file}).") == [file]


@pytest.mark.parametrize("path", [path for path in PAGES if "<!-- table:" in page(path)], ids=name)
def test_generated_tables_are_up_to_date(path):
    assert filled(page(path)) == page(path), f"run python -m tests.tables {name(path)}"


def test_every_page_and_figure_can_be_reached():
    files = {*DOCS.glob("*/*.md"), *DOCS.glob("figures/*")}
    linked = {target for path in PAGES for target, _ in links(path)}
    assert not [file for file in map(Path.resolve, files) if not linked & {file, file.parent}]


def test_install_hints_use_local_path_and_existing_extras():
    extras = tomllib.loads(page(ROOT / "pyproject.toml"))["project"]["optional-dependencies"]
    sources = [path for package in ("gossip", "graphs", "experiments") for path in (ROOT / package).rglob("*.*")]
    for path in (*PAGES, *(path for path in sources if path.suffix in (".py", ".yaml"))):
        for package, names in re.findall(r"install ['\"]?(\.|gossip-sgd)\[([\w,-]+)\]", page(path)):
            assert package == ".", path
            assert set(names.split(",")) <= set(extras), path
