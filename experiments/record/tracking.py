"""Sends metrics to W&B or TensorBoard: one run per job, opened in the process that started it. Its errors never end a training.

`open_tracker` returns an object with `log` and `finish`; with track=off these do nothing. The run's record
(`experiments.record.records`) does not need it. W&B's variables (WANDB_MODE, WANDB_PROJECT, WANDB_ENTITY, WANDB_DIR, WANDB_NAME,
WANDB_RUN_GROUP, …) work as usual. WANDB_FINISH_TIMEOUT limits the last upload. W&B's system monitor is always off. If an offline
run is resumed in its own folder, `wandb sync` joins the parts into one run.
"""

import contextlib
import io
import json
import logging
import math
import os
import shlex
import ssl
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any

from experiments.record import keys, names, records, tensorboard, workers
from experiments.record.effective import drop_unused_parts, with_own_mixing
from experiments.record.identity import read_origin
from experiments.record.names import CONFIG_KEY, make_group_name
from experiments.record.settings import FREE_ON_RESUME, encode, find_differences

# The prefixes of the metrics that are plotted over rounds.
GROUPS = ("eval", "consensus", "train", "idle", "staleness", "live", "nonfinite", "privacy", "algorithm")
_QUIET: dict[str, Any] = {"silent": True, "console": "off", "save_code": False, "disable_git": True}
_QUIET |= {"x_disable_stats": True, "x_save_requirements": False}
OFFLINE = "GOSSIP_WANDB_OFFLINE"  # an environment variable, which is set once W&B's server has failed to answer
ONLINE_ID = "wandb-id.txt"  # in the folder of a run that was online, or whose W&B files are in WANDB_DIR
FINISH_TIMEOUT = 30.0  # seconds for the last uploads, unless WANDB_FINISH_TIMEOUT is set
log = logging.getLogger(__name__)


class NullTracker:
    """A tracker that does nothing, for `track=off`."""

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Do nothing."""

    def replace_header(self, header: Mapping[str, Any]) -> None:
        """Do nothing."""

    def finish(self, failed: bool = False) -> None:
        """Do nothing."""

    def __enter__(self) -> "NullTracker":
        return self

    def __exit__(self, kind, error, trace) -> None:
        self.finish(failed=error is not None)


class Tracker(NullTracker):
    """Logs metrics to a W&B run or to TensorBoard's files, from the process that opened them.

    Calls from another process or after `finish` are ignored, and so are all errors of the service, each with one warning in the
    log. Leaving a `with` block finishes the run, as failed if an exception passes. Evaluations up to the round `sent` are
    skipped, because a resumed online run has them already. `relabel` applies a new header to the run.
    """

    def __init__(
        self,
        run: Any,
        folder: Path,
        service: str = "W&B",
        sent: float | None = None,
        *,
        relabel: Callable[[Mapping[str, Any]], None] | None = None,
    ) -> None:
        self._relabel = relabel
        self._sent = sent
        self._run = run
        self._folder = folder
        self._pid = os.getpid()
        self._service = service
        self._warned: set[str] = set()
        self._order: dict[str, None] = {}
        self._finished = False
        self._begun = time.monotonic()

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Log an evaluation. `nonfinite` counts its values that are NaN or infinite.

        All x-axes are in the same call, as metrics without them would be missing in a plot over another axis.
        """
        if self._usable("log") and (self._sent is None or metrics["round"] > self._sent):
            self._safely(lambda: self._note_order(metrics))
            count = sum(isinstance(v, float) and not math.isfinite(v) for v in metrics.values())
            self._safely(lambda: self._run.log({**metrics, "nonfinite": count} if count else dict(metrics)))

    def replace_header(self, header: Mapping[str, Any]) -> None:
        """Update the name, group, tags and config of a W&B run after the header of its record has changed."""
        if self._relabel is not None and self._usable("replace_header"):
            self._safely(partial(self._relabel, header))

    def finish(self, failed: bool = False) -> None:
        """Close the run; a second call does nothing."""
        if self._finished or os.getpid() != self._pid:
            return
        if self._service == "W&B":
            self._safely(self._log_media)
        self._finished = True
        self._safely(lambda: self._close(failed))
        if parts := offline_parts(self._folder) or self._list_sync_dir():
            log.info("to upload: wandb sync %s", " ".join(map(str, parts)))

    def _note_order(self, metrics: Mapping[str, Any]) -> None:
        """Store the metrics' order in W&B's summary. The history loses it, and `compare` shows the first one by default."""
        if hasattr(self._run, "summary") and not self._order.keys() >= metrics.keys():
            self._order |= dict.fromkeys(metrics)
            self._run.summary[CONFIG_KEY] = json.dumps(list(self._order))

    def _close(self, failed: bool) -> None:
        try:
            self._run.finish(exit_code=int(failed))
        except TimeoutError:
            settings = self._run.settings
            text = (
                f"The upload to W&B did not finish within {settings.finish_timeout:g} s. The local record is complete. "
                f"Upload the rest later: wandb sync {shlex.quote(settings.sync_dir)}"
            )
            log.warning("%s", text)
            os.environ[OFFLINE] = "1"

    def _log_media(self) -> None:
        if items := make_media(self._folder, time.monotonic() - self._begun):
            # A table makes W&B ask its server at once, and `finish_timeout` does not cover that wait.
            thread = threading.Thread(target=self._safely, args=(lambda: self._run.log(items),), daemon=True)
            thread.start()
            thread.join(None if getattr(self._run, "offline", True) else FINISH_TIMEOUT)

    def _list_sync_dir(self) -> list[str]:
        """Return a list with this offline run's folder inside the shared WANDB_DIR, or [] if the run is not offline."""
        settings = getattr(self._run, "settings", None)
        return [settings.sync_dir] if settings is not None and self._run.offline else []

    def _usable(self, method: str) -> bool:
        if os.getpid() != self._pid:
            self._warn(f"{method} in another process than the one that opened the {self._service} run is ignored")
        elif self._finished:
            self._warn(f"{method} after the {self._service} run was finished is ignored")
        else:
            return True
        return False

    def _safely(self, call: Callable[[], Any]) -> None:
        try:
            call()
        except Exception as error:
            self._warn(f"{self._service} failed, training goes on ({type(error).__name__}: {error})")

    def _warn(self, text: str) -> None:
        kind = text.partition("(")[0]
        if kind not in self._warned:
            self._warned.add(kind)
            log.warning(text)


def open_tracker(
    track: str,
    config: Mapping[str, Any],
    folder: str | Path,
    timeout: float = 12.0,
    swept: bool = False,
    *,
    header: Mapping[str, Any] | None = None,
    varied: Sequence[str] = (),
) -> NullTracker:
    """Start the W&B or TensorBoard tracker of a run. Call this once per run, in the parent process.

    Args:
        track: "off", "tensorboard" (files in `folder`/tensorboard), or W&B's "offline" (needs no account; files in
            `folder`/wandb) or "online". Under W&B's sweep agent, "offline" means "online". WANDB_MODE overrides both.
        config: the resolved config.
        folder: the run's folder.
        timeout: the seconds to wait for W&B to start.
        swept: whether the run is a job of a sweep. It then ignores WANDB_RUN_ID, which names a single run.
        header: the header of the run's record. W&B gets its choices, γ, spectral gap and commit.
        varied: the overrides that distinguish the run from others, for its name.

    If W&B cannot start (no network, no login), there is one warning. An online run is then offline, as are all further runs of
    this process and its children (variable `OFFLINE`), so that a sweep waits only once; an offline run goes on without W&B. The
    same holds for the runs after one whose last uploads have timed out. A run that the user has opened stays open.

    >>> open_tracker("off", {}, ".").log({"round": 1})
    """
    if track not in keys.TRACKERS:
        raise ValueError(f"track must be one of {', '.join(keys.TRACKERS)}, got {track!r}.")
    if track == "tensorboard":
        keys.check_installed(track)
        try:
            return Tracker(tensorboard.Events(config, Path(folder)), Path(folder), "TensorBoard")
        except Exception as error:  # from its packages or the disk
            _warn_once(f"TensorBoard did not start, the run goes on without it ({type(error).__name__}: {error})")
            return NullTracker()
    if not (mode := choose_mode(track)):
        return NullTracker()
    try:
        import wandb

        if not _start_service(mode, timeout):
            return NullTracker()
        id, continued = _choose_run_id(config, Path(folder), mode == "online", swept)
        run = wandb.init(
            project=os.environ.get("WANDB_PROJECT") or "gossip-sgd",
            entity=os.environ.get("WANDB_ENTITY") or None,
            dir=os.environ.get("WANDB_DIR") or str(folder),
            job_type=os.environ.get("WANDB_JOB_TYPE") or str(config.get("study") or "train"),
            **_make_labels(config, header or {}, varied),
            id=id,
            resume="allow" if continued else None,
            allow_val_change=True if continued else None,
            config=_make_wandb_config(config, header or {}),
            mode=mode,  # type: ignore[arg-type]
            reinit="create_new",
            settings=_make_settings(timeout, mode == "online"),
        )
        for axis in keys.AXES:
            run.define_metric(axis)
        for metrics in (*(f"{prefix}/*" for prefix in GROUPS), "nonfinite"):
            run.define_metric(metrics, step_metric="round")
        sent = run.summary.get("round") if continued else None
        if mode == "online" or os.environ.get("WANDB_DIR"):
            Path(folder).mkdir(parents=True, exist_ok=True)
            Path(folder, ONLINE_ID).write_text(run.id, encoding="utf-8")
    except Exception as error:
        text = _describe_failed_start(mode, error)
        log.info("%s. The run is still recorded in %s", text, folder)
        _warn_once(text)
        if mode != "online":
            return NullTracker()
        os.environ[OFFLINE] = "1"
        return open_tracker(track, config, folder, timeout, swept, header=header, varied=varied)
    log.info("W&B: %s", run.url if mode == "online" else mode)  # an offline run warns that it has no URL
    return Tracker(run, Path(folder), sent=sent, relabel=partial(_relabel_run, run, config, varied))


def _make_labels(config: Mapping[str, Any], header: Mapping[str, Any], varied: Sequence[str]) -> dict[str, Any]:
    """Return the `group`, `tags` and `name` of a W&B run. W&B's environment variables take precedence."""
    config = with_own_mixing(config, header)
    origin = read_origin(header) if header else None
    tags = os.environ.get("WANDB_TAGS")
    return {
        "group": os.environ.get("WANDB_RUN_GROUP") or make_group_name(config, origin),
        "tags": tags.split(",") if tags else names.make_tags(config),
        "name": os.environ.get("WANDB_NAME") or names.run_name(config, varied or _agent_options()) or None,
    }


def _relabel_run(run: Any, config: Mapping[str, Any], varied: Sequence[str], header: Mapping[str, Any]) -> None:
    """Update everything in an open W&B run that depends on whether the graph is used."""
    wandb_config = _make_wandb_config(config, header)
    keys = ("graph", "spectral_gap", "effective_gap", CONFIG_KEY)
    run.config.update({key: wandb_config[key] for key in keys}, allow_val_change=True)
    labels = _make_labels(config, header, varied)
    run._settings.run_group = labels["group"]  # W&B has no setter for the group. The two setters below send it along.
    run.tags = labels["tags"]
    run.name = labels["name"]


def choose_mode(track: str) -> str:
    """Return W&B's mode for a value of `track` and the environment variables, or "" if W&B is not used."""
    mode = os.environ.get("WANDB_MODE") or ("online" if "WANDB_SWEEP_ID" in os.environ else track)
    mode = {"dryrun": "offline", "run": "online"}.get(mode, mode)
    if track not in ("offline", "online") or mode in ("off", "disabled"):
        return ""
    return "offline" if mode == "online" and OFFLINE in os.environ else mode


@contextlib.contextmanager
def forget_failures() -> Iterator[None]:
    """On exit, undo a fallback to offline mode that W&B failures caused in this context, so that later runs try the server."""
    was_offline = OFFLINE in os.environ
    try:
        yield
    finally:
        if not was_offline:
            os.environ.pop(OFFLINE, None)


def prepare_processes(track: str, timeout: float = 12.0) -> None:
    """Check W&B's server and log in once, on behalf of all child processes that start later. On failure, they run offline."""
    if choose_mode(track) != "online":
        return
    try:
        _start_service("online", timeout)
    except Exception as error:
        _warn_once(_describe_failed_start("online", error))
        os.environ[OFFLINE] = "1"


def _start_service(mode: str, timeout: float) -> bool:
    """Set up W&B, and for online mode check the server and log in. Return False if `wandb disabled` was run in this folder."""
    import wandb

    if wandb.setup().settings.mode == "disabled":
        return False
    if mode == "online":
        if reason := _find_connection_problem(wandb.setup().settings.base_url, timeout / 2):
            raise ConnectionError(reason)
        _log_in(timeout)
    return True


def _describe_failed_start(mode: str, error: Exception) -> str:
    reason = f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
    return f"W&B did not start, the run goes on {'offline' if mode == 'online' else 'without it'} ({reason})"


def _make_wandb_config(config: Mapping[str, Any], header: Mapping[str, Any]) -> dict[str, Any]:
    """Build W&B's config from the run's config and derived fields, with an exact copy under `CONFIG_KEY` for `compare`."""
    used = drop_unused_parts(with_own_mixing(config, header))
    fields = records.fields_of({"config": config, **header}) | names.name_used_parts(used)
    header_keys = (
        "format",
        "choices",
        "gamma",
        "spectral_gap",
        "effective_gap",
        "user_git",
        "personalized",
        "own_mixing",
        "files",
        "revisions",
        "data_traits",
    )
    header_fields = {key: header[key] for key in header_keys if key in header}
    # Stored as text, because W&B sorts keys and turns 1.0 into 1.
    exact = json.dumps(encode(header_fields | {"config": config}))
    return encode({**fields, **config, CONFIG_KEY: {"config": config, "header": exact}})


def _make_settings(timeout: float, online: bool) -> Any:
    import wandb

    settings = wandb.Settings(init_timeout=timeout, login_timeout=timeout, **_QUIET)
    if online and hasattr(settings, "finish_timeout"):
        settings.finish_timeout = float(os.environ.get("WANDB_FINISH_TIMEOUT") or FINISH_TIMEOUT)
        settings.finish_timeout_raises = True
    elif online:  # older versions of W&B have no timeout, so limit their retries
        settings.x_file_stream_retry_max = settings.x_graphql_retry_max = settings.x_file_transfer_retry_max = 4
    return settings


def _log_in(timeout: float) -> None:
    """In a terminal, prompt for a missing API key for at most `timeout` seconds. `wandb.init` would wait without a limit.

    Raises:
        TimeoutError: no key was entered.
    """
    import wandb

    if wandb.run is not None or not (sys.stdin and sys.stdin.isatty()):
        return
    settings = wandb.setup().settings
    before = settings.mode, settings.silent  # a login that times out disables W&B for the whole process
    settings.mode = "online"
    settings.silent = True
    try:
        if not wandb.login(timeout=math.ceil(timeout), verify=False):
            raise TimeoutError(f"no API key within {timeout:g} s; run `wandb login`")
    finally:
        settings.mode, settings.silent = before


def _choose_run_id(config: Mapping[str, Any], folder: Path, online: bool, swept: bool) -> tuple[str | None, bool]:
    """Return the W&B run id (None for a new one), and whether it continues a run on the server. A resumed run keeps its id."""
    requested_id = os.environ.get("WANDB_RUN_ID") or None
    previous_id = _online_id(config, folder) if online else _stored_id(folder)
    if previous_id and (swept or requested_id in (None, previous_id)):
        return previous_id, online
    if parts := sorted(folder.glob("wandb/offline-run-*/run-*.wandb")):  # resumed here; its record is sent again
        return parts[-1].stem.removeprefix("run-"), False
    if swept and requested_id:
        _warn_once("WANDB_RUN_ID names one run, but in a sweep every job has a run of its own. Unset it")
        return os.urandom(4).hex(), False
    return requested_id, False


def _stored_id(folder: Path) -> str | None:
    path = folder / ONLINE_ID
    return path.read_text(encoding="utf-8").strip() if path.exists() else None


def _online_id(config: Mapping[str, Any], folder: Path) -> str | None:
    """Return the id of the online run that this one resumes, or None. Resuming elsewhere with other settings makes a new run."""
    sources = [folder]
    if config.get("resume") and not config.get("resume_average") and Path(config["resume"], records.METRICS).exists():
        changed = find_differences(records.read(config["resume"]).config, config)
        if all(FREE_ON_RESUME.intersection(key.split(".")) for key in changed):
            sources.append(Path(config["resume"]))
    for source in sources:
        if stored := _stored_id(source):
            return stored
        if files := sorted(source.glob("wandb/run-*/run-*.wandb")):  # of earlier releases
            return files[-1].stem.removeprefix("run-")
    return None


def make_media(folder: Path, seconds: float) -> dict[str, Any]:
    """Return tables and images for W&B: the per-worker metrics, the graph with its spectral properties, and the data partition.

    Drawing takes time, so the two images are left out unless the run took more than 20 `seconds`.
    """
    items: dict[str, Any] = {}
    if (table := workers.read(folder)) is not None:
        items["workers"] = _make_table(table)
    header = records.read(folder).header if seconds > 20 and (folder / records.METRICS).exists() else {}
    if mixing := header.get("mixing"):
        from experiments.record import graph

        W = graph.read_weights(mixing)
        summary = graph.spectral_summary(W, mixing.get("contraction"))
        caption = ", ".join(f"{name}: {value}" for name, value in summary.items()) + " (by plain gossip)"
        items["graph"] = _make_image(graph.draw_graph(W, "png"), caption)
    if split := header.get("split"):
        from experiments.data import picture

        drawn = picture.image(picture.from_record(split), "png")
        items["split"] = _make_image(drawn, "samples of each label at each worker")
    return items


def _make_table(table: Mapping[str, Any]) -> Any:
    """Convert the result of `workers.read` to a W&B table. It is filled by column, which W&B type-checks eight times as fast."""
    import wandb

    step = max(1, -(-len(table["round"]) * len(table["workers"]) // 10_000))  # W&B shows at most 10,000 lines
    rounds = table["round"][::-step]
    ids = table["workers"]
    columns = {"round": [round for round in rounds for _ in ids], "worker": ids * len(rounds)}
    for key, rows in table["keys"].items():
        columns.setdefault(key, [value for row in rows[::-step] for value in row])
    shown = wandb.Table([])
    for key, values in columns.items():
        shown.add_column(key, values, optional=any(map(math.isnan, values)))  # NaN counts as missing
    return shown


def _make_image(png: bytes, caption: str) -> Any:
    import wandb
    from PIL import Image

    return wandb.Image(Image.open(io.BytesIO(png)), caption=caption)


def _find_connection_problem(url: str, seconds: float) -> str | None:
    """Return the reason why the server at `url` does not answer within `seconds`. W&B itself would retry for a minute.

    Return None for any answer, even an HTTP error, and for problems that only W&B can judge (certificates, some proxies).
    """
    reasons: list[str | None] = [f"no answer from {url} within {seconds:g} s"]

    def request() -> None:
        try:
            urllib.request.urlopen(url, timeout=seconds).close()
        except OSError as error:
            reason = getattr(error, "reason", error)
            if isinstance(reason, TimeoutError):
                return
            if isinstance(reason, OSError) and not isinstance(reason, urllib.error.HTTPError | ssl.SSLError):
                reasons[0] = f"{url}: {reason}"
                return
        except Exception as error:
            log.info("%s: %s", url, error)
        reasons[0] = None

    thread = threading.Thread(target=request, daemon=True)  # the DNS lookup has no timeout
    thread.start()
    thread.join(seconds)
    return reasons[0]


@cache
def _warn_once(text: str) -> None:
    """Log a warning, which a job prints and records. Each text is logged once per process."""
    log.warning("%s. track=off silences this.", text)


def offline_parts(folder: str | Path) -> list[Path]:
    """Return the W&B folders of an offline run, to pass to `wandb sync`. A resumed run has several."""
    return sorted(Path(folder).glob("wandb/offline-run-*"))


def _agent_options() -> list[str]:
    """Return the parameters that W&B's sweep agent has chosen for this run, as `key=value` overrides."""
    if not (path := os.environ.get("WANDB_SWEEP_PARAM_PATH")):
        return []
    import yaml

    chosen = yaml.safe_load(Path(path).read_text(encoding="utf-8")) or {}
    return [f"{key}={node['value']}" for key, node in chosen.items() if isinstance(node, dict) and "value" in node]
