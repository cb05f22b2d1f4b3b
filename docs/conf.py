"""The Sphinx site that `make docs` builds. It loads nothing from the network, so it works from a local folder."""

import sys
from pathlib import Path

import gossip

sys.path += [str(Path(__file__).parent / "_ext"), str(Path(__file__).parents[1])]

project = html_title = "Gossip SGD"
release = gossip.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.autosummary", "sphinx.ext.napoleon"]
extensions += ["docstrings", "generated", "mathml", "navigation"]
exclude_patterns = ["site"]
smartquotes = False

myst_enable_extensions = ["dollarmath"]
myst_heading_anchors = 3

default_role = "literal"
autosummary_generate = False
autodoc_inherit_docstrings = False
autodoc_typehints = "none"
napoleon_use_ivar = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_math_renderer = "mathml"
html_static_path = ["_static"]
html_css_files = ["manual.css"]
html_show_copyright = False
html_show_search_summary = False  # browsers do not let a local page read other files
pygments_style = "default"
suppress_warnings = ["ref.python"]  # shapes in docstrings, such as (messages,), are taken for names of types
