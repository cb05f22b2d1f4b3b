"""What `make bench` says of its rows, and those of its measurements that depend on internals. Nothing is timed."""

import torch

from tests.benchmarks import engine, wire
from tests.benchmarks.harness import Row, compared


def test_regressions_are_marked_according_to_goal_direction():
    old = {
        "a": [Row("speed", "x", 2.0, "≥ 1", True), Row("cost", "x", 2.0, "≤ 3", True), Row("gone", "x", 1, "", True)]
    }
    new = {"a": [Row("speed", "x", 1.8, "≥ 1", True), Row("cost", "x", 1.8, "≤ 3", True), Row("new", "x", 1, "", True)]}
    speed, cost = compared(old, new).splitlines()[1:]
    assert speed.endswith("-10.0% worse")
    assert cost.rstrip().endswith("-10.0%")


def test_convolution_benchmark_variants_agree():
    ours, vectorised = engine.convolutions(2)
    torch.testing.assert_close(ours()[1], vectorised()[0])


def test_benchmark_stub_transport_works_with_network():
    exchange = wire.own_python(10)
    assert [int(exchange().meter.messages.sum()) for _ in range(2)] == [2, 4]
