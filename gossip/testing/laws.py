"""What a law is, and how a list of laws is checked and reported."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor


class LawViolation(AssertionError):
    """An algorithm or a compressor breaks a law.

    Attributes:
        law: its name.
        case: the first case that fails, of those that are tried from small to large.
    """

    def __init__(self, message: str, law: str = "", case: Any = None) -> None:
        super().__init__(message)
        self.law, self.case = law, case


class Broken(AssertionError):
    """What the check of one case has observed."""


class NotApplicable(Exception):
    """A law says nothing about this case, for the given reason."""


class Law(NamedTuple):
    """`check(case)` raises if the law does not hold; its docstring states the law. `cases(subject)` begins with the smallest."""

    check: Callable[[Any], None]
    cases: Callable[[Any], Iterable[Any]]
    cause: str


class Laws(dict[str, Law]):
    """Laws by name, in the order in which they are checked."""

    def add(self, cases: Callable[[Any], Iterable[Any]], cause: str) -> Callable[[Any], Any]:
        """A decorator that makes a function the law of its name, with the usual cause of a failure."""

        def added(check: Any) -> Any:
            self[check.__name__] = Law(check, cases, cause)
            return check

        return added


@dataclass
class Report:
    """The result of a check without a violation.

    Attributes:
        subject: the name of the class.
        passed: law → the number of its cases.
        skipped: law → why it does not apply.
    """

    subject: str
    passed: dict[str, int] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)

    def __repr__(self) -> str:
        skipped = [f"  not checked: {law} ({reason})" for law, reason in self.skipped.items()]
        return "\n".join([f"{self.subject} obeys: {', '.join(self.passed) or 'no law applies'}", *skipped])


def verify(name: str, subject: Any, laws: Mapping[str, Law], only: Sequence[str] | None, skip: Sequence[str]) -> Report:
    """Check the chosen laws in order, and raise `LawViolation` at the first failure."""
    chosen, left_out = _names(list(laws) if only is None else only, laws), _names(skip, laws)
    report = Report(name)
    for key in (key for key in laws if key in chosen):
        law, count, reason = laws[key], 0, "skipped on request" if key in left_out else "not claimed"
        for case in () if key in left_out else law.cases(subject):
            try:
                with torch.no_grad():
                    law.check(case)
                count += 1
            except NotApplicable as why:
                reason = str(why)
            except Exception as error:
                observed = error if isinstance(error, Broken) else f"{type(error).__name__}: {error}"
                message = (
                    f'{name} breaks the law "{key}". {law.check.__doc__}\n'
                    f"  Smallest failing case: {case}\n  Observed: {observed}\n  Usual cause: {law.cause}"
                )
                raise LawViolation(message, key, case) from (None if isinstance(error, Broken) else error)
        if count:
            report.passed[key] = count
        else:
            report.skipped[key] = reason
    return report


def _names(names: Sequence[str], laws: Mapping[str, Law]) -> Sequence[str]:
    names = [names] if isinstance(names, str) else list(names)
    for name in names:
        if name not in laws:
            raise ValueError(f"There is no law {name!r}. Choose from {', '.join(laws)}.")
    return names


def expect(condition: Any, observed: str) -> None:
    """Like `assert`, but also under `python -O`."""
    if not condition:
        raise Broken(observed)


def expect_close(found: Tensor, wanted: Tensor, what: str, tolerance: float = 1e-10) -> None:
    """Equal up to a tolerance, which is relative to the largest number if that is above 1."""
    expect(found.shape == wanted.shape, f"{what} has shape {tuple(found.shape)} instead of {tuple(wanted.shape)}")
    if not torch.equal(found, wanted):
        gap = float(torch.where(found == wanted, 0, found.double() - wanted.double()).abs().max())
        size = float(wanted.double().nan_to_num(0, 0, 0).abs().max())
        expect(gap <= tolerance * max(1.0, size), f"{what} differs by {gap:.3g}")
