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


def test_every_stored_pickle_is_tried():
    assert {expression for stored in STORED.values() for expression in stored} == CASES.keys()


@pytest.mark.parametrize("expression", CASES)
def test_a_pickle_of_each_release_works(expression):
    use = CASES[expression]
    expected = use(pickles.make(expression))
    for release, stored in STORED.items():
        if expression in stored:
            result = use(pickle.loads(stored[expression]))
            torch.testing.assert_close(
                result, expected, rtol=0, atol=1e-12, equal_nan=True, msg=lambda text, name=release: f"{name}: {text}"
            )
