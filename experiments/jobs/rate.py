"""The consensus rate of a job's method, for its record."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from experiments.record.graph import describe_mixing, describe_rate
from experiments.record.provenance.effective import uses_graph
from experiments.run_config import RunConfig
from experiments.runners.setup import Setup
from gossip.rates.method import Method, explain_missing_rate
from gossip.rates.predict import find_rate
from gossip.rates.stand_in import depends_on_length
from gossip.run.used_mixing import find_used_schedule
from gossip.traffic.dry_run import keep_generators
from graphs import Incompatible


def explain_run_without_rate(config: RunConfig, setup: Setup) -> str | None:
    """Return why a run has no consensus rate, or None if it has one."""
    if setup.clock == "live":
        return "under clock=live, the consensus rate depends on real time. Without launch=workers, it is simulated"
    if setup.attack is not None:
        return "the consensus rate is not defined under an attack"
    if reason := explain_missing_rate(setup.algorithm):
        return reason
    return None if uses_graph(config) else "the method uses no graph"


def make_method(config: RunConfig, setup: Setup) -> Method:
    """Return what the consensus rate of a run on its intact graph depends on. Raise `Incompatible` if it has no rate."""
    if reason := explain_run_without_rate(config, setup):
        raise Incompatible(reason)
    assert setup.clock != "live"
    return Method(
        setup.algorithm,
        find_used_schedule(setup.algorithm, setup.lossless or setup.schedule, setup.clock),
        clock=setup.clock,
        cost=setup.cost,
        loss=setup.faults.loss if setup.faults else 0.0,
        local_steps=config["local_steps"],
        overlap=config["overlap"],
        force=config["force"],
    )


def describe_job_mixing(config: RunConfig, setup: Setup, warn: Callable[[str], object]) -> dict[str, Any]:
    """Return the header fields of `describe_mixing`. With `measure_gap`, find the effective gap even if that takes seconds."""
    method = None if explain_run_without_rate(config, setup) else make_method(config, setup)
    schedule = find_used_schedule(setup.algorithm, setup.schedule, setup.clock)
    fields = describe_mixing(config, setup.algorithm, schedule, method=method)
    if not config.get("measure_gap") or fields["effective_gap"] or not uses_graph(config):
        return fields
    try:
        with keep_generators():
            method = replace(make_method(config, setup), d=len(setup.task.initial()))
            rate = find_rate(method)
    except Exception as error:  # A user's method may fail without its task, which must not keep it from training.
        warn(f"measure_gap=true found no effective gap: {error}")
        return fields
    if not rate.single_rate:
        warn(
            f"the disagreement has no single rate, so the effective gap of {rate.gap:.2g} describes only its late decay"
        )
    elif not rate.settled:
        warn(f"measure_gap=true found no effective gap: the measurement had not settled at {rate.gap:.2g}")
        return fields
    if not depends_on_length(method):
        rate = replace(rate, stand_in=None)
    return fields | {"effective_gap": describe_rate(rate)}
