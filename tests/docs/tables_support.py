"""The tables of docs/reference/support.md, from `gossip.support`."""

from gossip.support import CONFLICTS, FEATURES
from tests.tables import table

ENTRY_POINTS = {"simulate": "`simulate`", "wrap": "`wrap`", "command": "the command"}
CLOCKS = ("lockstep", "asynchronous", "live")
REFUSED = {frozenset(conflict[:2]) for conflict in CONFLICTS}
WRAP_OPTIONS = [name for name, feature in FEATURES.items() if feature.wrap and name != "lockstep"]


def options() -> str:
    def clocks(name, entry_point):
        if not getattr(FEATURES[name], entry_point):
            return "–"
        offered = [clock for clock in CLOCKS if getattr(FEATURES[clock], entry_point)]
        return ", ".join(clock for clock in offered if {clock, name} not in REFUSED)

    names = [name for name in FEATURES if name not in CLOCKS]
    rows = [[FEATURES[name].title, *(clocks(name, entry_point) for entry_point in ENTRY_POINTS)] for name in names]
    return table(" | ".join(["option", *ENTRY_POINTS.values()]), rows)


def wrap_pairs() -> str:
    def cell(one, other):
        clock = "live" if {one, other} & {"live", "reweight"} else "lockstep"
        return "no" if any(pair <= {one, other, clock} for pair in REFUSED) else "yes"

    rows = [
        [
            f"{k + 1}. {FEATURES[one].title}",
            *(cell(one, other) if j < k else "" for j, other in enumerate(WRAP_OPTIONS[:-1])),
        ]
        for k, one in enumerate(WRAP_OPTIONS)
    ]
    return table(" | ".join(["option", *map(str, range(1, len(WRAP_OPTIONS)))]), rows)


def conflicts() -> str:
    rows = [(FEATURES[each.first].title, FEATURES[each.second].title, each.reason) for each in CONFLICTS]
    return table("this | cannot be used with | because", rows)


TABLES = {"support_options": options, "support_wrap_pairs": wrap_pairs, "support_conflicts": conflicts}
