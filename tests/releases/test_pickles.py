"""An object that a release pickled behaves like one that is made today."""

import pickle

import pytest
import torch

from tests.releases import pickles
from tests.releases.snapshot import SNAPSHOTS

pytestmark = pytest.mark.filterwarnings("ignore")
STORED = {release.name: pickles.read(release) for release in SNAPSHOTS}
CASES = {
    expression: use
    for use, expressions in pickles.CASES.items()
    for expression in expressions
    if any(expression in stored for stored in STORED.values())
}


def test_every_stored_pickle_has_a_test_case():
    assert {expression for stored in STORED.values() for expression in stored} == CASES.keys()


@pytest.mark.parametrize("expression", CASES)
def test_a_pickle_of_each_release_works(expression):
    use = CASES[expression]
    expected = use(pickles.make(expression))
    loaded = set()  # most releases wrote the same bytes as the one before
    for release, stored in STORED.items():
        if expression in stored and stored[expression] not in loaded:
            loaded.add(stored[expression])
            if b"numpy._core" in stored[expression]:
                pytest.importorskip("numpy._core", reason="NumPy reads the pickles of NumPy 2 only from 1.26.1 on")
            result = use(pickle.loads(stored[expression]))
            torch.testing.assert_close(
                result, expected, rtol=0, atol=1e-12, equal_nan=True, msg=lambda text, name=release: f"{name}: {text}"
            )


@pytest.mark.filterwarnings("error:.*room")
@pytest.mark.parametrize("release", STORED)
def test_a_pickled_network_has_all_its_buffers(release):
    """`mix` alone, as above, needs none of them. `room` is the former name of `scratch`."""
    (expression,) = pickles.CASES[pickles.exchange]
    net, new, x = pickle.loads(STORED[release][expression]), pickles.make(expression), pickles.START
    for each in (net, new):
        each.send(x)
    assert torch.equal(net.receive_each()[0], new.receive_each()[0])
    net.settle()
    assert net.room(x) is net.scratch(x)
    assert net.nbytes == new.nbytes + x.nbytes
