"""The tables of docs/reference/support.md, from `gossip.run.support`."""

from collections import defaultdict

from gossip.run.support import CONFLICTS, FEATURES
from tests.tables import table

ENTRY_POINTS = {"simulate": "`simulate`", "wrap": "`wrap`", "command": "the command"}
CLOCKS = ("lockstep", "asynchronous", "live")
REFUSED = {frozenset(conflict[:2]) for conflict in CONFLICTS}


def options() -> str:
    def clocks(name, entry_point):
        if not getattr(FEATURES[name], entry_point):
            return "–"
        offered = [clock for clock in CLOCKS if getattr(FEATURES[clock], entry_point)]
        return ", ".join(clock for clock in offered if {clock, name} not in REFUSED)

    names = [name for name in FEATURES if name not in CLOCKS]
    rows = [[FEATURES[name].title, *(clocks(name, entry_point) for entry_point in ENTRY_POINTS)] for name in names]
    return table(" | ".join(["option", *ENTRY_POINTS.values()]), rows)


def conflicts() -> str:
    others = defaultdict(list)
    for each in CONFLICTS:
        if each.first not in CLOCKS:  # these are in the table of options
            others[FEATURES[each.first].title].append(FEATURES[each.second].title)
    return table("option | cannot be used with", [(title, ", ".join(titles)) for title, titles in others.items()])


TABLES = {"support_options": options, "support_conflicts": conflicts}
