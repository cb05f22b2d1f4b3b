"""Real gloo processes: what goes wrong is detected, named and ended within seconds (gossip/transport.py)."""

import datetime
import json
import logging
import math
import os
import re
import resource
import signal
import socket
import sys
import time
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

import gossip
import graphs
from gossip import Network, Placement
from gossip.network import progress, waits
from gossip.network.transports import addresses, connecting, launchers
from gossip.network.waits import Operation
from tests.support import NEVER, PATIENCE, launch, slow_unless, until, values
from tests.support.timing import Clock, is_waiting, shorten_timeouts, when

IDLE = "waits for nobody: it computes, is stopped, or has ended"


def network(rank, size, store, topology=None):
    schedule = graphs.static(graphs.metropolis(topology or graphs.complete(size)))
    return Network(schedule, Placement.even(size, size, rank), gossip.connect(rank, size, store, timeout=NEVER))


def mixing(rank, size, store, topology, d, rounds):
    net = network(rank, size, store, topology)
    x = torch.full((1, d), float(rank), dtype=torch.float64)
    for k in range(rounds):
        net.begin(k)
        net.mix(x)
    gossip.disconnect()
    return float(x[0, 0]), bool((x == x[0, 0]).all())


@pytest.mark.integration
@pytest.mark.parametrize("make", [graphs.path, graphs.ring, graphs.star, graphs.complete], ids=lambda f: f.__name__)
def test_large_messages_do_not_deadlock_on_any_graph(make, tmp_path):
    """Everybody sending first would deadlock: receives are posted first. 1 MB, an odd number of ranks."""
    outcomes = values(launch(mixing, 3, tmp_path, make(3), 1 << 17, 4))
    W = graphs.metropolis(make(3)).to_dense()
    expected = torch.linalg.matrix_power(W, 4) @ torch.arange(3.0, dtype=torch.float64)
    assert [value for value, _ in outcomes] == pytest.approx(expected.tolist(), abs=1e-12)
    assert all(whole for _, whole in outcomes)


def idle(rank, size, store):
    """Rank 2 is idle in round 0, and all in round 2; averages may be taken while an exchange is in flight."""
    W = torch.eye(3, dtype=torch.float64)
    W[:2, :2] = 0.5
    schedule = graphs.cycle([W, graphs.metropolis(graphs.ring(3)), torch.eye(3, dtype=torch.float64)])
    net = Network(schedule, Placement.even(3, 3, rank), gossip.connect(rank, size, store))
    x, means = torch.tensor([[3.0 * rank]], dtype=torch.float64), []
    for k in range(3):
        net.begin(k)
        net.send(x)
        means.append(float(net.mean(x)))
        net.receive(x)
    gossip.disconnect()
    return float(x), means, dict(net.meter.edges)


@pytest.mark.integration
def test_exchange_tolerates_idle_rank_and_concurrent_metrics(tmp_path):
    for rank, (x, means, edges) in enumerate(values(launch(idle, 3, tmp_path))):
        assert x == pytest.approx(3)
        assert means == pytest.approx([3, 3, 3])
        assert sorted(edges) == [(rank, j) for j in range(3) if j != rank]


def ahead(rank, size, store):
    net = network(rank, size, store)
    net.begin(7 if rank else 6)
    net.mix(torch.zeros(1, 4))


@pytest.mark.integration
def test_a_neighbour_one_round_ahead_is_detected_on_both_sides(tmp_path):
    errors = [o.error for o in launch(ahead, 2, tmp_path)]
    assert "from rank 1 is out of step" in errors[0]
    assert "(6, 1, 0, 80), got (7, 1, 0, 80)" in errors[0]
    assert "from rank 0 is out of step" in errors[1]


def skipping(rank, size, store):
    """Rank 1 makes one exchange less in round 0 and sends round 1's message instead."""
    net = network(rank, size, store)
    for k in range(2):
        net.begin(k)
        for _ in range(2 - (k == 0 and rank == 1)):
            net.mix(torch.zeros(1, 4))


@pytest.mark.integration
def test_a_skipped_message_is_detected(tmp_path):
    error = launch(skipping, 2, tmp_path)[0].error
    assert "out of step" in error
    assert "(0, 1, 1, 80), got (1, 1, 0, 80)" in error


def dying(rank, size, store, victim, how):
    net = network(rank, size, store, graphs.ring(size))
    x = torch.zeros(1, 1000)
    for k in range(1000):
        net.begin(k)
        if rank == victim and k == 3:
            if how == "killed":
                os.kill(os.getpid(), signal.SIGKILL)
            raise ArithmeticError("the worker's own mistake")
        net.mix(x)


@pytest.mark.integration
@pytest.mark.parametrize("how", ["killed", "raised"])
def test_a_dead_peer_is_reported_by_name_with_rank_and_round(how, tmp_path):
    outcomes = launch(dying, 4, tmp_path, 1, how)
    if how == "killed":
        assert outcomes[1] == (None, None, -signal.SIGKILL)
    else:
        assert "ArithmeticError: the worker's own mistake" in outcomes[1].error
    for rank in (0, 2):
        error = outcomes[rank].error
        assert "PeerError" in error
        assert f"rank {rank} lost rank 1 in round 3 (connection closed)" in error
    assert "PeerError" in outcomes[3].error  # the news travels


def chained(rank, size, store, folder):
    """On a path 0 - 1 - 2, rank 1 waits for rank 2 in round 0, and rank 0 for rank 1 in round 1, until both have warned."""
    said: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: said.append(record.getMessage())
    logging.getLogger("gossip").addHandler(handler)
    net = network(rank, size, store, graphs.path(size))
    board = net.transport._board
    assert board.timeout == NEVER
    when(lambda: any(f" for rank {rank + 1} in round" in text for text in said), (folder / f"warned {rank}").touch)
    for k in range(3):
        if (rank, k) == (2, 0):
            until(lambda: len(list(folder.glob("warned *"))) == 2)
        if (rank, k) == (0, 1):
            until(lambda: "from rank 2" in board.explain_wait(Operation("", peer=1))[1])
        if (rank, k) in ((1, 0), (0, 1)):
            board.timeout = 2.0  # the warning comes early, but the wait itself does not end
        net.begin(k)
        net.mix(torch.zeros(1, 4))
    gossip.disconnect()
    return said


@pytest.mark.integration
def test_stall_warning_lists_chain_of_waiting_ranks(tmp_path):
    first, second, _ = values(launch(chained, 3, tmp_path, tmp_path))
    assert re.fullmatch(
        r"rank 0 has waited \S+ s for rank 1 in round 1, to receive 80 bytes from rank 1. It gives up after 2 s "
        rf"\(rank 1 waits in round 0 to receive 80 bytes from rank 2, rank 2 {IDLE}\).",
        first[0],
    )
    assert any(text.endswith(f"from rank 2. It gives up after 2 s (rank 2 {IDLE}).") for text in second)


def absent(rank, size, store, folder):
    """Rank 1 does not come to round 1."""
    net = network(rank, size, store)
    net.begin(0)
    net.mix(torch.zeros(1, 4))
    if rank == 1:
        return until((folder / "gave up").exists)
    shorten_timeouts(0.5)
    net.begin(1)
    with pytest.raises(gossip.PeerError) as caught:
        net.mix(torch.zeros(1, 4))
    (folder / "gave up").touch()
    return str(caught.value)


@pytest.mark.integration
def test_a_wait_ends_at_the_timeout_and_names_the_absent_rank(tmp_path):
    said, _ = values(launch(absent, 2, tmp_path, tmp_path))
    assert "rank 0 could not receive 80 bytes from rank 1 in round 1: no answer from rank 1 within 0.5 s" in said
    assert f"(rank 1 {IDLE})" in said


def test_stall_warns_once_at_a_tenth_of_the_timeout(monkeypatch, caplog):
    clock = Clock()
    began = clock.now = 0.0
    monkeypatch.setattr(waits, "time", clock)
    monkeypatch.setattr(progress, "time", clock)

    def wait_until_closed(seconds):
        clock.now += seconds
        return clock.now > began + 10

    waiting = [waits.Waiting(began, 1, Operation("receive 80 bytes from rank 1", peer=1))]
    board, closed = waits.WaitBoard(None, "run", 0, 2, timeout=10), SimpleNamespace(wait=wait_until_closed)
    waits.watch_waits(waiting, board, progress.RunProgress(None, "run"), closed)
    (warning,) = caplog.messages
    assert re.fullmatch(r"rank 0 has waited 1\.\d s for rank 1 in round 1, to .* It gives up after 10 s.", warning)


def packets(rank, size, store):
    """A row of 1 MB in chunks of 64 KB, copied or as it lies, with and without a thread, and what the transport counts."""
    transport = gossip.connect(rank, size, store)
    schedule = graphs.as_schedule(graphs.ring(size))
    net = Network(schedule, Placement.even(size, size, rank), transport, chunk=1 << 16)
    x = torch.full((1, 1 << 18), float(rank))
    for k in range(6):
        net.background = k % 2 == 1
        net.begin(k)
        if k >= 4:
            net.mix(x)
            continue
        net.send(x)
        time.sleep(0.05)
        net.receive(x)
    net.background = True
    net.begin(6)
    net.send(x)
    until(lambda: transport.rounds == 7 and not transport._pending)  # the thread completes it without receive
    net.receive(x)
    counts = transport.messages, transport.bytes, net.meter.wire_bytes, transport.waited <= transport.exchanging
    gossip.disconnect()
    return x, counts


@pytest.mark.integration
def test_chunked_messages_mix_and_meter_correctly_between_processes(tmp_path):
    said = values(launch(packets, 4, tmp_path))
    W = torch.linalg.matrix_power(graphs.metropolis(graphs.ring(4)).to_dense(), 7)
    expected = W @ torch.arange(4.0, dtype=torch.float64)
    for i, (x, (messages, sent, metered, sane)) in enumerate(said):
        assert torch.allclose(x.double(), expected[i].expand_as(x), atol=1e-6)
        assert messages == 7 * 2 * (1 + 16)  # to two neighbours, a header and its chunks
        assert sent == metered == 7 * 2 * (64 + (1 << 20))
        assert sane


def traced(rank, size, store, path):
    """Ten overlapped steps; each computes for at least 20 ms."""
    gossip.connect(rank, size, store)
    x = torch.nn.Parameter(torch.full((1000,), float(rank)))
    sgd = torch.optim.SGD([x], lr=0.1)
    optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.ring(size), overlap=True, broadcast=False)
    with optimizer.trace(path):
        for _ in range(10):
            time.sleep(0.02)
            x.grad = torch.zeros_like(x)
            optimizer.step()
    optimizer.finish()
    recording = optimizer.net.transport.spans
    gossip.disconnect()
    return optimizer.report(), recording


@pytest.mark.integration
def test_report_and_trace_record_compute_and_wait_phases(tmp_path):
    path = tmp_path / "trace.json"
    for report, recording in values(launch(traced, 2, tmp_path, path)):
        assert recording is None
        assert report["rounds"] == 10
        assert report["messages"] >= 10
        assert report["bytes"] == 11 * (4000 + 64)  # the last one was left in flight
        assert 0 <= report["seconds waited"] <= report["seconds exchanging"]
        assert report["overlap"] == 1 - report["seconds waited"] / report["seconds exchanging"]
    events = json.loads(path.read_text())["traceEvents"]
    for rank in range(2):
        own = [e for e in events if e["pid"] == rank and e["ph"] == "X"]
        assert [e["args"]["round"] for e in own if e["name"] == "exchange"] == list(range(10))
        turns = [e for e in own if e["tid"] == 1]
        assert [e["name"] for e in turns] == ["compute", "wait"] * 10
        assert all(a["ts"] + a["dur"] == pytest.approx(b["ts"]) for a, b in zip(turns, turns[1:]))
        assert all(e["dur"] >= 15_000 for e in turns if e["name"] == "compute")


def straggling(rank, size, store, path, overlap):
    """Three steps of a large model on a complete graph; the last worker pauses for 0.3 s while the others wait for it."""
    transport = gossip.connect(rank, size, store)
    x = torch.nn.Parameter(torch.full((2 << 20,), float(rank)))
    sgd = torch.optim.SGD([x], lr=0.1)
    optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(size), overlap=overlap, transport=transport)

    def is_blocked():
        blocks_the_loop = not optimizer.net._exchange.in_background or transport._blocked_since < math.inf
        return blocks_the_loop and is_waiting(transport, size - 1, round=1 + overlap)

    when(is_blocked, (path.parent / f"blocked {rank}").touch)
    with optimizer.trace(path):
        for step in range(3):
            if (rank, step) == (size - 1, 1):
                until(lambda: len(list(path.parent.glob("blocked *"))) == size - 1)
                time.sleep(0.3)
            x.grad = torch.zeros_like(x)
            optimizer.step()
        optimizer.finish()
    gossip.disconnect()
    return optimizer.report()


@pytest.mark.integration
@pytest.mark.parametrize("overlap", [slow_unless(False, False), True])
def test_report_attributes_wait_time_to_straggler(overlap, tmp_path):  # COMM-23
    path = tmp_path / "trace.json"
    for rank, report in enumerate(values(launch(straggling, 3, tmp_path, path, overlap))):
        each = {j: report[f"seconds waited for {j}"] for j in range(3) if j != rank}
        assert sum(each.values()) <= report["seconds waited"]
        waits = [
            e["args"] for e in json.loads(path.read_text())["traceEvents"] if e["pid"] == rank and e["name"] == "wait"
        ]
        assert sum(args.get(f"seconds for {j}", 0.0) for args in waits for j in each) == pytest.approx(
            sum(each.values())
        )
        if rank < 2:
            assert each[2] > 0.25


@pytest.mark.slow
def test_ten_thousand_rounds_leak_no_descriptors_or_threads(tmp_path):
    outcomes = launch(soak, 4, tmp_path, 10_000, timeout=280)
    for x, descriptors, threads in values(outcomes):
        assert x == pytest.approx(1.5)
        assert descriptors == 0
        assert threads == 0


def soak(rank, size, store, rounds):
    """In a cycle: pair 0-1 only, pair 1-2 only, the ring; every hundredth round an average is taken in flight."""

    def pair(i, j):
        W = torch.eye(4, dtype=torch.float64)
        W[[i, i, j, j], [i, j, i, j]] = 0.5
        return W

    schedule = graphs.cycle([pair(0, 1), pair(1, 2), graphs.metropolis(graphs.ring(4))])
    net = Network(schedule, Placement.even(4, 4, rank), gossip.connect(rank, size, store))
    x = torch.full((1, 50), float(rank), dtype=torch.float64)

    def held():
        return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task"))

    for k in range(rounds):
        net.begin(k)
        net.send(x)
        if k % 100 == 0:
            assert float(net.mean(x)[0, 0]) == pytest.approx(1.5)
        net.receive(x)
        if k == 1000:
            before = held()
    after = held()
    gossip.disconnect()
    return float(x[0, 0]), after[0] - before[0], after[1] - before[1]


def disagreeing(rank, size, store, facts):
    transport = gossip.connect(rank, size, store)
    transport.agree({"n": size, "seed": 0})
    try:
        transport.agree(facts[rank])
    except ValueError as error:
        return str(error)
    return None


@pytest.mark.integration
@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ([{"d": 8}, {"d": 8}, {"d": 16}], "ranks 0 and 2 differ in d: 8 at rank 0, 16 at rank 2"),
        ([{"a": 1, "b": 2}, {"a": 1, "b": 3}, {"a": 9}], "ranks 0 and 1 differ in b: 2 at rank 0, 3 at rank 1"),
        ([{"a": 1}, {"a": 1}, {"a": 1, "more": 5}], "ranks 0 and 2 differ in more: nothing at rank 0, 5 at rank 2"),
    ],
)
def test_disagreement_names_both_ranks_and_the_first_difference(facts, expected, tmp_path):
    said = values(launch(disagreeing, 3, tmp_path, facts))
    assert all(expected in text for text in said)
    assert all("Every rank must build the same" in text for text in said)


def collective(rank, size, store):
    transport = gossip.connect(rank, size, store)
    x = torch.tensor([float(rank)])
    y = torch.tensor([float(rank)])
    strided = [t.t() for t in torch.arange(8.0).add(10 * rank).view(2, 2, 2)[:, :, 1:]] + [
        torch.arange(6.0).add(10 * rank).view(2, 3).t()
    ]
    for t in strided:  # gloo would take their memory as it lies
        transport.broadcast_(t, 1)
    assert [t.tolist() for t in strided] == [[[11, 13]], [[15, 17]], [[10, 13], [11, 14], [12, 15]]]
    kinds = torch.complex64, torch.bool, torch.float8_e4m3fn, torch.int64
    told = [transport.broadcast_(torch.ones(2).mul(rank % 2).to(kind), 1) for kind in kinds]
    assert [t.dtype for t in told] == list(kinds)
    assert all(t.to(torch.complex64).real.tolist() == [1, 1] for t in told)
    gap = torch.arange(4.0)[::2]
    assert transport.sum_(gap).tolist() == [0, 6]
    result = float(transport.sum_(x)), float(transport.broadcast_(y, 1)), transport.gather((rank, "a" * rank))
    again = gossip.connect(rank, size, store)  # an initialised group is used as it is
    result += (again.rank, again.size)
    gossip.disconnect()
    gossip.disconnect()  # harmless
    return result


@pytest.mark.integration
def test_collectives_return_expected_values_on_every_rank(tmp_path):
    for rank, said in enumerate(values(launch(collective, 3, tmp_path))):
        assert said == (3.0, 1.0, [(0, ""), (1, "a"), (2, "aa")], rank, 3)


def partial(rank, size, store):
    """Ranks 1 and 2 gossip in a group of their own, numbered 0 and 1 there."""
    import torch.distributed as dist

    gossip.connect(rank, size, store)
    group = dist.new_group([1, 2])
    if rank == 0:
        with pytest.raises(ValueError, match="rank 0 is not in the process group"):
            gossip.Transport(group)
        gossip.disconnect()
        return None
    transport = gossip.Transport(group)
    net = Network(graphs.static(graphs.metropolis(graphs.complete(2))), Placement.even(2, 2, transport.rank), transport)
    x = torch.tensor([[float(rank)]], dtype=torch.float64)
    net.mix(x)
    total = transport.sum_(torch.tensor([1.0]))
    told = transport.broadcast_(torch.tensor([float(rank)]), 1)
    gossip.disconnect()
    return transport.rank, transport.size, float(x), float(total), float(told)


@pytest.mark.integration
def test_a_subgroup_has_its_own_ranks(tmp_path):
    said = values(launch(partial, 3, tmp_path))
    assert said == [None, (0, 2, 1.5, 2.0, 2.0), (1, 2, 1.5, 2.0, 2.0)]


def test_missing_process_group_error_suggests_a_fix(monkeypatch):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(RuntimeError, match=r"RANK is not set and no store was given. Start the script with `torchrun"):
        gossip.connect(size=2)
    with pytest.raises(RuntimeError, match=r"Call gossip\.connect\(\) first"):
        gossip.Transport()
    gossip.disconnect()
    assert not torch.distributed.is_initialized()


def started_by_mpirun(rank, size, store, job):
    os.environ |= {"OMPI_COMM_WORLD_RANK": str(rank), "PMIX_NAMESPACE": job}
    os.environ |= dict.fromkeys(("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE"), str(size))
    total = float(gossip.connect().sum_(torch.tensor([rank + 1.0])))
    gossip.disconnect()
    return total


@pytest.mark.integration
def test_processes_of_mpirun_and_srun_find_each_other(tmp_path, monkeypatch):
    assert values(launch(started_by_mpirun, 2, tmp_path, str(tmp_path))) == [3.0, 3.0]
    monkeypatch.delenv("RANK", raising=False)
    for name, value in {"PROCID": "3", "STEP_NUM_TASKS": "4", "STEP_TASKS_PER_NODE": "2(x2)"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    variables = launchers.launcher_variables()
    assert (variables["RANK"], variables["WORLD_SIZE"], "MASTER_ADDR" in variables) == ("3", "4", False)
    monkeypatch.setenv("WORLD_SIZE", "8")
    assert launchers.launcher_variables()["WORLD_SIZE"] == "8"  # what the user has set goes first
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "1")
    assert not launchers.launcher_variables()


@pytest.mark.parametrize("timeout", [0, -1, "5", float("nan"), float("inf")])
def test_timeout_must_be_a_positive_number(timeout, tmp_path):
    with pytest.raises(ValueError, match=r"timeout must be a positive number of seconds.*, got"):
        gossip.connect(0, 1, f"file://{tmp_path / 'store'}", timeout=timeout)


@pytest.mark.parametrize("way", ["quoted", "not quoted", "path"])
def test_file_store_path_may_contain_special_characters(way, tmp_path):
    path = tmp_path / "12:30 mit Löchern %41 ☃" / "store"
    path.parent.mkdir()
    ways = {"quoted": path.as_uri(), "not quoted": f"file://{str(path).replace('%', '%25')}", "path": str(path)}
    gossip.connect(0, 1, ways[way])
    assert path.exists()
    with pytest.raises(ValueError, match=r"size=2, but this process is already rank 0 of 1"):
        gossip.connect(0, 2, ways[way])
    gossip.disconnect()


def test_multi_host_job_avoids_loopback_interface(monkeypatch):
    """Debian gives a host's own name the address 127.0.1.1, also where that host is the master."""
    monkeypatch.setenv("WORLD_SIZE", "4")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    assert addresses.interface("127.0.1.1") == addresses.interface("localhost")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    assert addresses.interface("127.0.1.1") == addresses._outward_interface(addresses.ELSEWHERE) != "lo"


def restarted(rank, size, store, port):
    elastic = {
        "RANK": rank,
        "WORLD_SIZE": size,
        "LOCAL_WORLD_SIZE": size,
        "MASTER_ADDR": "localhost",
        "MASTER_PORT": port,
    }
    os.environ |= {k: str(v) for k, v in elastic.items()} | {"TORCHELASTIC_USE_AGENT_STORE": "True"}
    for attempt in range(3):
        os.environ["TORCHELASTIC_RESTART_COUNT"] = str(attempt)
        transport = gossip.connect()
        total = float(transport.sum_(torch.tensor([rank + 1.0])))
        connecting.abort_connections()
    return total


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have one loopback address")
def test_rank_0_store_listens_only_on_selected_interface(monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "TORCHELASTIC_USE_AGENT_STORE"):
        monkeypatch.delenv(name, raising=False)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    bound = datetime.timedelta(seconds=PATIENCE)
    found = connecting._host_store(f"tcp://localhost:{port}", 0, 1, bound)
    assert found is not None
    socket.create_connection(("127.0.0.1", port), timeout=PATIENCE).close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.2", port), timeout=PATIENCE)
    assert connecting._host_store(f"tcp://localhost:{port}", 1, 2, bound) is None


@pytest.mark.integration
def test_torchrun_restart_ignores_stale_rendezvous(tmp_path):
    kept = torch.distributed.TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    assert values(launch(restarted, 2, tmp_path, kept.port)) == [3.0, 3.0]


def test_connect_raises_if_open_file_limit_is_too_low(tmp_path):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = len(os.listdir("/proc/self/fd")) + 100
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, limits[1]))
    try:
        with pytest.raises(OSError, match=rf"100 processes needs about \d+ open files.*`ulimit -n` allows {most}"):
            gossip.connect(0, 100, "tcp://127.0.0.1:0")  # it would host the store
        connecting.refuse_few_files(1000, serves_all=False)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_failed_rendezvous_error_explains_the_cause(tmp_path, monkeypatch):
    with pytest.raises(ValueError, match=r"rank must be from 0 to 1 for size=2, got 2"):
        gossip.connect(2, 2, f"file://{tmp_path / 'store'}")
    with pytest.raises(
        RuntimeError, match=r"rank 0 of 2 could not meet the others at file://.*Start all 2 processes within 1 s"
    ):
        gossip.connect(0, 2, f"file://{tmp_path / 'store'}", timeout=1)
    with pytest.raises(RuntimeError, match=r"has no folder .*none. Call connect\(rank, size, .*a folder that exists"):
        gossip.connect(0, 1, f"file://{tmp_path / 'none' / 'store'}")
    with pytest.raises(RuntimeError, match=r"needs rank and size as well"):
        gossip.connect(0, store=f"file://{tmp_path / 'store'}")
    for name, value in {"RANK": "0", "WORLD_SIZE": "2", "MASTER_PORT": "1"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("MASTER_ADDR", raising=False)
    with pytest.raises(
        RuntimeError, match=r"at MASTER_ADDR, which is not set, .*set RANK, WORLD_SIZE, MASTER_ADDR and"
    ):
        gossip.connect()
    monkeypatch.setenv("RANK", "2")
    with pytest.raises(ValueError, match=r"for size=2, got 2"):
        gossip.connect()
    monkeypatch.setenv("RANK", "0")
    with socket.create_server(("localhost", 0)) as taken:
        monkeypatch.setenv("MASTER_ADDR", "localhost")
        monkeypatch.setenv("MASTER_PORT", str(taken.getsockname()[1]))
        with pytest.raises(RuntimeError, match=r"Another run listens at port \d+. Use torchrun --standalone"):
            gossip.connect(timeout=2)
        with pytest.raises(RuntimeError, match=r"Another run listens at port \d+"):
            gossip.connect(0, 2, f"tcp://localhost:{taken.getsockname()[1]}", timeout=2)


def early(rank, size, store):
    net = network(rank, size, store)
    x = torch.full((1, 100_000), float(rank))
    for k in range(50):
        net.begin(k)
        net.mix(x)
    if rank == 1:
        time.sleep(1.5)  # evaluates longer than the others
    gossip.disconnect()
    return True


@pytest.mark.integration
def test_rank_exiting_early_does_not_fail_the_others(tmp_path):
    assert values(launch(early, 3, tmp_path)) == [True] * 3


def test_a_group_without_a_named_backend_has_the_checks_of_gloo(tmp_path):
    """`init_process_group()` gives each kind of device its own backend, and that of main memory is gloo."""
    dist.init_process_group(store=dist.FileStore(str(tmp_path / "store"), 1), rank=0, world_size=1)
    assert gossip.connect().staged == (not torch.accelerator.is_available())
    gossip.disconnect()


def _fails_once(rank, size, store):
    transport = gossip.connect(str(rank), str(size), store.removeprefix("file://"))  # numbers as text, as in os.environ
    try:
        if rank:
            raise KeyError("a mistake")
        transport.barrier()
    finally:
        gossip.disconnect()


@pytest.mark.integration
def test_an_error_is_not_hidden_by_a_disconnect_that_waits_for_the_others(tmp_path):
    other, culprit = launch(_fails_once, 2, tmp_path)
    assert "PeerError" in other.error
    assert "a mistake" in culprit.error
    assert "PeerError" not in culprit.error


def test_disconnect_finishes_on_the_host_whatever_the_default_device():
    devices = []
    with torch.device("meta"):
        gossip.connect(0, 1)
        connecting.BEFORE_DISCONNECT[0] = lambda: devices.append(torch.zeros(1).device.type)
        gossip.disconnect()
    assert devices == ["cpu"]
