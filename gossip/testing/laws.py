"""What a law is, and how a list of laws is checked and reported."""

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
        self.law, self.case, self.violations = law, case, tuple(violations)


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
        explain_refusal: for a case that has raised an error, the message if the subject refuses to run it at all. Only the first
            refusal is reported, and the law goes on with its other cases.
        consequences: law → the later laws that usually fail with it.
    """
    chosen, left_out = _names(list(laws) if only is None else only, laws), _names(skip, laws)
    report, failures = Report(name), _Failures(name, consequences or {})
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
    """The violations of one check. A refusal, and an error that stops several laws, are listed once."""

    def __init__(self, name: str, consequences: Mapping[str, Sequence[str]]) -> None:
        self._name, self._consequences = name, consequences
        self._violations: list[LawViolation] = []
        self._broken: list[str] = []
        self._stopped: dict[str, list[str]] = {}  # the text of an error → the laws that it has stopped
        self._refused = False

    def add_refusal(self, key: str, case: Any, error: Exception, message: str) -> None:
        if not self._refused:
            self._refused = True
            self._append(message, key, case, error)

    def add(self, key: str, law: Law, case: Any, error: Exception) -> None:
        observed, cause = str(error), law.cause
        if not isinstance(error, Broken):
            observed = f"{type(error).__name__}: {error}"
            self._stopped.setdefault(observed, []).append(key)
            if len(self._stopped[observed]) > 1:
                return
            cause = f"the error above, if it names one. Otherwise {cause}"
        elif earlier := [each for each in self._broken if key in self._consequences.get(each, ())]:
            cause = f'the violation of "{earlier[0]}", so mend that first. Otherwise {cause}'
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
