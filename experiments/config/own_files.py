"""Choices from a user's Python file, without a package or YAML: `algorithm=mine.py:MyMethod`, and so all groups in `LINKED`.

Such a choice becomes a config in Hydra's store, whose keys are the arguments of the class or function. It also has a digest of
the file, so that runs of different versions are neither averaged nor resumed as one.
"""

import hashlib
import inspect
import pkgutil
import re
import tokenize
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hydra.core.config_store import ConfigStore
from hydra.core.override_parser.overrides_parser import OverridesParser

from experiments.data import histograms

if TYPE_CHECKING:
    from gossip.algorithm import Algorithm

# group → the arguments that come from the rest of the config
LINKED = {
    "algorithm": ("optimizer", "compressor"),
    "compressor": (),
    "topology": ("n",),
    "schedule": ("n", "topology", "weights", "seed"),
    "optimizer": (),
    "weights": ("n", "topology", "seed"),
    "partition": (),
    "attack": (),
}
_GRAPH_GROUPS = ("topology", "weights", "schedule")  # they may ask for the label histograms
_FROM_TASK = ("seed", "inputs", "columns")  # the arguments that a task gives its partition, after the labels and n
_versions: dict[tuple[str, str], tuple[Any, str]] = {}  # (FILE.py:NAME, digest) → the class or function, and the source


def register_choices(words: Sequence[str]) -> tuple[str, ...]:
    """Tell Hydra of the choices FILE.py:NAME among these options, and return their digests. This runs the files."""
    digests = []
    for group, choice in _find_choices(words):
        node = _make_node(group, choice)
        *folders, name = filter(None, choice.split("/"))
        ConfigStore.instance().store(name, node, "/".join([group, *folders]), package=group, provider=__name__)
        digests.append(node["_digest_"])
    return tuple(digests)


def make(_file_: str, _digest_: str, **options: Any) -> Any:
    """The `_target_` of such a choice. Lists become tuples where the default is one."""
    if isinstance(asked := options.get("histograms"), str) and asked == histograms.FROM_TASK:
        options["histograms"] = histograms.count_labels(_file_)
    return make_optimizer(_file_, _digest_, **options)()


def make_schedule(_file_: str, _digest_: str, **options: Any) -> Any:
    """The `_target_` of a schedule, which may also be given as a mixing matrix or a topology."""
    from graphs import as_schedule  # here, as --help does not need torch

    return as_schedule(make(_file_, _digest_, **options))


def make_optimizer(_file_: str, _digest_: str, **options: Any) -> partial[Any]:
    """The `_target_` of an optimizer or a partition: the class or function with its options, which then gets the rest."""
    target, _ = _load_version(_file_, _digest_)
    tuples = {p.name for p in inspect.signature(target).parameters.values() if isinstance(p.default, tuple)}
    return partial(
        target, **{key: tuple(v) if key in tuples and isinstance(v, list) else v for key, v in options.items()}
    )


def target_of(node: Any) -> Any:
    """The class or function of a config's node if it is such a choice, else the name in its `_target_`."""
    return _load_version(node["_file_"], node["_digest_"])[0] if "_file_" in node else node.get("_target_")


def find_target(node: Any) -> Any:
    """The class or function of a config's node; None if there is none, which is reported when the node is instantiated."""
    try:
        target = target_of(node)
        return target if callable(target) else pkgutil.resolve_name(target)
    except Exception:
        return None


def find_algorithm_class(node: Any) -> "type[Algorithm] | None":
    """The class of a config's algorithm; None if a function makes the algorithm, or if there is none."""
    from gossip.algorithm import Algorithm  # here, as --help does not need torch

    target = find_target(node)
    return target if isinstance(target, type) and issubclass(target, Algorithm) else None


def read_sources(config: Mapping[str, Any]) -> dict[str, str]:
    """Path → text of the files that a config has chosen."""
    nodes = [node for group in LINKED if "_file_" in (node := config.get(group) or {})]
    return {node["_file_"].rpartition(":")[0]: _load_version(node["_file_"], node["_digest_"])[1] for node in nodes}


def list_options(group: str) -> set[str]:
    """The keys of all such choices in a group. Launchers pass the store on to their processes."""

    def keys(entry: Any) -> set[str]:
        if isinstance(entry, dict):
            return {key for inner in entry.values() for key in keys(inner)}
        return set(entry.node) if entry.provider == __name__ else set()

    return keys(ConfigStore.instance().repo.get(group, {}))


def _find_choices(words: Sequence[str]) -> Iterator[tuple[str, str]]:
    for word in words:
        group, _, value = word.partition("=")
        if group in LINKED and ".py" in value:
            override = OverridesParser.create().parse_override(word)
            values = override.sweep_iterator() if override.is_sweep_override() else [override.value()]
            texts = (str(getattr(value, "text", value)) for value in values)  # without quotes
            yield from ((group, text) for text in texts if re.search(r"\.py(:|$)", text))


def _make_node(group: str, choice: str) -> dict[str, Any]:
    from torch.optim import Optimizer  # here, as --help does not need torch

    from gossip import Algorithm
    from gossip.attacks import Attack

    if not re.search(r"\.py:\w+$", choice):
        raise ValueError(f"{group}={choice} names no class or function in the file. Write {group}=FILE.py:NAME.")
    _, digest = _read_file(choice)
    target, _ = _load_version(choice, digest)
    if not (inspect.isclass(target) or inspect.isfunction(target)):
        raise ValueError(
            f"{group}={choice} is a {type(target).__name__}. Name a class, or a function that makes the {group}."
        )
    if group == "algorithm" and inspect.isclass(target) and not issubclass(target, Algorithm):
        raise ValueError(f"{group}={choice} is no algorithm. Name a subclass of gossip.Algorithm.")
    if group == "attack" and inspect.isclass(target) and not issubclass(target, Attack):
        raise ValueError(f"{group}={choice} is no attack. Name a subclass of gossip.attacks.Attack.")
    parameters = list(inspect.signature(target).parameters.items())
    if group == "optimizer":
        if not parameters or (inspect.isclass(target) and not issubclass(target, Optimizer)):
            raise ValueError(
                f"{group}={choice} is no optimizer. Name a subclass of torch.optim.Optimizer, or a function that makes one of "
                "its first argument, the parameters."
            )
        del parameters[0]
    if group == "partition":
        positional = [name for name, p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
        if len(positional) < 2 or positional[0] == "n" or {*positional[:2]} & {*_FROM_TASK}:
            raise ValueError(
                f"{group}={choice} takes ({', '.join(name for name, _ in parameters)}). A partition begins with the arguments "
                "(labels, n), and returns the sample numbers of each worker. Name such a function."
            )
        parameters = [(name, p) for name, p in parameters[2:] if name not in _FROM_TASK]
    maker = {"schedule": make_schedule, "optimizer": make_optimizer, "partition": make_optimizer}.get(group, make)
    node: dict[str, Any] = {
        "_target_": f"{__name__}.{maker.__name__}",
        "_convert_": "partial",
        "_file_": choice,
        "_digest_": digest,
    }
    for name, p in parameters:
        if name in LINKED[group]:
            node[name] = f"${{{name}}}"
        elif p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD):
            node[name] = histograms.FROM_TASK if name == "histograms" and group in _GRAPH_GROUPS else "???"
        elif _is_plain(p.default):
            node[name] = p.default
    return node


def _is_plain(value: Any) -> bool:
    """Whether a config can hold this default. It would take the text "none" for a misspelt null."""
    if type(value) in (list, tuple):
        return all(map(_is_plain, value))
    return value is None or (type(value) in (bool, int, float, str) and value not in ("none", "None", "nil"))


def _read_file(choice: str) -> tuple[str, str]:
    """The text of the file, and its digest."""
    path = Path(choice.rpartition(":")[0])
    try:
        with tokenize.open(path) as file:
            text = file.read()
    except (OSError, SyntaxError, UnicodeError) as error:
        raise ValueError(f"{choice}: the file cannot be read ({error}). Give its path from {Path.cwd()}.") from None
    return text, hashlib.blake2b(text.encode(), digest_size=6).hexdigest()


def _load_version(choice: str, digest: str) -> tuple[Any, str]:
    """A process keeps what it has loaded, so an edit changes no later job of its sweep."""
    from experiments.data.own_model import attribute, source

    if (choice, digest) not in _versions:
        (text, found), (path, _, name) = _read_file(choice), choice.rpartition(":")
        if found != digest:
            raise ValueError(
                f"{path} has changed since the command began. All its runs use one version. Start it again."
            )
        _versions[choice, digest] = attribute(source(path), name, path), text
    return _versions[choice, digest]
