"""Checks the shell commands of the manual against the config, without running them."""

import importlib
import importlib.util
import re
import shlex
from collections.abc import Iterator

from hydra.core.override_parser.overrides_parser import OverridesParser

from experiments import compare
from experiments.config.sweeps import zipping
from experiments.config.validation import schema
from experiments.console import COMMANDS
from tests.support import configs

# commands that accept the options of `train` besides their own: the module, and its table of the latter
OWN_OPTIONS = {
    "experiments.calibrate": ("experiments.calibrate", "OWN"),
    "experiments.consensus": ("experiments.consensus", "OWN"),
    "experiments.data": ("experiments.data.__main__", "DEFAULTS"),
    "experiments.plan": ("experiments.plan", "OWN"),
    "experiments.tune": ("experiments.tune", "OWN"),
}


def invocations(script: str) -> Iterator[tuple[str, list[str]]]:
    """The module and the arguments of each command of this project in a shell script."""
    for line in re.sub(r"\$\(\(.*?\)\)", "16", script.replace("\\\n", "")).splitlines():
        words = shlex.split(line, comments=True)
        for k, (word, following) in enumerate(zip(words, words[1:])):
            if word == "gossip-sgd" and not following.startswith("-"):
                yield COMMANDS[following][0], words[k + 2 :]
            elif word == "-m" and following.partition(".")[0] in ("experiments", "gossip", "graphs", "tests"):
                yield following, words[k + 2 :]
            elif word == "-c" and words[k - 1] == "bash":
                yield from invocations(following)


def first_job(arguments: list[str]) -> list[str]:
    """The overrides of a sweep's first job, without Hydra's own."""
    kept = []
    for override in OverridesParser.create().parse_overrides([word for word in arguments if "=" in word]):
        key = override.get_key_element()
        if not key.lstrip("+").startswith("hydra"):
            swept = override.is_sweep_override()
            kept.append(f"{key}={next(iter(override.sweep_string_iterator()))}" if swept else str(override.input_line))
    return [override.replace("${hydra:job.num}", "0") for override in kept]


def check(module: str, arguments: list[str]) -> None:
    """Raise unless the module exists and accepts these options."""
    assert importlib.util.find_spec(module), f"there is no module {module}"
    if "--help" in arguments:
        return
    if module == "experiments.compare":
        compare._parse([word for word in arguments if word != "--list"])
    elif module in OWN_OPTIONS:
        home, name = OWN_OPTIONS[module]
        own = getattr(importlib.import_module(home), name)
        check("experiments.train", [word for word in arguments if word.partition("=")[0] not in own])
    elif module == "experiments.train":
        options = [word for word in arguments if not zipping.is_zip(word)]
        groups = [group for word in filter(zipping.is_zip, arguments) for group in zipping._parse_groups(word)]
        if groups:
            zipping.check_groups([*(word for word in options if "=" in word), *groups], None)
        if any(word.startswith("budget=") for word in options):  # it loads the data, which a fresh machine lacks
            options = ["task=digits" if word == "task=fashion" else word for word in options]
        schema.check_config(configs.config(*first_job(options)))
