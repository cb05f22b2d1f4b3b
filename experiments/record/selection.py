"""Which metrics a search may choose by, if the user names none."""

from collections.abc import Iterable

from experiments.data.traits import SELECTS_ON_TEST
from experiments.record.provenance.data_traits import Traits


def list_selectable(names: Iterable[str], traits: Traits) -> list[str]:
    """Leave out the val_ metrics of a node task with select_on=test, whose searches choose as they did before it had them."""
    return [name for name in names if "/val_" not in name or SELECTS_ON_TEST not in (traits or ())]
