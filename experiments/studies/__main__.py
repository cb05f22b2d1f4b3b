"""`gossip-sgd studies [NAME …] [--fast]`: recomputes published and closed-form results, and compares the values."""

import argparse
import sys
from collections import Counter
from collections.abc import Iterable
from importlib import import_module
from pkgutil import iter_modules

from experiments.studies import published
from experiments.studies.published import beer, choco
from experiments.studies.published.claim import Claim, Outcome, checked

NAMES = [module.name for module in iter_modules(published.__path__) if module.name != "claim"]
PAGE = """# Published results, recomputed

Each row gives an expected value, its source, and the value that this toolkit computes. Times are seconds on one core.
`gossip-sgd studies --markdown` prints this page.
"""
HEAD = (
    "method or source",
    "setting",
    "quantity",
    "expected from",
    "expected",
    "ours",
    "difference",
    "agrees",
    "seconds",
    "remark",
)


def cells(outcome: Outcome) -> tuple[str, ...]:
    """Format an outcome as the cells of one table row."""
    claim = outcome.claim
    verdict = "yes" if outcome.agrees else "NO"
    numbers = (f"{claim.published:.6g}", f"{outcome.found:.6g}", f"{outcome.difference:.1e}")
    return (
        claim.source,
        claim.setting,
        claim.quantity,
        claim.origin,
        *numbers,
        verdict,
        f"{outcome.seconds:.1f}",
        claim.remark,
    )


def printed(outcomes: Iterable[Outcome], markdown: bool) -> list[Outcome]:
    """Print the table, each row as soon as its outcome has been computed, and return the outcomes."""
    done = []
    if markdown:
        print(f"{PAGE}\n| " + " | ".join(HEAD) + " |\n" + "|---" * len(HEAD) + "|", flush=True)
    else:
        print(line(HEAD), flush=True)
    for outcome in outcomes:
        row = cells(outcome)
        if markdown:
            print("| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |", flush=True)
        else:
            print(line(row), flush=True)
        done.append(outcome)
    return done


def line(row: Iterable[str]) -> str:
    """Format a table row as fixed-width columns, with the numbers aligned to the right."""
    widths = (47, 45, 45, 17, 12, 12, 10, 6, 7, 0)
    return "  ".join(f"{cell:<{w}}" if k < 4 else f"{cell:>{w}}" for k, (cell, w) in enumerate(zip(row, widths)))


def _list_a9a_claims(is_named: bool) -> tuple[list[Claim], str | None]:
    """Return the claims of the group choco that need a9a, or else why there are none. Only a named group downloads it."""
    if not is_named and not beer.A9A.find():
        return [], "a9a is not on this machine. gossip-sgd studies choco downloads it."
    try:
        return choco._list_a9a_claims(), None
    except (FileNotFoundError, ValueError) as error:
        return [], str(error)


def main(arguments: list[str]) -> int:
    """Recompute the named groups of results, or all that need no download.

    Return the exit code, which is 1 if any result disagrees, and otherwise 2 if a data set is missing.
    """
    summaries = {name: (import_module(f"{published.__name__}.{name}").__doc__ or "").splitlines()[0] for name in NAMES}
    parser = argparse.ArgumentParser(
        prog="gossip-sgd studies",
        description="Recompute published and closed-form results, and print them beside the expected values.",
        epilog="groups:\n" + "\n".join(f"  {name:<16} {text}" for name, text in summaries.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="groups of results (default: all but beer)")
    parser.add_argument("--fast", action="store_true", help="skip the results that take more than a few seconds")
    parser.add_argument("--markdown", action="store_true", help="print a Markdown table")
    options = parser.parse_args(arguments)
    for name in options.names:
        if name not in NAMES:
            parser.error(f"there is no group {name!r}. The groups are {', '.join(NAMES)}.")
    claims = []
    for name in options.names or NAMES:
        if name != "beer":
            claims += import_module(f"{published.__name__}.{name}").CLAIMS
    a9a_problem = None
    if "choco" in (options.names or NAMES) and not options.fast:
        a9a_claims, a9a_problem = _list_a9a_claims("choco" in options.names)
        claims += a9a_claims
    experiments, missing = beer.fetch_data() if "beer" in options.names and not options.fast else ([], [])
    for error in missing:
        print(f"error: {error}", file=sys.stderr, flush=True)
    for experiment in experiments:
        claims += beer.list_claims(experiment)
    if options.fast:
        claims = [claim for claim in claims if not claim.slow]
    done = printed(checked(claims), options.markdown)
    if experiments:
        beer.report(experiments)
    agreeing = sum(outcome.agrees for outcome in done)
    print(f"\n{agreeing} of {len(done)} results agree, in {sum(o.seconds for o in done):.0f} s.")
    origins = Counter(outcome.claim.origin for outcome in done)
    print("Expected values from:", ", ".join(f"{origin} {count}" for origin, count in origins.most_common()))
    if missing:
        print(f"{len(missing)} of the {len(beer.EXPERIMENTS)} experiments of beer did not run for lack of data.")
    if a9a_problem:
        print(f"The rows of choco on a9a did not run: {a9a_problem}")
    if agreeing < len(done):
        return 1
    return 2 if missing or (a9a_problem and options.names) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
