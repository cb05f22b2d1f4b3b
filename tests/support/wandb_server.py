"""A stand-in for W&B's server on loopback, with as much of its protocol as the client needs to write and read runs.

It also hands the jobs of one sweep to an agent.
"""

import gzip
import http.server
import io
import json
import re
import threading
from dataclasses import dataclass, field

import yaml

ENTITY = "us"
PROJECT = "gossip-sgd"
SWEEP = f"{ENTITY}/{PROJECT}/abc"


@dataclass
class StoredRun:
    """What the server has received of a run: the variables of `upsertBucket`, and the lines of its files."""

    values: dict = field(default_factory=dict)
    history: dict[int, str] = field(default_factory=dict)
    summary: str = "{}"
    state: str = "running"
    exported: int = 0  # rows of the history that the server has moved into a file

    @property
    def config(self) -> dict:
        return {key: node["value"] for key, node in json.loads(self.values["config"]).items()}

    @property
    def rows(self) -> list[dict]:
        return [json.loads(line) for line in self.history.values()]

    def export(self) -> bytes:
        """Return the file of the exported rows, with their numbers."""
        import pyarrow
        import pyarrow.parquet

        rows = self.rows[: self.exported]
        file = io.BytesIO()
        keys = dict.fromkeys(key for row in rows for key, value in row.items() if type(value) in (int, float))
        kinds = dict.fromkeys(keys, pyarrow.float64()) | {"_step": pyarrow.int64()}
        columns = {key: pyarrow.array([row.get(key) for row in rows], kind) for key, kind in kinds.items()}
        pyarrow.parquet.write_table(pyarrow.table(columns), file)
        return file.getvalue()

    def node(self, url: str = "") -> dict:
        """Return the run as GraphQL returns it, with the fields of all queries."""
        name = self.values["name"]
        owner = {"id": "1", "name": ENTITY}
        node = {key: self.values.get(key) for key in ("displayName", "config", "jobType")}
        node |= {"id": name, "name": name, "state": self.state, "tags": [], "createdAt": "2026-01-01T00:00:00"}
        node |= {"project": {"id": "1", "name": PROJECT, "entity": owner}, "user": {"name": ENTITY, "username": ENTITY}}
        node |= {"summaryMetrics": self.summary, "systemMetrics": "{}", "sweepName": None, "stopped": False}
        node |= {"historyLineCount": len(self.history), "eventsLineCount": 0, "logLineCount": 0, "eventsTail": "[]"}
        node |= {"historyTail": json.dumps(list(self.history.values())[-1:]), "wandbConfig": '{"t": 1}'}
        node |= {"historyKeys": {"lastStep": len(self.history) - 1, "keys": {}}, "history": list(self.history.values())}
        files = [f"{url}/exported/{name}"] if self.exported else []
        live = [{"_step": row["_step"]} for row in self.rows[self.exported :]]
        return node | {"parquetHistory": {"parquetUrls": files, "liveData": live}}


class Server(http.server.ThreadingHTTPServer):
    """Serves while it is entered. Requests whose path matches `failing` get the status `failure`."""

    request_queue_size = 128  # Beyond the default of 5, a connection waits for a second.

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.runs: dict[str, StoredRun] = {}
        self.deleted: set[str] = set()  # runs that are still listed, but gone when they are requested
        self.failing: str | None = None
        self.failure = 503
        self.sweep: dict = {}  # the sweep file
        self.jobs: list[dict] = []  # the parameters of the jobs, which get the ids job0, job1, …
        self.stop: set[str] = set()  # the jobs to stop once they have logged a trained model, as Hyperband does
        self.started = 0
        self.lock = threading.Lock()  # each request has its own thread

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def stream(self, run: StoredRun, sent: dict) -> dict:
        files = sent.get("files") or {}
        if lines := files.get("wandb-history.jsonl"):
            run.history |= dict(enumerate(lines["content"], lines["offset"]))
        if lines := files.get("wandb-summary.json"):
            run.summary = lines["content"][-1]
        if sent.get("complete"):
            run.state = "failed" if sent.get("exitcode") else "finished"
        return {"exitcode": None, "limits": {}}

    def command_agent(self, running: list[str]) -> list[dict]:
        """Answer the heartbeat of an agent, which has the jobs `running`."""
        if running:
            run = self.runs.get(running[0])
            return (
                [{"type": "stop", "run_id": running[0]}]
                if running[0] in self.stop and run and len(run.history) > 1
                else []
            )
        if self.started == len(self.jobs):
            return []
        name = f"job{self.started}"
        arguments = {key: {"value": value} for key, value in self.jobs[self.started].items()}
        self.started += 1
        return [{"type": "run", "run_id": name, "program": self.sweep.get("program"), "args": arguments}]

    def answer(self, query: str, variables: dict) -> dict:
        if "upsertSweep" in query:
            self.sweep = yaml.safe_load(variables["config"])
            project = {"id": "1", "name": PROJECT, "entity": {"id": "1", "name": ENTITY}}
            return {"upsertSweep": {"sweep": {"name": "abc", "project": project}, "configValidationWarnings": []}}
        if "createAgent" in query:
            return {"createAgent": {"agent": {"id": "1"}}}
        if "agentHeartbeat" in query:
            commands = self.command_agent(list(json.loads(variables["runState"])))
            return {"agentHeartbeat": {"agent": {"id": "1"}, "commands": json.dumps(commands)}}
        if "upsertBucket" in query:
            name = variables.get("name") or variables["id"]
            run = self.runs.setdefault(name, StoredRun({"name": name}))
            run.values |= {key: value for key, value in variables.items() if value is not None}
            return {"upsertBucket": {"bucket": run.node(), "inserted": True, "serverSettings": {"serverMessages": []}}}
        if "createRunFiles" in query:
            files = [{"name": name, "uploadUrl": f"{self.url}/upload"} for name in variables["files"]]
            return {"createRunFiles": {"runID": variables["run"], "uploadHeaders": [], "files": files}}
        if "createArtifact(" in query:  # of a table; one that is committed already needs no upload
            return {"createArtifact": {"artifact": {"id": "1", "state": "COMMITTED", "artifactSequence": {}}}}
        name = variables.get("name") or variables.get("run") or variables.get("runName") or variables.get("runId")
        run = None if name in self.deleted else self.runs.get(name)
        requested = set(re.findall(r"\w+", query))
        edges = [
            {"node": {key: value for key, value in each.node(self.url).items() if key in requested}, "cursor": cursor}
            for cursor, each in self.runs.items()
        ]
        project = {"id": "1", "name": PROJECT, "internalId": "1", "readOnly": False, "runCount": len(edges)}
        project |= {"runs": {"edges": edges, "pageInfo": {"endCursor": None, "hasNextPage": False}}}
        project |= dict.fromkeys(("run", "bucket"), run and run.node(self.url)) | {"artifact": None}
        project["sweep"] = {"id": "1", "name": "abc", "config": json.dumps(self.sweep), "runs": {"edges": []}}
        viewer = {"id": "1", "entity": ENTITY, "username": ENTITY, "flags": "{}", "teams": {"edges": []}}
        return {"viewer": viewer, "serverInfo": {"features": []}, "project": project, "model": project}


class _Handler(http.server.BaseHTTPRequestHandler):
    server: Server

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        body = gzip.decompress(body) if self.headers.get("Content-Encoding") == "gzip" else body
        if self.server.failing and re.search(self.server.failing, self.path):
            return self.send_error(self.server.failure)
        if self.path.startswith("/exported/"):
            return self._send_file(self.server.runs[self.path.rpartition("/")[2]].export())
        reply = {}
        with self.server.lock:
            if self.path == "/graphql":
                sent = json.loads(body)
                reply = {"data": self.server.answer(sent["query"], sent.get("variables") or {})}
            elif self.path.endswith("/file_stream"):
                reply = self.server.stream(self.server.runs[self.path.split("/")[-2]], json.loads(body))
        text = json.dumps(reply).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)
        return None

    def _send_file(self, data: bytes) -> None:
        part = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        self.send_response(206 if part else 200)
        if part:
            first = int(part[1])
            last = min(int(part[2] or len(data)), len(data) - 1)
            self.send_header("Content-Range", f"bytes {first}-{last}/{len(data)}")
            data = data[first : last + 1]
        self.send_header("Accept-Ranges", "bytes")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)

    do_GET = do_HEAD = do_PUT = do_POST

    def log_message(self, *_):
        pass
