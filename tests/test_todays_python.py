"""Code in the syntax of Python 3.14 and 3.15 is ordinary input. That of 3.15 stands in texts, which only 3.15 runs."""

import argparse
import dataclasses
import inspect
import subprocess
import sys
from functools import partial, wraps
from types import MethodType

import pytest
import torch
from torch import nn

import experiments
import gossip
import graphs
from experiments.config.options import make_config
from experiments.jobs import job, parcel
from experiments.record.provenance import hidden_values
from experiments.record.provenance.python_objects import describe_object
from gossip.checkpoint.extras import decode_objects, encode_objects
from gossip.integrations.training import extra
from gossip.oracle.audit import isolation
from gossip.testing import check_model
from graphs.signatures import read_signature
from tests.releases.notebooks import execute
from tests.support import PATIENCE
from tests.support.guides import ROOT

needs_315 = pytest.mark.skipif(sys.version_info < (3, 15), reason="it is written in Python 3.15")
X = torch.arange(128.0).view(32, 4).sin()


def define(source):
    namespace = {"__name__": "__main__", "torch": torch, "gossip": gossip}
    exec(source, namespace)
    return argparse.Namespace(**namespace)


def count_runs(folders, **options):
    return sorted(row["runs"] for row in experiments.compare(folders, figure=False, **options).rows)


@pytest.fixture
def write_module(tmp_path, monkeypatch):
    """Return a function that writes a module of the user's, which is forgotten after the test."""
    monkeypatch.syspath_prepend(tmp_path)
    yield lambda name, text: (tmp_path / f"{name}.py").write_text(text)
    for file in tmp_path.glob("*.py"):
        sys.modules.pop(file.stem, None)


@pytest.mark.parametrize("annotation", ["Undefined", "list[torch.Undefined] | None", "'Undefined' | None", "int[3]"])
def test_signature_is_read_whatever_the_annotation(annotation):
    own = define(f"""
def function(x: {annotation}, y=2): ...
class Class:
    def __init__(self, x: {annotation}, y=2): ...
    def __call__(self, x: {annotation}, y=2): ...
""")
    wrapper = wraps(own.function)(lambda *args: None)
    for each in (own.function, wrapper, partial(own.function), own.Class, own.Class(1), own.Class(1).__call__):
        defaults = {name: parameter.default for name, parameter in read_signature(each).parameters.items()}
        assert defaults == {"x": inspect.Parameter.empty, "y": 2}


PARTS = """
class Net(nn.Linear):
    def __init__(self, width: A = 3): super().__init__(3, width)
    def forward(self, inputs: A) -> A: return super().forward(inputs).tanh()
def model() -> A: return Net()
def loss(outputs: A, targets: A) -> A: return cross_entropy(outputs, targets, label_smoothing=smoothing)
def optimizer(weights: A) -> A: return SGD(weights, lr=0.1)
class Mine(gossip.Method):
    factor: A = 0.5
    def round(self, s: A, run: A): s.x = run.mix(s.x - self.factor * run.lr * run.grad(s.x))
smoothing = 0.6 * (SEEDS[0] > 1)
for _ in each(0): run(model, loss=loss, optimizer=optimizer, algorithm=Mine(factor=0.25))
"""


def test_deferred_annotations_change_neither_the_training_nor_the_recorded_values(tmp_path):
    def train(cell, *seeds):
        return execute(cell.replace("SEEDS", str(seeds)), seeds, tmp_path)

    folders = [*train(PARTS, 0, 1), *train(PARTS, 2, 3)]
    assert count_runs(folders) == [2, 2]
    losses = experiments.load([folders[0], *train(f"A = object\n{PARTS}", 0)])["eval/average/loss"].tolist()
    assert losses[: len(losses) // 2] == losses[len(losses) // 2 :]


def test_wrap_takes_an_optimizer_with_a_deferred_annotation():
    own = define(
        "class Own(torch.optim.SGD):\n def step(self, closure: Undefined = None): return super().step(closure)"
    )
    model = nn.Linear(4, 1, bias=False)
    expected = model.weight.detach() - 0.1 * X.sum(0)
    transport = gossip.connect(0, 1)
    try:
        optimizer = own.Own(model.parameters(), lr=0.1)
        optimizer = gossip.wrap(optimizer, gossip.DPSGD(), graphs.ring(1), model=model, transport=transport)
        model(X).sum().backward()
        optimizer.step()
    finally:
        gossip.disconnect()
    torch.testing.assert_close(model.weight.detach(), expected)


FILE = """
import enum, gossip
class Rule(enum.Enum):
    HALF = 0.5
type Choice = Rule | None
type Count = int
class Mine(gossip.Method):
    rule: Choice = None
    count: Count = 1
    other: Undefined = None
    def round(self, s, run):
        assert self.rule is Rule.HALF
        s.x = run.mix(s.x - FACTOR * run.lr * run.grad(s.x))
"""


def run_file(folder, text, *words):
    (folder / "mine.py").write_text(text)
    words = [f"algorithm={folder}/mine.py:Mine", "algorithm.rule=HALF", "task=quadratic", "n=2", "rounds=1", *words]
    job.run(make_config([*words, "track=off", "progress=false"]), folder / "run")
    return experiments.load(folder / "run")["round"].max()


def test_options_of_a_file_follow_type_aliases_beside_a_deferred_annotation(tmp_path):
    with pytest.raises(ValueError, match="algorithm.count must be an integer"):
        run_file(tmp_path, f"{FILE}FACTOR = 1", "algorithm.count=0.5")
    assert run_file(tmp_path, f"{FILE}FACTOR = 1") == 1


@needs_315
def test_file_imports_its_neighbours_lazily(tmp_path):
    (tmp_path / "near_mine.py").write_text("lazy import near_that\ndef get(): return near_that.ONE")
    (tmp_path / "near_that.py").write_text("ONE = 1")
    assert run_file(tmp_path, "lazy import near_mine, not_installed" + FILE.replace("FACTOR", "near_mine.get()")) == 1


def test_runs_whose_function_cannot_be_read_are_never_averaged(tmp_path, monkeypatch):
    monkeypatch.setattr(hidden_values, "_find_reads", lambda code: 1 / 0)
    folders = execute("for _ in each(0): run(loss=lambda o, y: cross_entropy(o, y))", (0, 1), tmp_path)
    assert count_runs(folders) == [1, 1]
    assert any("pool=unreadable" in note for note in experiments.compare(folders, figure=False).notes)
    assert count_runs(folders, pool="unreadable") == [2]


def read_values(function):
    header = hidden_values.describe_objects(None, {"f": function})
    assert "unreadable" not in header.get("omitted_values", {}).values()
    return header["hidden_values"]


def test_class_has_the_same_values_with_and_without_its_annotations():
    text = "class Net(torch.nn.Module):\n width{} = 3\n def forward(self): return self.width"
    assert read_values(define(text.format(": int")).Net) == read_values(define(text.format("")).Net)


@needs_315
def test_values_behind_lazy_imports_frozendicts_and_sentinels_are_recorded(write_module):
    write_module("own_rates", "rate = 0.5\ndecay = 0.25")
    own = define("""
lazy import own_rates, not_installed
lazy from own_rates import decay
table, mode = frozendict(beta=0.9), sentinel("FAST")
def f(): return own_rates.rate, decay, table["beta"], mode, not_installed
""")
    expected = {"f.own_rates.rate": 0.5, "f.decay": 0.25, "f.table.beta": 0.9, "f.mode": "FAST"}
    assert read_values(own.f).items() >= expected.items()


def test_hashes_ignore_the_line_of_an_inner_class():
    text = "def make():\n def model():\n  class Net:\n   a, b = 3, {}\n  return Net\n return model"
    sources = ["\n" * lines + text.format(300) for lines in (0, 1, 297, 1000)] + [text.format(301)]
    models = [define(source).make() for source in sources]
    for hashes in ([describe_object(f)["digest"] for f in models], [read_values(f)["f.__code__"] for f in models]):
        assert len(set(hashes[:-1])) == 1
        assert hashes[-1] != hashes[0]


SENT = """
import dataclasses
type Tree = int | list[Tree]
type Pair[T] = tuple[T, Undefined]
@dataclasses.dataclass
class Options[T: Undefined]:
    rate: Undefined = 2
    tree: Tree = 0
class Mine(gossip.Method):
    factor: Undefined = 3
    def round(self, s: Undefined, run: "Undefined" | None): ...
def aliased(x: Pair[int] = 5): return x
def f(x: Undefined = Options()) -> Tree:
    assert Tree.__value__ == int | list[Tree]
    return x.rate * Mine().factor * aliased()
"""
SENT_315 = """
lazy import xml.dom.minidom, not_installed
lazy from colorsys import ONE_THIRD
MISSING, TABLE = sentinel("MISSING"), frozendict(one=1)
def g(x=MISSING):
    return not_installed if x is not MISSING else f() * TABLE["one"] * 3 * ONE_THIRD * xml.dom.minidom.Node.ELEMENT_NODE
"""


@pytest.mark.integration
def test_parcel_brings_such_code_to_another_process():
    own = define(SENT + (SENT_315 if sys.version_info >= (3, 15) else "g = f"))
    program = "import pickle, sys; print(round(pickle.load(sys.stdin.buffer)()))"
    sent = parcel.pack(own.g)[0]
    assert subprocess.check_output([sys.executable, "-c", program], input=sent, cwd=ROOT, timeout=PATIENCE) == b"30\n"


@needs_315
@pytest.mark.parametrize("header", ["S = frozendict(calls=[0])", "lazy from own_counter import S"])
def test_compile_notices_a_counter(write_module, caplog, header):
    write_module("own_counter", "S = {'calls': [0]}")
    own = define(f"""
{header}
class Stopping(gossip.Method):
    def round(self, s, run):
        S["calls"][0] += 1
        s.x = run.mix(s.x - (run.lr if S["calls"][0] < 300 else 0.0) * run.grad(s.x))
""")
    problem = gossip.Problem(lambda x, i: (x - i).square().sum() / 2, n=4, x0=torch.zeros(3, dtype=torch.float64))
    options = {"lr": 0.002, "rounds": 600, "evaluate_every": 600, "folder": None, "track": "off"}
    run = experiments.run(problem, algorithm=own.Stopping(), compile=True, **options)
    assert "'S'" in caplog.text
    assert float(run.models.mean()) == pytest.approx(1.5 * (1 - 0.998**299))


HOLDERS = {
    "attribute": (lambda f: f, lambda held: held),
    "nested tuple": (lambda f: (1, (f,)), lambda held: held[1][0]),
    "list of tuples": (lambda f: [(f,)], lambda held: held[0][0]),
    "set": (lambda f: {f}, lambda held: next(iter(held))),
    "partial": (partial, lambda held: held),
    "argument of a partial": (lambda f: partial(lambda g, x: g(x), f), lambda held: held),
    "keyword of a partial": (lambda f: partial(lambda x, g: g(x), g=f), lambda held: held),
    "bound method": (lambda f: MethodType(lambda _, x: f(x), 1), lambda held: held),
    "default": (lambda f: lambda x, g=f: g(x), lambda held: held),
    "frozendict": (lambda f: getattr(sys.modules["builtins"], "frozendict", dict)(f=f), lambda held: held["f"]),
}


class Residual(nn.Module):
    def __init__(self, holder):
        super().__init__()
        self.inner = nn.Linear(4, 4)
        self.holder = holder
        self.held = HOLDERS[holder][0](lambda x: self.inner(x).tanh())

    def forward(self, x):
        return x + HOLDERS[self.holder][1](self.held)(x)


@pytest.mark.parametrize("holder", HOLDERS)
def test_functions_of_the_audits_clone_use_the_clone(holder):
    model = Residual(holder)
    before = model(X)
    clone = isolation.clone(model, isolation.list_reachable(model))
    for weight in clone.parameters():
        nn.init.zeros_(weight)
    assert torch.equal(clone(X), X)
    assert torch.equal(model(X), before)


def test_audit_passes_a_lambda_that_uses_self_and_calls_no_hook_of_the_users():
    model, calls = Residual("nested tuple"), []
    assert check_model(model, X, X.argmax(1)).passed
    model.register_forward_hook(lambda *_: calls.append(1))
    check_model(model, X, X.argmax(1))
    assert calls == []


def test_partial_is_a_factory_as_the_optimizer_of_a_class_and_is_explained_under_another_name():
    class Local(gossip.Algorithm):
        optimizer = other = gossip.sgd
        init = compute = None

    x = torch.zeros(2, 3)
    assert Local().optimizer is gossip.sgd
    with pytest.raises(ValueError, match="staticmethod"):
        gossip.LocalOptimizer(Local().other, x)


def test_make_dataclass_gives_the_options_of_a_class_statement():
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Stated(gossip.DPSGD):
        momenta: tuple
        scale: float

    fields = [("momenta", tuple), ("scale", float)]
    made = dataclasses.make_dataclass("Made", fields, bases=(gossip.DPSGD,), frozen=True, kw_only=True)
    assert vars(made(momenta=(), scale=0.5)) == vars(Stated(momenta=(), scale=0.5))


def test_error_inside_an_installed_extra_is_not_blamed_on_its_absence():
    error = ModuleNotFoundError("Could not import module 'Trainer'")
    with pytest.raises(ModuleNotFoundError) as raised, extra("transformers"):
        raise error
    assert raised.value is error


@needs_315
def test_frozendict_among_the_extras_comes_back(tmp_path):
    value = define("value = frozendict(a=frozendict(b=[1]), device=torch.device('cpu'))").value
    torch.save(encode_objects(value), tmp_path / "extras.pt")
    loaded = decode_objects(torch.load(tmp_path / "extras.pt", weights_only=True))
    assert (loaded, type(loaded["a"])) == (value, type(value))
