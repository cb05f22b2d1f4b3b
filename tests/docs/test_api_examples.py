"""The examples on the site's algorithm and API pages run as they are shown. These tests need no Sphinx."""

import code
import inspect
import runpy
import shlex
import sys
from types import SimpleNamespace

import pytest
import torch

import gossip
from experiments.runners.building import build
from tests.docs.tables_algorithms import ALGORITHMS
from tests.support import configs, launch, values
from tests.support.guides import DOCS


def load_extension(name):
    return SimpleNamespace(**runpy.run_path(DOCS / "_ext" / f"{name}.py"))


api_pages, examples, usage = map(load_extension, ("api_pages", "pasted_doctests", "algorithm_usage"))


class Interpreter(code.InteractiveConsole):
    """The interactive interpreter, except that an error is raised instead of printed."""

    def showtraceback(self, *args, **options):
        raise sys.exception()

    showsyntaxerror = showtraceback


def paste(*scripts):
    interpreter = Interpreter({"__name__": "__main__"})
    for script in scripts:
        compile(script, "the example", "exec")
        for line in script.split("\n"):
            interpreter.push(line)


def find_documented():
    """The objects whose docstrings the site shows, by name."""
    for names in api_pages.members().values():
        for name in names:
            thing = api_pages._resolve(name)
            yield name, thing
            for key, member in vars(thing).items() if inspect.isclass(thing) else ():
                if not key.startswith("_") and hasattr(member, "__get__"):  # methods and properties
                    yield f"{name}.{key}", getattr(member, "__func__", member)


def check_examples(thing):
    scripts = examples.make_scripts(inspect.getdoc(thing), examples.find_module(thing))
    assert scripts
    for k, script in enumerate(scripts):
        if script.startswith(examples.CONTINUED):
            paste(*scripts[: k + 1])
        else:
            paste(script)


def test_the_examples_of_docstrings_run_in_an_empty_namespace(subtests, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    documented = {name: thing for name, thing in find_documented() if ">>> " in (thing.__doc__ or "")}
    assert {"gossip.Choco", "gossip.wrap", "graphs.Topology"} <= set(documented)
    for name, thing in documented.items():
        with subtests.test(name):
            check_examples(thing)


def test_an_example_gets_public_imports_and_its_output_as_comments():
    docstring = """Text.

    >>> import graphs, math
    >>> for n in range(2):          # a comment
    ...     print(Choco().gamma, torch.ones(n).sum())
    None tensor(0.)
    None tensor(1.)
    >>> graphs.ring(0)  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    ValueError: n is 0. ...
    """
    (script,) = examples.make_scripts(docstring, examples.find_module(gossip.Choco))
    assert script.splitlines() == [
        "import graphs, torch",
        "from gossip import Choco",
        "",
        "for n in range(2):  # a comment",
        "    print(Choco().gamma, torch.ones(n).sum())",
        "# None tensor(0.)",
        "# None tensor(1.)",
        "",
        "try:",
        "    graphs.ring(0)",
        "except Exception as error:",
        "    print(error)",
        "# n is 0. ...",
    ]
    paste(script)
    with pytest.raises(NameError, match="Choco"):
        paste(script.replace("from gossip import Choco", ""))


def _run_scripts(rank, size, store):
    """The loss after each script, relative to that before it. They share one connection, to save time."""
    transport, disconnect = gossip.connect(rank, size, store), gossip.disconnect
    gossip.connect, gossip.disconnect = lambda: transport, lambda: None
    inputs = torch.randn(1000, 8)

    def compute_loss(script):
        names = {"__name__": "__main__"}
        torch.manual_seed(0)
        exec(script, names)
        return float((names["model"](inputs).detach() - inputs[:, :1]).square().mean())

    scripts = {cls.__name__: usage.write_script(cls) for cls in (*ALGORITHMS, gossip.ADPSGD)}
    initial = compute_loss(scripts["DPSGD"].partition("algorithm =")[0])
    ratios = {name: compute_loss(script) / initial for name, script in scripts.items()}
    disconnect()
    return ratios


def test_the_script_of_every_algorithm_trains(tmp_path):
    ranks = values(launch(_run_scripts, usage.PROCESSES, tmp_path, timeout=300))
    for name in ranks[0]:
        assert sum(ratios[name] for ratios in ranks) / len(ranks) < 0.99, name  # a random walk may miss a worker


@pytest.mark.parametrize("cls", ALGORITHMS, ids=lambda cls: cls.__name__)
def test_the_command_of_every_algorithm_trains(cls):
    config = configs.config(*shlex.split(usage.write_command(cls))[2:])
    setup = build(config)
    assert type(setup.algorithm) is cls
    *_, last = gossip.simulate(setup.task, setup.algorithm, setup.schedule, 2, local_steps=config["local_steps"])
    assert torch.isfinite(last.x).all()
