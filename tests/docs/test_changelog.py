"""The changelog lists the releases from the newest, and says what to compute again wherever `compare` knows a correction."""

import re

from experiments._migrations.corrections import CORRECTIONS, RELEASES
from tests.support.guides import ROOT, page

SECTIONS = dict(re.findall(r"^## (\S+)\n(.*?)(?=^## |\Z)", page(ROOT / "CHANGELOG.md"), re.MULTILINE | re.DOTALL))


def test_releases_are_listed_from_the_newest():
    versions = [tuple(map(int, release.split("."))) for release in SECTIONS]
    assert versions == sorted(versions, reverse=True) != []


def test_releases_that_compare_names_have_results_to_compute_again():
    listed = {release for release, text in SECTIONS.items() if "Compute again" in text}
    assert {RELEASES[correction.revision] for correction in CORRECTIONS} <= listed
