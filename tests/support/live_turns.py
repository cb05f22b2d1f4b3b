"""Makes a live run reproducible: its workers are threads that take turns, and each exchange ends before the next turn."""

import contextlib
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from experiments.runners.live_clock import live_worker
from experiments.runners.live_clock.uplink import RunEnded
from gossip.clocks.live.clock import Live

TIMEOUT = 60


def train_in_turns(config, setup, turns):
    """Run the command's own loop for `turns` steps per worker, fewer than `rounds`. Return each worker's model and bits."""
    ranks = range(config["n"])
    clocks = {}
    may_step = [threading.Semaphore(0) for _ in ranks]
    has_paused = threading.Semaphore(0)
    ended = threading.Event()

    def make_clock(*arguments, **options):
        clock = Live(*arguments, **options | {"answers": True})
        clocks[clock.rank] = clock
        return clock

    def work(rank, store):
        def await_turn():
            has_paused.release()
            assert may_step[rank].acquire(timeout=TIMEOUT)
            if ended.is_set():
                raise RunEnded

        uplink = mock.Mock(
            raise_if_ended=await_turn, stop_requested=False, await_checkpoint=lambda: None, incidents=lambda n: ([], [])
        )
        uplink.sent = [[0, 0] for _ in ranks]
        with contextlib.suppress(RunEnded):
            live_worker.train_worker(config, setup, rank, uplink, store)

    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(live_worker, "Live", make_clock),
        ThreadPoolExecutor(len(ranks)) as pool,
    ):
        workers = [pool.submit(work, rank, f"{folder}/store") for rank in ranks]
        try:
            assert all(has_paused.acquire(timeout=TIMEOUT) for _ in ranks)
            for rank in [*ranks] * turns:
                may_step[rank].release()
                assert has_paused.acquire(timeout=TIMEOUT)
                deadline = time.monotonic() + TIMEOUT
                while not all(map(_is_idle, [clocks[rank], *clocks.values()])):
                    assert time.monotonic() < deadline
                    time.sleep(0.001)
            return [(clocks[rank].x.tolist(), clocks[rank].bits) for rank in ranks]
        finally:
            ended.set()
            for semaphore in may_step:
                semaphore.release()
            list(pool.map(Live.leave, list(clocks.values())))
            for worker in workers:
                worker.result(TIMEOUT)


def _is_idle(clock):
    with clock.lock:
        if clock.error is not None:  # unwrapped, as the other clocks raise it
            raise clock.error
        return all(edge.free for edge in clock.edges.values())
