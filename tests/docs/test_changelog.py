"""The changelog and the page of corrections name the same releases, and readers can rely on their order."""

import re

from experiments._migrations.corrections import CORRECTIONS, RELEASES
from tests.support.guides import ROOT, page

PAGE = page("reference/corrections.md")
TABLES = re.findall(r"^\| release \| (.+) \|\n\|---\|---\|\n((?:\|.*\n)+)", PAGE, re.MULTILINE)
HEADINGS = re.findall(r"^## (.+)$", page(ROOT / "CHANGELOG.md"), re.MULTILINE)


def list_releases(rows):
    return [row.split("|")[1].strip() for row in rows.splitlines()]


def test_each_table_lists_known_releases_from_the_newest():
    assert len(TABLES) == PAGE.count("|---|") > 0
    for _, rows in TABLES:
        releases = list_releases(rows)
        assert set(releases) <= set(HEADINGS)
        assert releases == sorted(releases, key=HEADINGS.index), rows


def test_releases_that_compare_names_have_results_to_compute_again():
    listed = {release for kind, rows in TABLES if kind == "compute again" for release in list_releases(rows)}
    assert {RELEASES[correction.revision] for correction in CORRECTIONS} <= listed


def test_the_opening_counts_the_results_that_concern_defaults():
    marked = sum(rows.count("| **Defaults:** ") for kind, rows in TABLES if kind == "compute again")
    assert marked == PAGE.count("**Defaults:**")
    assert f"Of the results to compute again, {marked} concern" in PAGE
