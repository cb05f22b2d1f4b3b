"""Connects a test to the stand-in for W&B's server, and reads the files of offline runs."""

import asyncio
import inspect
import json
import os
import struct
import sys

import pytest
import wandb

from experiments.record import tracking
from tests.support import until
from tests.support.wandb_server import ENTITY, Server


@pytest.fixture
def server(monkeypatch, tmp_path):
    """W&B reads its variables once per session, so each test has its own."""
    wandb.teardown()
    with Server() as served:
        variables = {"BASE_URL": served.url, "API_KEY": "a" * 40, "ENTITY": ENTITY}
        variables |= {f"{kind}_DIR": str(tmp_path / "home") for kind in ("CONFIG", "CACHE", "DATA")}
        for name, value in variables.items():
            monkeypatch.setenv(f"WANDB_{name}", value)
        # W&B's core, a Go program, starts a run's upload in a second thread. If that gets no processor until a short run has
        # been read, the core may drop the rows and the summary without an error. With one thread, trials lost no upload.
        monkeypatch.setenv("GOMAXPROCS", "1")
        let_the_core_hang_up_first(monkeypatch)
        monkeypatch.setattr(
            tracking.open_tracker, "__defaults__", (120.0, False)
        )  # seconds to start, on a busy machine
        os.environ.pop(tracking.OFFLINE, None)
        yield served
        wandb.teardown()
        os.environ.pop(tracking.OFFLINE, None)


def let_the_core_hang_up_first(monkeypatch):
    """Make `wandb.teardown` keep its socket open until W&B's core has closed the other end.

    The core replies to the clean-up request of a history scan, but the client does not wait for that reply. If the socket is
    closed by then, the core misses the request to stop, and `wandb.teardown` waits forever for it to exit.
    """
    client = getattr(sys.modules.get("wandb.sdk.lib.service.service_client"), "ServiceClient", None)
    close = getattr(client, "close", None)
    if not inspect.iscoroutinefunction(close):  # another version of W&B
        return

    async def close_last(self):
        try:
            await asyncio.to_thread(until, lambda: self._reader.at_eof() or self._reader.exception())
        finally:
            await close(self)

    monkeypatch.setattr(client, "close", close_last)


def parsed(data: bytes) -> tuple[dict, list[dict], list, bool]:
    """LevelDB framing of protobufs; True once the record of the end is there."""
    from wandb.proto import wandb_internal_pb2 as pb

    at, record, ended = 7, b"", False
    run, rows, defined = {}, [], []
    while at + 7 <= len(data):
        if 32768 - at % 32768 < 7:
            at += 32768 - at % 32768
            continue
        _, size, kind = struct.unpack("<IHB", data[at : at + 7])
        record, at = record + data[at + 7 : at + 7 + size], at + 7 + size
        if kind in (1, 4):
            found, record = pb.Record.FromString(record), b""
            if found.WhichOneof("record_type") == "run":
                run = {"project": found.run.project, "group": found.run.run_group, "name": found.run.display_name}
                run["config"] = {i.key: json.loads(i.value_json) for i in found.run.config.update}
            if found.WhichOneof("record_type") == "history":
                rows.append({i.key or "/".join(i.nested_key): json.loads(i.value_json) for i in found.history.item})
            if found.WhichOneof("record_type") == "metric":
                defined.append(found.metric.name or found.metric.glob_name)
            ended = ended or found.WhichOneof("record_type") == "exit"
    return run, rows, defined, ended
