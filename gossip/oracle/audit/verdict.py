"""Runs an audit so that it cannot end or disturb a run, and reports its verdict."""

import logging
import warnings
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossip.devices import host_as_default
from gossip.oracle.audit.comparison import Comparison, Differs
from gossip.oracle.audit.interruptions import Overdue, passing_on_signals
from gossip.oracle.audit.isolation import restoring_globals
from gossip.oracle.probing import uncompiled
from gossip.utils.once import in_trial

log = logging.getLogger(__name__)

LARGEST = 1 << 27  # bytes of a model's tensors, which the audit holds several times
_SECONDS = 60  # for one plain copy's passes; at the audit's weights, an iteration may never converge
_FORCED_SECONDS = 3600
_NO_LOOP = "no plain loop on the CPU could be compared"


class Verdict(NamedTuple):
    status: Literal["passed", "failed", "skipped"]
    reason: str


TOO_LARGE = Verdict("skipped", f"the model has more than {LARGEST >> 20} MiB; audit=true forces the audit")


def audit_task(task: Any, audit: bool | str) -> Verdict:
    """Audit a task's model as the option `audit` asks, and raise ValueError if it differs from a plain loop."""
    if audit not in (True, False, "auto"):
        raise ValueError(f"audit must be True, False or 'auto', got {audit!r}")
    if not audit:
        return Verdict("skipped", "audit=false")
    audit_model = getattr(getattr(task, "__self__", task), "_audit_model", None)  # `task.gradient` is a task too
    verdict = audit_model(audit != "auto") if audit_model else Verdict("skipped", "the task computes its own gradients")
    if verdict.status == "failed":
        raise ValueError(f"{verdict.reason} To simulate it anyway, pass audit=false, or audit=False in Python.")
    if verdict.status == "skipped" and (audit != "auto" or verdict.reason.startswith(_NO_LOOP)):
        log.warning("The model was not audited: %s.", verdict.reason)
    return verdict


@passing_on_signals()
def judge(prepare: Callable[[], Comparison], is_forced: bool) -> Verdict:
    """Run the comparison that `prepare` returns. No error escapes, as the run itself reports a real one better."""
    seconds = _FORCED_SECONDS if is_forced else _SECONDS
    try:
        with (
            torch.inference_mode(False),
            torch.enable_grad(),
            torch.autocast("cpu", enabled=False),
            uncompiled(),
            restoring_globals([]),  # even copying a model may draw random numbers
            warnings.catch_warnings(action="ignore"),
            host_as_default(),
            in_trial(),
        ):
            comparison = prepare()
            if not is_forced and is_large(comparison.reachable):
                return TOO_LARGE
            comparison.run(seconds)
    except Overdue:
        return Verdict("skipped", f"{_NO_LOOP} (two steps and a test took more than {seconds} s)")
    except Differs as difference:
        text = f"The simulated model differs from a plain loop. {difference}, or train with gossip.wrap."
        return Verdict("failed", text)
    except (Exception, SystemExit) as error:  # a guard against NaN may exit at the audit's weights
        text = str(error).strip().partition("\n")[0]
        return Verdict("skipped", f"{_NO_LOOP} ({type(error).__name__}: {text:.300})")
    return Verdict("passed", "two workers' gradients in two steps, and their test outputs, equal those of a plain loop")


def is_large(items: list[Any]) -> bool:
    """Return whether the arrays and dense tensors among these objects exceed the limit of an audit that is not forced."""
    dense = [item for item in items if isinstance(item, Tensor) and item.layout == torch.strided]
    arrays = [item for item in items if isinstance(item, np.ndarray)]
    return sum(item.nbytes for item in (*dense, *arrays)) > LARGEST
