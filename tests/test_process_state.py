"""The library changes no state of the user's process, except what docs/reference/process-state.md lists."""

import ast
import json
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.support import PATIENCE

ROOT = Path(__file__).parent.parent
# {use: patterns of the parts that it may change}. A new entry needs a line in the manual.
ALLOWED = {
    "import gossip": ["exit handler: gossip.*", "import hook: graphs.*"],
    "simulate": ["exit handler: filelock.*"],
    "wrap": ["exit handler: filelock.*"],
    "wrap with an error": ["replaced: sys.excepthook"],
    "import experiments.run": ["resolver: gossip.*", "stored config: gossip_schema.yaml"],
    "experiments.run": ["thread: tqdm_monitor", "exit handler: tqdm.*", "exit handler: filelock.*"],
}


@pytest.mark.integration
def test_only_the_allowed_state_changes(tmp_path, monkeypatch):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.delenv("HYDRA_FULL_ERROR", raising=False)
    command = [sys.executable, "-P", ROOT / "tests/support/process_state.py", tmp_path]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=3 * PATIENCE, check=False)
    assert done.returncode == 0, done.stderr
    changes = json.loads(done.stdout.splitlines()[-1])
    planted = {"environment: PLANTED", "random: python", "replaced: builtins.ascii"}
    assert set(changes.pop("planted")) == planted | {"replaced: torch.nn.modules.module.Module.float"}
    unexpected = {
        (use, part): values
        for use, allowed in ALLOWED.items()
        for part, values in changes[use].items()
        if not any(fnmatchcase(part, pattern) for pattern in allowed)
    }
    assert unexpected == {}


def walk_at_import(node):
    """The nodes that run when a module is imported, which are all but the bodies of functions."""
    yield node
    skipped = []
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        skipped = node.body
    elif isinstance(node, ast.Lambda):
        skipped = [node.body]
    for child in ast.iter_child_nodes(node):
        if child not in skipped:
            yield from walk_at_import(child)


def find_private_torch_names(source):
    """The private names of torch that importing this source needs."""
    imported, used = {}, set()
    for node in walk_at_import(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                used.add(prefix + alias.name)
                imported[alias.asname or alias.name] = prefix + alias.name
        elif isinstance(node, ast.Attribute):
            root, _, rest = ast.unparse(node).partition(".")
            used.add(f"{imported.get(root, root)}.{rest}")
    of_torch = [name for name in used if name.startswith("torch.")]
    return {name for name in of_torch if "._" in name.replace(".__", ".")}


def test_source_check_detects_private_torch_names():
    source = """
from torch.utils.data._utils import signal_handling
import torch.distributed as dist
VERSION = torch.__version__
class Group(dist._Base):
    def method(self, default=torch._C):
        return torch._foreach_copy_
"""
    expected = {"torch.utils.data._utils.signal_handling", "torch.distributed._Base", "torch._C"}
    assert find_private_torch_names(source) == expected


def test_no_module_needs_a_private_name_of_torch_at_import():
    paths = [path for package in ("gossip", "graphs", "experiments") for path in (ROOT / package).rglob("*.py")]
    sources = {str(path): path.read_text(encoding="utf-8") for path in paths}
    found = {path: find_private_torch_names(source) for path, source in sources.items() if "torch" in source}
    assert {path: names for path, names in found.items() if names} == {}


@pytest.mark.integration
def test_unfinished_simulation_is_silent_at_interpreter_exit():
    code = """
import torch, gossip, graphs
def start(**options):
    return gossip.simulate(lambda x, *_: x, gossip.DPSGD(), graphs.ring(4), 9, x0=torch.ones(1), **options)
runs = start(), start(clock=gossip.Asynchronous()), start(overlap=True)
print([next(run).round for run in runs], torch.is_grad_enabled())
"""
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=PATIENCE)
    assert (ended.stdout, ended.stderr) == ("[1, 1, 1] True\n", "")
