"""The table of docs/reference/corrections.md, from the corrections that `compare` knows."""

from experiments._migrations.corrections import CORRECTIONS, RELEASES
from tests.tables import table


def corrections() -> str:
    subjects = {revision: [] for revision in sorted({each.revision for each in CORRECTIONS}, reverse=True)}
    for each in CORRECTIONS:
        subjects[each.revision].append(each.subject)
    rows = [(RELEASES[revision], "; ".join(listed)) for revision, listed in subjects.items()]
    return table("release | has corrected", rows)


TABLES = {"corrections": corrections}
