"""The table of docs/reference/configuration.md, from the files in experiments/conf/recipe."""

import re
from pathlib import Path

import yaml

from experiments.record.reporting.tuned_recipes import _OTHER_TASKS
from experiments.train import CONF
from tests.tables import table


def describe(path: Path) -> list[str]:
    """A recipe's link, the method with which its first comment begins, its choices of config groups, and its tuning task."""
    text = path.read_text(encoding="utf-8")
    method = re.match(r"# @package _global_\n# ([A-Z0-9][^\n]*?)(:|,| \(|\.\n)", text)
    assert method, f"{path}: the first comment must begin with the method's name, as in `# MATCHA: …`"
    config = yaml.safe_load(text)
    overrides = [pair for default in config["defaults"] for pair in default.items()]
    choices = " ".join(f"{group.removeprefix('override /')}={choice}" for group, choice in overrides)
    rate = config.get("optimizer", {}).get("lr", "–")
    task = "untuned" if rate == "–" else _OTHER_TASKS.get(path.stem, "digits")
    link = f"[`{path.stem}`](../../experiments/conf/recipe/{path.name})"
    return [link, method[1], f"`{choices}`", task]


def recipes() -> str:
    return table(
        "recipe | method | built from | tuned on",
        map(describe, sorted((CONF / "recipe").glob("*.yaml"))),
    )


TABLES = {"recipes": recipes}
