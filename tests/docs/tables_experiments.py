"""The tables of docs/reference/configuration.md, made from the config files; `python -m tests.tables` writes them."""

from pathlib import Path
from typing import Any, cast

from omegaconf import OmegaConf

from experiments.record.upgrade import default_choice
from tests.tables import table

CONF = Path(__file__).parents[2] / "experiments" / "conf"


def groups() -> str:
    """Every group of the config with its files, the default first."""
    chosen: dict[str, str] = {}
    for file in (CONF / "train.yaml", CONF / "task" / "digits.yaml", CONF / "cost" / "compute.yaml"):
        above = "" if file.parent == CONF else f"{file.parent.name}/"
        for entry in cast("Any", OmegaConf.to_container(OmegaConf.load(file))).get("defaults", []):
            chosen |= {f"{above}{k}": default_choice(v) for k, v in entry.items()} if not isinstance(entry, str) else {}
    rows = []
    for folder in sorted({p.parent for p in CONF.rglob("*.yaml")} - {CONF}):
        name = folder.relative_to(CONF).as_posix()
        if not name.startswith(("hydra", "study/", "compressor/")):
            files = sorted((p.stem for p in folder.glob("*.yaml")), key=lambda f: (f != chosen.get(name), f))
            rows.append((f"`{name}`", ", ".join(f"**{f}**" if f == chosen.get(name) else f for f in files)))
    return table("group | choices", rows)


TABLES = {"groups": groups}
