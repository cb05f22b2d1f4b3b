"""The tables of docs/reference/support.md, from `gossip.run.support`."""

from collections import defaultdict

from gossip.run.support import CONFLICTS, FEATURES
from tests.tables import table

ENTRY_POINTS = {"simulate": "`simulate`", "wrap": "`wrap`", "command": "the command"}
CLOCKS = ("lockstep", "asynchronous", "simulated_live", "live")
# The launch decides whether the live clock is simulated, and real workers ignore a cost model. `compile` declines it.
ELSEWHERE = [
    ("live", "compile"),
    ("simulated_live", "compile"),
    ("live", "here"),
    ("live", "cost"),
    *(("simulated_live", name) for name in ("blocks", "workers", "torchrun")),
]
REFUSED = {frozenset(conflict[:2]) for conflict in (*CONFLICTS, *ELSEWHERE)}


def options() -> str:
    def clocks(name, entry_point):
        if not getattr(FEATURES[name], entry_point):
            return "–"
        offered = [clock for clock in CLOCKS if getattr(FEATURES[clock], entry_point)]
        text = ", ".join(clock for clock in offered if {clock, name} not in REFUSED)
        if (name, entry_point) == ("reweight", "simulate"):  # the string "live" has no options
            return "asynchronous"
        if "simulated_live" in offered and "live" in offered and "simulated_live" not in text:
            return text.replace("live", "live in real time")
        alone = "simulated live" if "live" in offered else "live"
        return text.replace("simulated_live, live", "live").replace("simulated_live", alone)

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
