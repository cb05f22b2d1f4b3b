"""The changelog lists the releases from the newest, and only the newest says what to compute again."""

import re

from experiments._migrations.corrections import CORRECTIONS, RELEASES
from tests.support.guides import ROOT, page

SECTIONS = dict(re.findall(r"^## (\S+)\n(.*?)(?=^## |\Z)", page(ROOT / "CHANGELOG.md"), re.MULTILINE | re.DOTALL))


def test_releases_are_listed_from_the_newest():
    versions = [tuple(map(int, release.split("."))) for release in SECTIONS]
    assert versions == sorted(versions, reverse=True) != []


def test_newest_release_has_results_to_compute_again_if_compare_names_it():
    newest, text = next(iter(SECTIONS.items()))
    assert "Compute again" in text or newest not in {RELEASES[correction.revision] for correction in CORRECTIONS}


def test_earlier_releases_leave_their_corrections_to_the_manual():
    assert [release for release, text in list(SECTIONS.items())[1:] if "Compute again" in text] == []
