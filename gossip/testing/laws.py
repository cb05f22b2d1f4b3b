"""Defines a law, which is a conformance test with its cases, and checks a list of laws and reports the result."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor


class LawViolation(AssertionError):
    """An algorithm or a compressor breaks one or more laws (properties that it must have). The message lists them all.

    Attributes:
        law: the name of the first broken law.
        case: the smallest test case that breaks this law.
        violations: one for each entry of the message, with its own `law` and `case`.
    """

    def __init__(
        self, message: str, law: str = "", case: Any = None, *, violations: Sequence["LawViolation"] = ()
    ) -> None:
        super().__init__(message)
        self.law = law
        self.case = case
        self.violations = tuple(violations)


class Broken(AssertionError):
    """Raised when a law fails on one case. The message says what was observed."""


class NotApplicable(Exception):
    """Raised when a law does not apply to a case. The message gives the reason."""


class Law(NamedTuple):
    """A conformance test.

    Attributes:
        check: raises if the law does not hold for a case. Its docstring states the law.
        cases: returns the test cases for a subject, smallest first.
        cause: the usual cause of a failure.
    """

    check: Callable[[Any], None]
    cases: Callable[[Any], Iterable[Any]]
    cause: str


class Laws(dict[str, Law]):
    """Laws by name, in the order in which they are checked."""

    def add(self, cases: Callable[[Any], Iterable[Any]], cause: str) -> Callable[[Any], Any]:
        """Return a decorator that registers a function as a law under its name, with its cases and usual cause of failure."""

        def register(check: Any) -> Any:
            self[check.__name__] = Law(check, cases, cause)
            return check

        return register


@dataclass
class Report:
    """The result of a check without a violation.

    Attributes:
        subject: the name of the class.
        passed: maps each law that holds to the number of its test cases.
        skipped: maps each law that does not apply to the reason.
    """

    subject: str
    passed: dict[str, int] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)

    def __repr__(self) -> str:
        skipped = [f"  not checked: {law} ({reason})" for law, reason in self.skipped.items()]
        return "\n".join([f"{self.subject} obeys: {', '.join(self.passed) or 'no law applies'}", *skipped])


def verify(
    name: str,
    subject: Any,
    laws: Mapping[str, Law],
    only: Sequence[str] | None,
    skip: Sequence[str],
    *,
    explain_refusal: Callable[[Any], str | None] = lambda case: None,
    consequences: Mapping[str, Sequence[str]] | None = None,
) -> Report:
    """Check the chosen laws in order, each up to its first failure, and raise one `LawViolation` for all failures.

    Args:
        explain_refusal: is called with a case that raised an error. It returns a message if the subject rejects that case
            altogether, and otherwise None. Only the first rejection is reported, and the law continues with its other cases.
        consequences: maps a law to the later laws that usually fail with it.
    """
    chosen = _checked_names(list(laws) if only is None else only, laws)
    left_out = _checked_names(skip, laws)
    report = Report(name)
    failures = _Failures(name, consequences or {})
    for key, law in laws.items():
        if key not in chosen:
            continue
        if key in left_out:
            report.skipped[key] = "skipped on request"
            continue
        count = 0
        reason = "not claimed"
        for case in law.cases(subject):
            try:
                with torch.no_grad():
                    law.check(case)
                count += 1
            except NotApplicable as why:
                reason = str(why)
            except Exception as error:
                if not isinstance(error, Broken) and (refusal := explain_refusal(case)):
                    failures.add_refusal(key, case, error, refusal)
                    continue
                failures.add(key, law, case, error)
                break
        if count:
            report.passed[key] = count
        else:
            report.skipped[key] = reason
    failures.raise_if_any()
    return report


class _Failures:
    """Collects the violations of one check. A rejected case, and an error that stops several laws, are listed only once."""

    def __init__(self, name: str, consequences: Mapping[str, Sequence[str]]) -> None:
        self._name = name
        self._consequences = consequences
        self._violations: list[LawViolation] = []
        self._broken: list[str] = []
        self._stopped: dict[str, list[str]] = {}  # the text of an error → the laws that it has stopped
        self._refused = False

    def add_refusal(self, key: str, case: Any, error: Exception, message: str) -> None:
        if not self._refused:
            self._refused = True
            self._append(message, key, case, error)

    def add(self, key: str, law: Law, case: Any, error: Exception) -> None:
        observed = str(error)
        cause = law.cause
        if not isinstance(error, Broken):
            observed = f"{type(error).__name__}: {error}"
            self._stopped.setdefault(observed, []).append(key)
            if len(self._stopped[observed]) > 1:
                return
            cause = f"the error above, if it names one. Otherwise {cause}"
        elif earlier := [each for each in self._broken if key in self._consequences.get(each, ())]:
            cause = f'the violation of "{earlier[0]}", so fix that first. Otherwise {cause}'
        self._broken.append(key)
        message = (
            f'{self._name} breaks the law "{key}". {law.check.__doc__}\n'
            f"  Smallest failing case: {case}\n  Observed: {observed}\n  Usual cause: {cause}"
        )
        self._append(message, key, case, error)

    def _append(self, message: str, key: str, case: Any, error: Exception) -> None:
        violation = LawViolation(message, key, case)
        violation.__cause__ = None if isinstance(error, Broken) else error
        self._violations.append(violation)

    def raise_if_any(self) -> None:
        if not self._violations:
            return
        lines = [str(violation) for violation in self._violations]
        for first, *others in self._stopped.values():
            if others:
                lines.append(f'The error of "{first}" also stops the checks of: {", ".join(others)}.')
        first = self._violations[0]
        error = next((each.__cause__ for each in self._violations if each.__cause__), None)
        raise LawViolation("\n".join(lines), first.law, first.case, violations=self._violations) from error


def _checked_names(names: Sequence[str], laws: Mapping[str, Law]) -> Sequence[str]:
    names = [names] if isinstance(names, str) else list(names)
    for name in names:
        if name not in laws:
            raise ValueError(f"There is no law {name!r}. Choose from {', '.join(laws)}.")
    return names


def expect(condition: Any, observed: str) -> None:
    """Raise `Broken` with the message `observed` unless the condition holds. Unlike `assert`, this works under `python -O`."""
    if not condition:
        raise Broken(observed)


def expect_close(found: Tensor, wanted: Tensor, what: str, tolerance: float = 1e-10) -> None:
    """Raise `Broken` unless the tensors agree within `tolerance`, which is relative if the largest wanted magnitude exceeds 1."""
    expect(found.shape == wanted.shape, f"{what} has shape {tuple(found.shape)} instead of {tuple(wanted.shape)}")
    if not torch.equal(found, wanted):
        gap = float(torch.where(found == wanted, 0, found.double() - wanted.double()).abs().max())
        size = float(wanted.double().nan_to_num(0, 0, 0).abs().max())
        expect(gap <= tolerance * max(1.0, size), f"{what} differs by {gap:.3g}")
