"""The names that papers give to methods and other choices, for the command and for `experiments.run`."""

import re

import yaml

from experiments._overrides import split_override
from experiments.config.validation.schema import CONF

# Printed names that differ from a choice in more than case, punctuation and a final "SGD".
_NAMES = {
    "fullyconnected": "complete",
    "fashionmnist": "fashion",
    "decentralizedamsgrad": "damsgrad",
    "dsgdceca": "ceca",
}
# Methods that have neither a choice nor a recipe of their name, with their options. The reference of algorithms lists them.
METHODS = {
    ("DSGD",): "algorithm=dpsgd",
    ("DGD",): "algorithm=dpsgd overlap=true",
    ("C-SGD", "C-PSGD", "centralized"): "algorithm=allreduce",
    ("local",): "algorithm=dpsgd topology=solo",
    ("GT", "DSGT"): "algorithm=gradient_tracking",
    ("GNSD",): "algorithm=diging",
    ("GT-DSGD",): "algorithm=aug_dgm",
    ("QGM",): "algorithm=qg_dsgdm",
    ("push-sum",): "algorithm=sgp",
    ("OSGP",): "algorithm=sgp overlap=true",
    ("ADD-OPT",): "algorithm=push_diging",
    ("D²",): "algorithm=exact_diffusion algorithm.lazy=false schedule=lazy",
    ("NIDS",): "algorithm=exact_diffusion algorithm.nids=true",
    ("LED",): "algorithm=exact_diffusion local_steps=5",
    ("Prox-ED",): "algorithm=prox_exact_diffusion",
    ("Prox-NIDS",): "algorithm=prox_exact_diffusion algorithm.nids=true",
    ("DPGM",): "algorithm=prox_dgd",
    ("DFedAvg",): "algorithm=dpsgd local_steps=5",
    ("DFedAvgM",): "algorithm=dpsgd local_steps=5 optimizer=momentum",
    ("Scaffnew",): "algorithm=proxskip algorithm.p=0.2 topology=complete",
    ("SwarmSGD",): "algorithm=adpsgd local_steps=4",
    ("EAMSGD",): "algorithm=easgd optimizer=momentum optimizer.nesterov=true",
    ("Q1-G",): "algorithm=example/q1",
    ("Q2-G",): "algorithm=example/q2",
    ("Epidemic Learning",): "schedule=epidemic schedule.s=3",
    ("Moshpit SGD",): "n=9 schedule=p_peer_hypercube schedule.p=2",
}
_ONLY_NEAREST = {"DFedAvgM", "Scaffnew", "SwarmSGD", "EAMSGD", "Moshpit SGD"}
_ABSENT = {"admm", "dadmm", "consensusadmm", "gtsarah", "gtsaga"}


def find_choice(group: str, name: str) -> tuple[str, str]:
    """Return the group and the built-in choice that `name` spells in any case and punctuation, or else the arguments.

    >>> find_choice("algorithm", "D-PSGD"), find_choice("algorithm", "DP-SGD")
    (('algorithm', 'dpsgd'), ('recipe', 'dp_sgd'))
    """
    words = re.sub(r"[-\s]", "_", name.lower())
    owners = (group, "recipe") if group == "algorithm" else (group,)
    for owner in owners:
        if words in _list_choices(owner):
            return owner, words
    letters = _to_letters(name)
    for owner in owners:
        choices = {_to_letters(choice): choice for choice in _list_choices(owner)}  # dpsgd replaces dp_sgd
        if found := choices.get(_NAMES.get(letters, letters)) or choices.get(letters.removesuffix("sgd")):
            return owner, found
    return group, name


def suggest_method(name: str, *, python: bool = False) -> str:
    """Return a sentence on how to run the method of this name, in a command or in Python, or "" for an unknown name.

    >>> suggest_method("dfedavg"), suggest_method("DFedAvg", python=True)
    ('Use algorithm=dpsgd local_steps=5.', "Use algorithm='dpsgd', local_steps=5.")
    """
    letters = _to_letters(name)
    if letters in _ABSENT:
        return "This method is not included."
    write = _to_keywords if python else str
    for names, options in METHODS.items():
        if letters in map(_to_letters, names):
            remark = "Only a similar method is included. " if names[0] in _ONLY_NEAREST else ""
            return f"{remark}Use {write(options)}."
    group, choice = find_choice("algorithm", name)
    if group == "recipe":
        return f"Use {write(f'recipe={choice}')}."
    return f"Did you mean {choice}?" if choice != name else ""


def _to_keywords(options: str) -> str:
    values = {key: yaml.safe_load(value) for key, value in map(split_override, options.split())}
    return ", ".join(f"**{ {key: value} }" if "." in key else f"{key}={value!r}" for key, value in values.items())


def _to_letters(name: str) -> str:
    return re.sub(r"[-_\s]", "", name.lower()).replace("²", "2")


def _list_choices(group: str) -> list[str]:
    return sorted(file.stem for file in (CONF / group).glob("*.yaml"))
