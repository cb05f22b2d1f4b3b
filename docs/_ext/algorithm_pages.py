"""A page for each algorithm: its docstring, its paper, how to use it, and what it accepts, which is found by trying."""

import re
import textwrap
from collections.abc import Iterator

import algorithm_usage as usage

import gossip
import graphs
from tests.docs import tables_algorithms as facts

N = facts.N
GRAPHS = {
    "a fixed undirected graph (ring)": graphs.ring(N),
    "a fixed tree (path)": graphs.path(N),
    "the complete graph": graphs.complete(N),
    "a fixed directed graph with doubly stochastic weights (exponential)": graphs.exponential(N),
    "column stochastic weights (``graphs.push`` on a star)": graphs.push(graphs.star(N)),
    "a time-varying undirected graph (random matchings)": graphs.matchings(graphs.complete(N)),
    "a time-varying directed graph (one-peer exponential)": graphs.one_peer_exponential(N),
}


def names() -> dict[str, type[gossip.Algorithm]]:
    """The name of each page, ordered by the names that the literature uses."""
    ordered = sorted([gossip.ADPSGD, *facts.ALGORITHMS], key=lambda cls: facts.words_of(cls)[0].lower())
    return {f"algorithms/{cls.__module__.rpartition('.')[2]}": cls for cls in ordered}


def pages() -> Iterator[tuple[str, str]]:
    """The name and the text of each page."""
    return ((name, _page(cls)) for name, cls in names().items())


def _page(cls: type[gossip.Algorithm]) -> str:
    name, does, paper = facts.words_of(cls)
    algorithm = facts.made(cls)
    has_rounds = not algorithm.needs_asynchronous_clock
    summary = {
        "Paper": re.sub(r"\d{4}\.\d{5}", r"`\g<0> <https://arxiv.org/abs/\g<0>>`__", paper.strip("–")),
        "Recipes": ", ".join(map(_list_recipe, usage.find_recipes(cls))),
    }
    features = {
        "the synchronous (lockstep) clock": has_rounds,
        "the :doc:`asynchronous clock </how-to/asynchronous>`, in virtual time": facts.asynchronous(algorithm),
        "the :doc:`live clock </how-to/asynchronous>`, in real time": facts.live(algorithm),
        "several local steps per round": algorithm.steps_locally,
        "overlap of communication and computation in rounds": has_rounds and algorithm.overlaps,
        "a :doc:`compressor </reference/compressors>`": facts.compresses(cls),
        "the :doc:`failure </how-to/faults>` of a worker or link": algorithm.restarts,
    }
    plain, _, compressed = facts.messages(cls).partition("; ")
    costs = {
        f"bits that each of {N} workers sends per round" if algorithm.averages_all else "bits per message": plain,
        "the same with the ``Natural`` compressor": compressed,
        "model-sized vectors besides the model and the optimizer state": facts.kept(algorithm) if has_rounds else "",
    }
    fields = "\n".join(f":{key}: {value}" for key, value in summary.items() if value)
    return f"""{name}
{"=" * len(name)}

{does[0].upper()}{does[1:]}.

{fields}

Train with it
-------------

With the command, at the default learning rate, which you should :doc:`tune </how-to/sweeps>`:

.. code-block:: bash

   {usage.write_command(cls)}

In your own loop, which you save as ``train.py`` and start with torchrun:

.. code-block:: python
   :emphasize-lines: 7, 8, 10

{textwrap.indent(usage.write_script(cls), "   ")}
Update rule and options
-----------------------

Worker i has the model x_i and the stochastic gradient g_i. η is the learning rate, W the mixing matrix, λ_n its smallest
eigenvalue, and h the curvature of the loss.

.. autoclass:: gossip.{cls.__name__}

Clocks and features
-------------------

{_table("With its default options, it supports", features)}

Graphs
------

{_graphs(algorithm)}

Costs
-----

{_table(f"For a model of {facts.D:,} float32 parameters", costs)}
"""


def _graphs(algorithm: gossip.Algorithm) -> str:
    if facts.has_server(algorithm):
        return "The workers exchange with a server, which is worker 0, so the graph does not matter."
    if algorithm.needs_asynchronous_clock:
        return "The graph must be undirected and connected. A pair of neighbours always averages with equal weights."
    needs = facts.requirements(algorithm)
    accepted = {name: facts.accepts(algorithm, mixing) for name, mixing in GRAPHS.items()}
    if algorithm.averages_all and all(accepted.values()):
        return "With its default options it averages over all workers, so the graph does not matter."
    if not any(accepted.values()):
        return "It runs only on its own schedule, which is named above."
    rule = "" if needs == "–" else f"The mixing matrix must be {needs}. "
    return f"{rule}The graph must be connected.\n\n{_table('It accepts', accepted)}"


def _table(head: str, rows: dict) -> str:
    cells = {head: ""} | {k: {True: "yes", False: "no"}.get(v, v) for k, v in rows.items() if v != ""}
    body = "".join(f"   * - {key}\n     - {value}\n" for key, value in cells.items())
    return f".. list-table::\n   :header-rows: 1\n   :widths: 85 15\n\n{body}"


def _list_recipe(recipe: str) -> str:
    """The option that selects a recipe, with a caution if its name is that of another class."""
    namesake = {"gasloc": "GASLoC"}.get(recipe)
    if namesake is None:
        return f"``recipe={recipe}``"
    return f"``recipe={recipe}`` (which is not the class ``{namesake}``)"
