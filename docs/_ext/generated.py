"""Writes the pages that are made from the code into docs/generated, and points the manual's links at them.

In the Markdown files a link names a source file, which works in a clone. On the site it leads to the algorithm's page, to the
compressor's entry in the API, to the reference of all options, or to a listing of the file.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import algorithm_pages
import api_pages
import option_pages
from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx

import gossip

DOCS = Path(__file__).resolve().parents[1]
ROOT, GENERATED = DOCS.parent, DOCS / "generated"


def page_of(file: Path) -> str:
    """The name of the page that stands for a source file."""
    if file == ROOT / "experiments" / "conf" / "train.yaml":
        return "options"
    if file.is_relative_to(ROOT / "gossip" / "algorithms"):
        return f"algorithms/{file.stem}"
    return f"source/{file.relative_to(ROOT).as_posix().replace('.', '-')}"


def listings() -> Iterator[tuple[str, str]]:
    """A page for each source file to which the manual links."""
    for page in (ROOT / "README.md", *DOCS.glob("*/*.md")):
        for target in re.findall(r"\]\((?!https?:)([^)#]+\.(?:py|yaml|sbatch))\)", page.read_text(encoding="utf-8")):
            file = (page.parent / target).resolve()
            if (name := page_of(file)).startswith("source/"):
                title = file.relative_to(ROOT).as_posix()
                language = {".py": "python", ".yaml": "yaml"}.get(file.suffix, "bash")
                listing = f".. literalinclude:: /../{title}\n   :language: {language}\n"
                yield name, f":orphan:\n:nosearch:\n\n{title}\n{'=' * len(title)}\n\n{listing}"


def write(app: Sphinx) -> None:
    """Write the pages that have changed, so that a second build is short, and delete those that are gone."""
    texts = dict([*algorithm_pages.pages(), *api_pages.pages(), *option_pages.pages(), *listings()])
    api_pages.expose_functions()
    files = {GENERATED / f"{name}.rst": text for name, text in texts.items()}
    for file in set(GENERATED.rglob("*.rst")) - set(files):
        file.unlink()
    for file, text in files.items():
        if not file.exists() or file.read_text(encoding="utf-8") != text:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text, encoding="utf-8")


def list_algorithms(app: Sphinx, docname: str, source: list[str]) -> None:
    """Put the algorithms' pages below their table in the sidebar."""
    if docname == "reference/algorithms":
        entries = "\n".join(f"/generated/{name}" for name in algorithm_pages.names())
        source[0] += f"\n```{{toctree}}\n:hidden:\n\n{entries}\n```\n"


def link(app: Sphinx, tree: nodes.document) -> None:
    """Replace downloads of source files by links to pages, and link names in code font to their documentation."""
    docname = app.env.docname
    for node in list(tree.findall(addnodes.download_reference)):
        file = Path(app.env.relfn2path(node["reftarget"], docname)[1]).resolve()
        if file.parent == ROOT / "gossip" / "compress" and node.astext() in gossip.__all__:
            node.replace_self(_reference(docname, "py", "obj", f"gossip.{node.astext()}", *node.children))
        elif file.is_relative_to(ROOT) and f"generated/{page_of(file)}" in app.env.found_docs:
            node.replace_self(_reference(docname, "std", "doc", f"/generated/{page_of(file)}", *node.children))
    for node in list(tree.findall(addnodes.pending_xref)) if docname == "index" else ():
        name = f"generated/{page_of(ROOT / node['reftarget'])}"  # the included README's paths start at the root
        if name in app.env.found_docs:
            node.replace_self(_reference(docname, "std", "doc", f"/{name}", *node.children))
    for node in list(tree.findall(nodes.literal)):
        found = re.fullmatch(r"((?:gossip|graphs|experiments)\.[\w.]+|\w+)(\(.*\))?", node.astext())
        plain = isinstance(node.parent, nodes.paragraph) and found
        if plain and ("." in found[1] or (found[1][0].isupper() and found[1] in gossip.__all__)):
            target = found[1] if "." in found[1] else f"gossip.{found[1]}"
            node.replace_self(_reference(docname, "py", "obj", target, node.deepcopy()))
        elif command := re.fullmatch(r"gossip-sgd (?!train)([a-z]+) --help", node.astext()):
            node.replace_self(_reference(docname, "std", "ref", f"command-{command[1]}", node.deepcopy()))


def _reference(docname: str, domain: str, kind: str, target: str, *content: nodes.Node) -> nodes.Element:
    options = {"refdoc": docname, "refdomain": domain, "reftype": kind, "reftarget": target, "refexplicit": True}
    return addnodes.pending_xref("", nodes.inline("", "", *content), **options)


def setup(app: Sphinx) -> None:
    """Register the hooks. `link` must run before Sphinx collects the files to download."""
    app.connect("builder-inited", write, priority=400)
    app.connect("source-read", list_algorithms)
    app.connect("doctree-read", link, priority=400)
