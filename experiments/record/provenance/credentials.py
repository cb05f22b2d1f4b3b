"""Keeps credentials out of everything that is stored or shown: strings whose key ends in token, secret, password or api_key.

An option that reads one through an interpolation is a credential too, and the resolved config lists these under `COPIES`.
A stored config has `MASK` in place of one, so it is no part of a run's identity. One on the command line moves to the
environment at once, so that Hydra, the jobs' names and the files of a sweep or a search see only an interpolation.
"""

import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from experiments._overrides import read_target, split_override

MASK = "***"
COPIES = "_credentials_"
_KEY = re.compile(r"(token|secret|password|(api|access|secret)[_-]?key)$", re.IGNORECASE)
_SPECIAL_TOKEN = re.compile(
    r"(?<![a-z])(bos|eos|eot|eod|pad|padding|unk|unknown|sep|separator|cls|mask|start|end|stop|image|special)[_-]?token$",
    re.IGNORECASE,
)
_MARKER = re.compile(r"<.*>|\[.*\]")  # the form of other special tokens
_NO_VALUE = re.compile(r"\s*|None|\?\?\?|\*\*\*\d+|\$\{[\w.:]+\}")
_HEADER_FIELDS = ("config", "choices", "labels", "setup", "built_optimizer", "problem")
_SHORTEST = 6  # characters; a shorter value is not searched for in texts, where it may be any word
_QUOTED = r""""(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'"""
_VALUE = rf"""{_QUOTED}|(?:\\.|[^,(){{}}\[\]"'\\])+"""  # in Hydra's syntax
_ENTRY = re.compile(rf"(?P<start>[{{,]\s*(?P<key>[\w.-]+)\s*:\s*)(?P<value>{_VALUE})(?=\s*[,}}])|{_QUOTED}")


def is_credential(key: object, value: object) -> bool:
    """Return whether an option is a credential. A tokenizer's special tokens are none.

    >>> [is_credential(key, "abc") for key in ("task.token", "HF_TOKEN", "api_key", "tokenizer", "eos_token")]
    [True, True, True, False, False]
    """
    if not isinstance(value, str) or not (ending := _KEY.search(name := str(key))) or _NO_VALUE.fullmatch(value):
        return False
    return not (_SPECIAL_TOKEN.search(name) or (ending[1].lower() == "token" and _MARKER.fullmatch(value)))


def hide(node: Any, key: object = "") -> Any:
    """Return nested dicts and lists, which are the value of `key`, with `MASK` for each credential."""
    return _hide(node, str(key), _list_copies(node))


def _hide(node: Any, path: str, copies: Collection[str]) -> Any:
    if isinstance(node, Mapping):
        return {name: _hide(value, _join(path, name), copies) for name, value in node.items()}
    if type(node) in (list, tuple):
        return type(node)(_hide(value, path, copies) for value in node)
    return MASK if _is_masked(path, node, copies) else node


def _is_masked(path: str, value: object, copies: Collection[str]) -> bool:
    return is_credential(path, value) or (path in copies and isinstance(value, str) and not _NO_VALUE.fullmatch(value))


def _list_copies(config: Any) -> Collection[str]:
    copies = config.get(COPIES) if isinstance(config, Mapping) else None
    return copies if isinstance(copies, list) else ()


def _join(path: str, name: object) -> str:
    return f"{path}.{name}" if path else str(name)


def hide_in_header(header: Mapping[str, Any]) -> dict[str, Any]:
    """Return a record's header without the credentials in those fields that hold options."""
    return {name: hide(value) if name in _HEADER_FIELDS else value for name, value in header.items()}


def hide_in_text(text: str, config: Any) -> str:
    """Return a text, such as a traceback, without the values of a config's credentials."""
    for _, value in _find(config):
        if len(value) >= _SHORTEST:
            text = text.replace(value, MASK)
    return text


def refuse_unset(stored: Any, options: Mapping[str, Any]) -> None:
    """Raise ValueError if a stored config had a credential that is None among these dotted `options`."""
    for key, _ in _find(stored):
        if options.get(key, "") is None:
            raise ValueError(_ask_for(key))


def _ask_for(key: str) -> str:
    return f"{key} is a credential, so its value is not taken from a stored run. Pass it again, as {key}=…"


def refuse_hidden(config: Any) -> None:
    """Raise ValueError if a config that is to be built has a `MASK`, as a stored one does."""
    for key, value in _find(config):
        if value == MASK:
            raise ValueError(_ask_for(key))


def refuse_swept(overrides: Iterable[str]) -> None:
    """Raise ValueError if an override sweeps over credentials, as its runs would pass for repetitions of one."""
    for override in hide_in_overrides(overrides):
        if "},${oc.env:" in override and is_credential(key := read_target(override), "a value"):
            raise ValueError(
                f"{key} is a credential by its name, so records mask it and cannot tell the runs of this sweep apart. "
                "Rename the option, so that it does not end in token, secret, password or api_key."
            )


def hide_in_overrides(overrides: Iterable[str]) -> list[str]:
    """Return the overrides as `move_to_environment` does, but leave the environment as it is.

    >>> hide_in_overrides(["n=4", "task.token=abc", "+task.login={user: me, password: 'a, b'}"])
    ['n=4', 'task.token=${oc.env:GOSSIP_TASK_TOKEN}', '+task.login={user: me, password: ${oc.env:GOSSIP_TASK_LOGIN_PASSWORD}}']
    """
    return [_refer(override, "", {}) for override in overrides]


def move_to_environment(overrides: Iterable[str], scope: str = "") -> list[str]:
    """Return the overrides with interpolations for their credentials, and set these variables. Only a command may call this.

    `scope` tells the variables of a recipe file from those of other files and of the command line.
    """
    variables: dict[str, str] = {}
    overrides = [_refer(override, scope, variables) for override in overrides]
    os.environ.update(variables)
    return overrides


def names_credential(arguments: Iterable[str]) -> bool:
    """Return whether a script's arguments may hold a credential, as in --api-key VALUE or token=VALUE."""
    return any(is_credential(key, value or "the next argument") for key, value in map(split_override, arguments))


def _find(node: Any, path: str = "", copies: Collection[str] = ()) -> Iterator[tuple[str, str]]:
    if isinstance(node, Mapping):
        for name, value in node.items():
            yield from _find(value, _join(path, name), copies or _list_copies(node))
    elif isinstance(node, list | tuple):
        for value in node:
            yield from _find(value, path, copies)
    elif _is_masked(path, node, copies):
        yield path, node


def _refer(override: str, scope: str, variables: dict[str, str]) -> str:
    """Return the override with an interpolation for each credential, whose value is added to `variables`."""
    spelling, text = split_override(override)
    key = read_target(override)
    found: dict[str, str] = {}

    def replace(name: str, written: str) -> str:
        if not _KEY.search(name) or not is_credential(name, value := _parse(written)) or "${" in value:
            return written
        variable = re.sub(r"[^A-Z0-9]+", "_", f"GOSSIP_{scope}_{name}".upper())
        variable += f"_{len(found) + 1}" if variable in found else ""  # as in a sweep
        found[variable] = value
        return f"${{oc.env:{variable}}}"

    def replace_entry(match: re.Match[str]) -> str:
        return match["start"] + replace(f"{key}.{match['key']}", match["value"]) if match["key"] else match[0]

    if text.startswith(("{", "[{")):
        text = _ENTRY.sub(replace_entry, text)
    elif _KEY.search(key) and re.fullmatch(rf"({_VALUE})(,({_VALUE}))*", text):
        text = re.sub(_VALUE, lambda match: replace(key, match[0]), text)
    variables.update(found)
    return f"{spelling}={text}" if found else override


def _parse(written: str) -> Any:
    """Return the value that Hydra reads, or None if it cannot. The command then reports that."""
    from hydra.core.override_parser.overrides_parser import OverridesParser  # here, as reading records rarely needs it
    from hydra.errors import HydraException

    try:
        return OverridesParser.create().parse_override(f"key={written.strip()}").value()
    except HydraException:
        return None
