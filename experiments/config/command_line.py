"""The arguments of the command `python -m experiments.train`, and its error messages."""

import contextlib
import difflib
import io
import logging
import os
import re
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import yaml
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException, InstantiationException, MissingConfigException, OverrideParseException
from omegaconf import OmegaConf
from omegaconf.errors import (
    ConfigAttributeError,
    ConfigKeyError,
    MissingMandatoryValue,
    OmegaConfBaseException,
)

from experiments.config import own_files, schema
from experiments.config.secret import mask_option
from experiments.record import settings
from experiments.record.settings import flatten_config
from experiments.runners import signals
from experiments.runners.outcome import WorkerError, under_torchrun

# Under torchrun, for all ranks but 0: no folder and no log from Hydra.
OTHER_RANK_OVERRIDES = [
    "hydra.output_subdir=null",
    "hydra/job_logging=none",
    "hydra/hydra_logging=none",
    "hydra.run.dir=.",
]
INTEGER_KEYS = [name for name, hint in schema.TYPES.items() if hint in (int, int | None)]
RECIPE_FILE = "recipe_file"  # among Hydra's choices
# Words after which the user's configs may define further keys.
_OWN_CONFIGS = re.compile(r"^(--config-|-c[dnp]\b|hydra\.searchpath=|hydra\.job\.config_name=)|\$\{")
DISK_ERROR = r"(?:OSError|PermissionError|FileNotFoundError): (\[Errno \d+\] .*)"


def translate_arguments(arguments: Sequence[str], conf: Path, *, check_keys: bool = True) -> list[str]:
    """Translate the command's arguments into Hydra's.

    -m comes first and other flags last. A W&B agent's --a.b=c becomes a.b=c, and the choice of a nested group gets its slash
    (task.model=cnn becomes task/model=cnn). `recipe=FILE.yaml` is replaced by the options in the file; with several
    values, each job of the sweep does that. Choices FILE.py:NAME become known to Hydra.

    Misspelt keys are refused here, before a sweep has made its folder. They are left to the loader if the user's configs may
    define them, or without `check_keys`, which is for a part of a command.

    Raises SystemExit with a line about a key or a flag that does not exist, or a sweep under torchrun.
    """
    many = [word for word in arguments if word in ("-m", "--multirun")]
    check_keys = check_keys and not any(map(_OWN_CONFIGS.search, arguments))
    files = (
        _expand_recipes(word, conf, check_keys) if word.startswith("recipe=") else [word]
        for word in arguments
        if word not in many
    )
    rest = [mask_option(normalize_option(word, conf)) for options in files for word in options]
    check_keys = check_keys and not any(map(_OWN_CONFIGS.search, rest))
    for word in rest:
        if word.startswith("-"):
            _refuse_flag(word)
        elif "=" in word:
            _refuse_malformed(word)
            if check_keys:
                _refuse_misspelt(word, conf)
    options, flags = _split_flags(rest)
    options += keep_recipe_optimizer(options, conf)
    with exit_on_hydra_error():
        own_files.register_choices(options)
    if {"launch=workers", "launch=blocks"} & set(options):
        from gossip.network.transports.launchers import (
            launcher_variables,  # imports torch, so only after all refusals of words
        )

        os.environ.update(launcher_variables())
    if not under_torchrun():
        return [*many, *options, *flags]
    if many:
        raise SystemExit(
            "error: --multirun under torchrun. Every process would sweep on its own. Sweep without torchrun "
            "(launch=workers starts the processes of each run), or start torchrun once per run."
        )
    return [*options, *(OTHER_RANK_OVERRIDES if os.environ["RANK"] != "0" else ()), *flags]


def keep_recipe_optimizer(options: Sequence[str], conf: Path) -> list[str]:
    """The option that keeps a recipe's optimizer under a built-in study, if the recipe sets options of its matrices.

    A study's optimizer replaces that of a recipe, and has no such options.

    >>> keep_recipe_optimizer(["study=benchmark", "recipe=demuon"], schema.CONF)
    ['optimizer=muon_batched']
    """
    chosen = {key.lstrip("+~"): value for key, _, value in (word.partition("=") for word in options)}
    files = {group: {path.stem: path for path in (conf / group).glob("*.yaml")} for group in ("study", "recipe")}
    if "optimizer" in chosen or any(chosen.get(group) not in paths for group, paths in files.items()):
        return []
    recipe = yaml.safe_load(files["recipe"][chosen["recipe"]].read_text(encoding="utf-8"))
    if "matrices" not in recipe.get("optimizer", {}):
        return []
    return [f"optimizer={name}" for entry in recipe["defaults"] if (name := entry.get("override /optimizer"))]


def _split_flags(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """The options, and the flags with their values: Hydra refuses options on both sides of a flag.

    >>> _split_flags(["n=4", "--config-dir", "own", "seed=1", "--resolve", "~cost"])
    (['n=4', 'seed=1', '~cost'], ['--config-dir', 'own', '--resolve'])
    """
    options, flags, former = list[str](), list[str](), ""
    for word in words:
        is_value = former.startswith("-") and "=" not in former + word and not word.startswith("~")
        (flags if word.startswith("-") or is_value else options).append(word)
        former = word
    return options, flags


def is_recipe_file(value: object) -> bool:
    """Whether the value of `recipe=` is a file of options, and not the name of a built-in recipe."""
    return isinstance(value, str) and re.fullmatch(r".+\.ya?ml", value) is not None


def _expand_recipes(word: str, conf: Path, check_keys: bool) -> list[str]:
    """The options in the file of `recipe=FILE.yaml`. Several recipes stay one word, once their files are checked."""
    value = word.removeprefix("recipe=")
    names = [value] if os.path.isfile(value) else [name.strip("'\"") for name in value.split(",")]
    if not any(map(is_recipe_file, names)):
        return [word]
    if len(names) == 1:
        return _read_recipe(f"recipe={names[0]}")
    for name in filter(is_recipe_file, names):
        with exit_on_hydra_error():
            words = translate_arguments([f"recipe={name}"], conf, check_keys=check_keys)
            options = OverridesParser.create().parse_overrides(words)
        if several := [option.input_line for option in options if option.is_sweep_override()]:
            raise SystemExit(
                f"error: {name} has {several[0]}. In a sweep over recipes, a file is one setting. Move that to the command line"
            )
    return [f"recipe={','.join(settings.format_override('', name)[1:] for name in names)}"]


def _read_recipe(word: str) -> list[str]:
    """The options in the file of `recipe=FILE.yaml`: a list, such as that of `experiments.plan` or Hydra's overrides.yaml."""
    path = Path(word.removeprefix("recipe="))
    try:
        options = yaml.safe_load(path.read_text(encoding="utf-8"))
    except (OSError, ValueError, RecursionError, yaml.YAMLError) as error:
        raise SystemExit(
            f"error: {word}: the file cannot be read ({' '.join(str(error).split())}). Give another one"
        ) from None
    if not isinstance(options, list) or not all(isinstance(option, str) and "=" in option for option in options):
        raise SystemExit(f"error: {word}: the file holds no list of options. Write one a line: - optimizer.lr=0.1")
    return options


def normalize_option(word: str, conf: Path) -> str:
    """`--optimizer.lr=0.1` as `optimizer.lr=0.1`, `task.model=cnn` as `task/model=cnn`, and Python's None as null.

    >>> normalize_option("--clip=None,1.0", Path())  # from W&B, which writes null as None
    'clip=null,1.0'
    """
    flag = re.fullmatch(r"--([a-z_]+(?:[./][\w.]+)?=.*)", word, re.DOTALL)
    word = flag[1] if flag and re.split("[./=]", flag[1])[0] in schema.KEYS else word
    key, _, value = word.partition("=")
    if "." in key and (conf / key.replace(".", "/")).is_dir() and re.fullmatch(r"[\w,]+", value):
        return f"{key.replace('.', '/')}={value}"
    return word if key in schema.GROUPS else re.sub("(?<=[=,])None(?=,|$)", "null", word)


def _refuse_flag(word: str) -> None:
    try:
        from hydra._internal.utils import get_args_parser

        flags = [flag for action in get_args_parser()._actions for flag in action.option_strings]
    except (ImportError, AttributeError):  # Hydra then refuses a wrong flag itself, with a longer message
        return
    if not any(flag.startswith(word.partition("=")[0]) for flag in flags):
        raise SystemExit(f"error: {word} is no flag. Options are written key=value, such as seed=1. --help lists them.")


def _refuse_malformed(word: str) -> None:
    key, _, value = word.partition("=")
    if not key:
        raise SystemExit(f"error: {word} has no key. Options are written key=value, such as seed=1. --help lists them.")
    if key[0] == "+" and key.lstrip("+") in schema.GROUPS:
        raise SystemExit(
            f"error: {word} adds a second choice to a group. A group has one choice. Write {word.lstrip('+')}"
        )
    if re.search(r"(^|,)0\d", value) and key.lstrip("+") in INTEGER_KEYS:
        raise SystemExit(f"error: {word} has a zero in front of a whole number. Leave it out.")
    if (value == "null" or value[:1] in ("[", "{")) and key in schema.GROUPS:
        raise SystemExit(f"error: {word} is no choice. A group takes the name of one of its files. --help lists them.")


def _refuse_misspelt(word: str, conf: Path) -> None:
    top = re.split("[./@=]", word.lstrip("+"))[0]
    if top.isidentifier() and top not in (*schema.KEYS, "hydra") and (remedy := schema.suggest_key(top, conf)):
        raise SystemExit(f"error: {word}: there is no key {top} in the config. {remedy}")


def find_cause(error: BaseException) -> BaseException:
    """The original error, if a part of the config could not be instantiated, else the error itself."""
    return error.__cause__ if isinstance(error, InstantiationException) and error.__cause__ else error


def is_user_error(error: BaseException) -> bool:
    """Whether the error is about the user's input or the disk, so that its message is enough, without a traceback."""
    kinds = (ValueError, OSError, MissingMandatoryValue, WorkerError)
    return isinstance(find_cause(error), kinds)


def is_config_error(error: BaseException) -> bool:
    """Whether the error names a config key, so that the traceback is for the log."""
    return is_user_error(error) or isinstance(error, (InstantiationException, OmegaConfBaseException))


def run_reporting_errors(act: Callable[[], object]) -> int:
    """Run a command that instantiates a config: 0, or 2 after one line for an error in the config."""
    try:
        act()
    except Exception as error:
        if not is_config_error(error):
            raise
        print(f"error: {format_error(error)}", file=sys.stderr)
        return 2
    return 0


def format_error(error: BaseException) -> str:
    """The message for the user: for a failed instantiation the cause and the config key; for an error of the disk one line, even
    if a worker raised it."""
    if isinstance(error, MissingMandatoryValue):
        return f"{error.full_key} has no default here. Give {error.full_key}=…"
    if "hydra:job.num" in str(error) or "hydra.job.num" in str(error):
        return (
            "hydra.job.num is the number of a job of a sweep, and this is a single run. Give a number, or sweep with -m"
        )
    if isinstance(error, OmegaConfBaseException) and error.full_key:  # its further lines name internals
        return f"{str(error).splitlines()[0]} (config key: {error.full_key})"
    cause: Any = find_cause(error)
    if cause is not error:
        key = str(error).rpartition("full_key: ")[2].strip()
        return f"{cause}" + (f" (config key: {key})" if key and key != str(error) else "")
    if isinstance(error, WorkerError) and (reason := re.search(rf"{DISK_ERROR}\s*$", str(error))):
        return reason[1]
    return str(error)


@contextlib.contextmanager
def exit_on_hydra_error() -> Iterator[None]:
    """End the command with one plain line if Hydra refuses its arguments; with HYDRA_FULL_ERROR=1 show its traceback."""
    setting = os.environ.get("HYDRA_FULL_ERROR")
    os.environ["HYDRA_FULL_ERROR"] = "1"  # then Hydra raises errors instead of printing them
    try:
        yield
    except (HydraException, OmegaConfBaseException, ValueError) as error:
        if setting == "1":
            raise
        raise SystemExit(f"error: {explain_hydra_error(error)}") from None
    finally:
        if setting is None:
            os.environ.pop("HYDRA_FULL_ERROR", None)
        else:
            os.environ["HYDRA_FULL_ERROR"] = setting


def explain_hydra_error(error: Exception) -> str:
    """Hydra's error in one line: the wrong argument, and the valid ones."""
    cause: Any = error.__cause__
    if isinstance(error, MissingConfigException) and error.options:
        group, _, name = str(error.missing_cfg_file).rpartition("/")
        return f"{group}={name}: there is no such choice. {schema.suggest_name(name, error.options)}"
    if isinstance(error, OverrideParseException):
        key, _, value = str(error.override).partition("=")
        return (
            f"{error.override} cannot be read. Options are written key=value, with quotes around lists, "
            f"'task.model.hidden=[64,32]', and two pairs of quotes around text with signs: '{key}=\"{value}\"'"
        )
    if isinstance(cause, ConfigKeyError | ConfigAttributeError) and cause.parent_node is not None:
        word = str(error).rpartition("To append to your config use +")[2] or cause.full_key
        if cause.full_key == cause.key and (remedy := schema.suggest_key(str(cause.key), schema.CONF)):
            return f"{word}: there is no key {cause.key} in the config. {remedy}"
        options = flatten_config(OmegaConf.to_container(cause.parent_node, resolve=False))  # pyrefly: ignore
        names = {path.rpartition(".")[2]: path for path in options if "._" not in f".{path}"}
        similar = difflib.get_close_matches(str(cause.key), names, 1)
        group = str(cause.full_key).removesuffix(str(cause.key))
        remedy = f"Did you mean {group}{names[similar[0]]}?" if similar else f"Choose from {', '.join(names.values())}."
        if not names:
            remedy = (
                f"The file of this {group.rstrip('.')} names no options. If its class has this field, write ++{word}."
            )
        return f"{word}: there is no such option. {remedy}"
    if reason := schema.explain_wrong_type(cause):
        return reason
    if group := re.match(r"Could not override '(.*?)'\. No match", str(error)):
        word = str(error).partition("To append to your default list use ")[2].strip()
        if word and re.split("[/@]", group[1])[0] not in schema.GROUPS:
            return (
                f"{group[1]} is a group of your own, which the defaults list does not name. Add it with a plus: {word}"
            )
        return f"{group[1]}=… has no effect on what is chosen here, which has no such group. Leave it out."
    if several := re.match("Ambiguous value for argument '(.*?)=(.*)'\n", str(error)):
        return f"{several[1]}={several[2]} gives several values. A single run takes one. Add -m for a sweep over them."
    return " ".join(str(error).split())


def use_own_loader() -> contextlib.AbstractContextManager[None]:
    """`loading.use_in_next_hydra`, or a warning if Hydra lacks the internals for that."""
    try:
        from experiments.config.loading import use_in_next_hydra
    except (ImportError, AttributeError, TypeError):
        warnings.warn(
            "With this version of Hydra, helper keys are refused, and a study needs the line '# @package _global_'.",
            stacklevel=2,
        )
        return contextlib.nullcontext()
    return use_in_next_hydra()


def make_config_path_absolute(arguments: Sequence[str]) -> list[str]:
    """Take the folder of `--config-path` from the working directory, if it is there. Hydra would look beside our code."""
    words = list(arguments)
    for index, word in enumerate(arguments):
        flag, equals, folder = word.partition("=")
        if equals and flag in ("--config-path", "-cp") and os.path.isdir(folder):
            words[index] = f"--config-path={os.path.abspath(folder)}"
        elif index and arguments[index - 1] in ("--config-path", "-cp") and os.path.isdir(word):
            words[index] = os.path.abspath(word)
    return words


def name_recipe_file(arguments: Sequence[str]) -> list[str]:
    """The option by which a run records its single `recipe=FILE.yaml`, which `translate_arguments` replaces."""
    files = [word.removeprefix("recipe=").strip("'\"") for word in arguments if word.startswith("recipe=")]
    if files and is_recipe_file(files[-1]) and os.path.isfile(files[-1]):
        return [settings.format_override(f"++hydra.runtime.choices.{RECIPE_FILE}", files[-1])]
    return []


def prepare_console() -> None:
    """Print warnings as single lines, and let no failure of the console or the log end a run."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # a console without ‖ ends no run
    warnings.formatwarning = lambda message, *_, **__: f"warning: {message}\n"  # without the line of code
    warnings.filterwarnings(
        "once", r"(gossip|graphs|experiments)\.\S+ is deprecated\. Use ", DeprecationWarning
    )  # such as a former `_target_`
    logging.raiseExceptions = False  # nor does a full disk end it by its log


def handle_signals() -> None:
    """End like after an interrupt if Slurm ends the job or the terminal is closed: it is recorded, and all processes end."""
    signals.install_handler(_interrupt)


def _interrupt(number: int, frame: Any) -> None:
    raise signals.make_interrupt(number)


def find_exit_code(stop: KeyboardInterrupt) -> int:
    """The exit code of a command that was ended by a signal."""
    return 128 + signals.find_signal(stop)
