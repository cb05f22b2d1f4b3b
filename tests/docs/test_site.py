"""The site lists every page, every algorithm and every exported name. These tests need no Sphinx."""

import re
import runpy
from pkgutil import resolve_name

import pytest
import yaml

import gossip
import graphs
from experiments.console import COMMANDS
from tests.support.guides import DOCS, PAGES, README, page

NAVIGATION = runpy.run_path(DOCS / "_ext" / "navigation.py")
OPTIONS = runpy.run_path(DOCS / "_ext" / "option_pages.py")


def test_every_page_is_in_the_sidebar():
    entries = re.findall(r"(?:^|<)([\w-]+/[\w/-]+)>?$", page("index.md"), re.MULTILINE)
    assert set(NAVIGATION["CHILDREN"]) <= set(entries)
    entries += " ".join(NAVIGATION["CHILDREN"].values()).split()
    names = [path.relative_to(DOCS).with_suffix("").as_posix() for path in PAGES if path != README]
    assert [name for name in names if entries.count(name) != 1] == [], "list it once in _ext/navigation.py"


def test_concepts_are_short_and_the_readme_links_to_them_first():
    assert len(page("tutorials/concepts.md").split()) <= 600
    assert re.search(r"\]\((.*?)\)", page(README))[1] == "docs/tutorials/concepts.md"


def test_redirects_lead_from_removed_pages_to_existing_ones():
    for former, current in NAVIGATION["REDIRECTS"].items():
        assert not (DOCS / f"{former}.md").exists()
        assert DOCS / f"{current.partition('.html')[0]}.md" in PAGES


def test_reference_of_options_has_every_config_key():
    text, conf = OPTIONS["write_options"](), OPTIONS["CONF"]
    assert "``clock.consensus``\n     - ``null``\n     - rounds of gossip" in text
    assert "``cost.links.latency``" in text
    assert not re.findall(r"\* - (.*)\n.*\n +- $", text, re.MULTILINE), "these options need a comment"
    for path in conf.rglob("*.yaml"):
        group = path.relative_to(conf).parts[0]
        if group in ("hydra", "recipe", "study"):  # they only set the keys of others
            continue
        prefix = "" if group == "train.yaml" or "@package _global_" in page(path) else rf"{group}\.(\w+\.)*"
        for key, value in (yaml.safe_load(page(path)) or {}).items():
            if key != "defaults" and key[0] != "_" and not isinstance(value, dict) and value != f"${{{key}}}":
                assert re.search(rf"\* - ``{prefix}{key}``", text), (path, key)


@pytest.mark.slow
@pytest.mark.parametrize("command", sorted(set(COMMANDS) - {"train"}))
def test_reference_of_commands_gets_each_help(command):
    assert f"gossip-sgd {command}" in OPTIONS["read_help"](command)


def test_index_include_markers_exist_in_readme():
    cuts = re.findall(r'^:(?:start-after|end-before): "(.*)"$', page("index.md"), re.MULTILINE)
    assert cuts
    assert set(cuts) <= set(page(README).splitlines())


@pytest.mark.slow
def test_the_api_has_every_exported_name_and_starts_with_the_entry_points():
    pages = dict(runpy.run_path(DOCS / "_ext" / "api_pages.py")["pages"]())
    assert ".. autoclass:: gossip.Record\n   :members: model, metrics\n" in pages["api/simulation-and-clocks"]
    assert "api/other-names" not in pages, "give them a topic in _ext/api_pages.py"
    listed = re.findall(r"^   (?:\* - :class:`)?(\w+)\.([\w.]+)`?$", pages["api/index"], re.MULTILINE)
    assert listed[0] == ("gossip", "wrap")
    things = [
        resolve_name(f"{package}:{name}") for package, name in listed if package != "experiments" and "." not in name
    ]
    for package in (gossip, graphs):
        exported = [getattr(package, name) for name in package.__all__]
        own = [thing for thing in exported if getattr(thing, "__module__", "").startswith(("gossip", "graphs"))]
        assert [thing for thing in own if things.count(thing) != 1] == []


@pytest.mark.slow
def test_every_algorithm_has_a_page_that_says_what_it_accepts(monkeypatch):
    monkeypatch.syspath_prepend(DOCS / "_ext")
    pages = dict(runpy.run_path(DOCS / "_ext" / "algorithm_pages.py")["pages"]())
    assert len(pages) == len(gossip.algorithms.__all__)
    choco, sgp = pages["algorithms/choco"], pages["algorithms/sgp"]
    assert choco.startswith("CHOCO-SGD\n")
    assert "https://arxiv.org/abs/1902.00340" in choco
    assert "gossip-sgd train algorithm=choco compressor=block_sign" in choco
    assert "gossip.Choco(compressor=gossip.Sign(bucket=256))" in choco
    assert "(one-peer exponential)\n     - no" in choco
    assert "(one-peer exponential)\n     - yes" in sgp
    adpsgd = pages["algorithms/adpsgd"]
    assert "gossip-sgd train algorithm=adpsgd\n" in adpsgd
    assert ":Recipes: ``recipe=adpsgd``, ``recipe=adpsgd_live``" in adpsgd
    assert "(lockstep) clock\n     - no" in adpsgd
    assert "in real time\n     - yes" in adpsgd


def test_help_on_the_attacks_names_each_of_them():
    names = [
        name for name, value in vars(gossip.attacks).items() if gossip.attacks.Attack in getattr(value, "__bases__", ())
    ]
    assert sorted(re.findall(r"^- `(\w+)`", gossip.attacks.__doc__, re.MULTILINE)) == sorted(names) != []
