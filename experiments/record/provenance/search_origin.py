"""What a recipe says about the search that has chosen it. `tune` writes it as comments, so that it stays with a copy of the file.

# tuned: optimizer.lr, algorithm.gamma in 18 configurations
# caveat: the options were chosen on the test set
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

UNEQUAL = 1.25  # the ratio between two methods' numbers of configurations that is unfair


class Search(NamedTuple):
    """The keys that a search has tuned, the number of configurations that it tried, and the reasons to doubt its choice."""

    keys: Sequence[str]
    configurations: int
    caveats: Sequence[str] = ()

    def format_comments(self) -> str:
        """Return the first lines of the recipe."""
        lines = [f"tuned: {', '.join(self.keys) or 'nothing'} in {self.configurations} configurations"]
        lines += [f"caveat: {caveat}" for caveat in self.caveats]
        return "".join(f"# {''.join(c if c.isprintable() else ' ' for c in line)}\n" for line in lines)


def read_search(recipe: str | Path) -> Search | None:
    """Return what a recipe file says about its search, or None if it says nothing or no longer exists."""
    try:
        text = Path(recipe).read_text(encoding="utf-8-sig") if Path(recipe).is_file() else ""
    except OSError, ValueError:
        return None
    found = re.search(r"(?m)^# tuned: (.+) in (\d{1,9}) configurations$", text)
    if found is None:
        return None
    keys = [] if found[1] == "nothing" else found[1].split(", ")
    return Search(keys, int(found[2]), re.findall(r"(?m)^# caveat: (.+)$", text))
