"""Processes that may die at any time agree on who is left, and meet again."""

import json
import os
import signal
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

import gossip
from gossip.membership import rendezvous
from gossip.membership.rendezvous import Rendezvous, WatchedStore
from gossip.network.transports import connecting
from gossip.network.transports.connecting import abort_connections
from tests.support import NEVER, launch, values
from tests.support.timing import Clock


def agreed(incidents, members, words, invited=(), store=None):
    """What each of some threads hears that `agree`; words: worker → what it says, after so many seconds."""
    store = store or dist.HashStore()

    def come(worker):
        seconds, word = words[worker]
        survivors = Rendezvous(store, worker, incidents, NEVER)
        time.sleep(seconds)
        if worker not in invited:
            survivors.invite(invited, members)
            return survivors.agree(word, members)
        heard = survivors.await_invitation(lambda: False)
        return survivors.agree(word, heard)

    with ThreadPoolExecutor(len(words)) as pool:
        return list(pool.map(come, words))


def test_survivors_agree_despite_deaths_during_rendezvous():
    asked = Counter()

    def all_have_waited():
        return len(asked) == 3 and min(asked.values()) > 5

    def incidents():
        asked[threading.get_ident()] += 1
        return [1, 3] if all_have_waited() else [1], []

    told = agreed(incidents, range(5), {0: (0, "a"), 2: (0.2, None), 4: (0.1, [4])})
    assert told == [{0: "a", 2: None, 4: [4]}] * 3
    assert all_have_waited()  # for worker 3


def test_late_worker_is_excluded_and_sees_the_same_membership(monkeypatch):
    monkeypatch.setattr(rendezvous, "time", clock := Clock())
    store, asked = dist.HashStore(), Counter()

    def incidents():
        """The timeout passes once both have asked twice, and so have seen each other."""
        if store.get("world 1/arrived").count(b" ") > 1:
            asked[threading.get_ident()] += 1
        if len(asked) == 2 and min(asked.values()) > 1:
            clock.now += NEVER
        return [], []

    assert agreed(incidents, range(3), {0: (0, 0), 1: (0, 1)}, store=store) == [{0: 0, 1: 1}] * 2
    assert agreed(lambda: ([], []), range(3), {2: (0, 2)}, store=store) == [{0: 0, 1: 1}]


def test_a_restarted_worker_is_waited_for_unless_it_dies_again():
    words = {0: (0, 0), 1: (0.2, 1), 2: (0.3, 2)}
    assert agreed(lambda: ([2], [2]), (0, 1), words, invited=(2,)) == [{0: 0, 1: 1, 2: 2}] * 3
    del words[2]
    assert agreed(lambda: ([2, 2], [2]), (0, 1), words, invited=(2,)) == [{0: 0, 1: 1}] * 2


def test_store_wait_raises_on_peer_death_or_timeout():
    store = WatchedStore(dist.HashStore(), lambda: "worker 3 died", NEVER)
    with pytest.raises(RuntimeError, match="worker 3 died"):
        store.get("address")
    with pytest.raises(RuntimeError, match=r"nobody has set address within 0\.1 s"):
        WatchedStore(dist.HashStore(), str, 0.1).wait(["address"])


def _meets(rank, size, store, home):
    """The last but one dies when the others meet, the last one before; the first notes who is left."""

    def incidents():
        return [int(name) for name in os.listdir(home) if name.isdecimal()], []

    def die():
        (home / str(rank)).touch()
        os.kill(os.getpid(), signal.SIGKILL)

    survivors, members = Rendezvous(store.removeprefix("file://"), rank, incidents, 300.0), range(size)
    if rank == size - 1:
        die()
    while True:
        members = tuple(survivors.agree(rank, members))
        if rank == size - 2:
            time.sleep(0.3)
            die()
        try:
            transport = survivors.connect(members)
            return members, transport.gather(rank), float(transport.sum_(torch.ones(())))
        except gossip.PeerError:
            connecting.abort_connections()


@pytest.mark.integration
def test_deaths_before_and_during_rendezvous_do_not_wait_for_timeout(tmp_path):
    outcomes = launch(_meets, 4, tmp_path, tmp_path)  # it fails before the timeout of 300 s
    assert [o.value for o in outcomes] == [((0, 1), [0, 1], 2.0)] * 2 + [None] * 2


@pytest.mark.parametrize("worker", [0, 1])
def test_rejoined_worker_counts_as_alive_after_completed_rendezvous(worker):
    """Else one of them gave up the meeting, as worker 1 had died once, and the others waited for it until the timeout."""
    store = dist.HashStore()
    for key, value in {"0": "at round 4", "1": None, "invited": [1], "members": [0, 1]}.items():
        store.set(f"world 1/{key}", json.dumps(value))
    survivors = Rendezvous(store, worker, lambda: ([1], [1]))
    assert list(survivors.agree(None, (0,))) == [0, 1]
    assert survivors.find_dead((0, 1)) == set()


def _meets_after_a_failure(rank, size, store):
    hook = sys.excepthook
    if rank == 0:
        with pytest.raises(gossip.PeerError, match="worker 1 died meanwhile"):
            Rendezvous(dist.HashStore(), 0, lambda: ([1], [])).connect((0, 1))
        abort_connections()
    meeting = Rendezvous(store.removeprefix("file://"), rank, lambda: ([], []))
    return meeting.connect((0, 1)).gather(rank), sys.excepthook is hook


@pytest.mark.integration
def test_rendezvous_succeeds_after_failed_attempt_in_one_process(tmp_path):
    assert values(launch(_meets_after_a_failure, 2, tmp_path)) == [([0, 1], True)] * 2
