"""What `make bench` says of its rows, and those of its measurements that depend on internals. Nothing is timed."""

import torch

from tests.benchmarks import engine, wire
from tests.benchmarks.harness import Row, compared


def test_a_change_for_the_worse_is_marked_in_the_direction_of_the_goal():
    old = {
        "a": [Row("speed", "x", 2.0, "≥ 1", True), Row("cost", "x", 2.0, "≤ 3", True), Row("gone", "x", 1, "", True)]
    }
    new = {"a": [Row("speed", "x", 1.8, "≥ 1", True), Row("cost", "x", 1.8, "≤ 3", True), Row("new", "x", 1, "", True)]}
    speed, cost = compared(old, new).splitlines()[1:]
    assert speed.endswith("-10.0% worse")
    assert cost.rstrip().endswith("-10.0%")


def test_both_sides_of_the_benchmark_of_convolutions_compute_the_same():
    ours, vectorised = engine.convolutions(2)
    torch.testing.assert_close(ours()[1], vectorised()[0])


def test_the_transport_that_takes_no_time_serves_a_network():
    exchange = wire.own_python(10)
    assert [int(exchange().meter.messages.sum()) for _ in range(2)] == [2, 4]
