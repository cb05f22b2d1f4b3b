"""A checkpoint holds the moment of its save, whatever happens afterwards."""

import random
import threading

import numpy
import torch

import gossip
import graphs
from gossip import checkpoint
from gossip.checkpoint import writing
from gossip.checkpoint.state import random_state, set_random_state
from tests.support import PATIENCE


def test_every_global_generator_returns_to_its_saved_state():
    def draw():
        return random.random(), numpy.random.normal(), torch.rand(1).item()  # noqa: NPY002

    draw()  # NumPy now holds a second normal number back
    saved = random_state()
    expected = [draw(), draw()]
    set_random_state(saved)
    assert [draw(), draw()] == expected


def test_background_save_is_unaffected_by_the_next_step(tmp_path, monkeypatch):
    has_stepped = threading.Event()
    write = writing._write_sharded

    def write_after_the_step(*arguments):
        assert has_stepped.wait(PATIENCE)
        write(*arguments)

    monkeypatch.setattr(writing, "_write_sharded", write_after_the_step)
    net = gossip.Network(graphs.as_schedule(graphs.ring(3)))
    rows = torch.arange(12.0).view(3, 4)
    state = gossip.DPSGD().init(rows.clone(), net)
    saving = writing.save(tmp_path / "c.pt", checkpoint.capture_part(state, net, 0), sharded=True, background=True)
    state.x.add_(1)
    has_stepped.set()
    assert saving.result()
    assert torch.equal(checkpoint.read(tmp_path / "c.pt")["leaves"]["x"], rows)
