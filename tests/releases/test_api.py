"""Everything that a release offered is still there. Additions need no change here; a move needs a row in a `deprecated.py`."""

import json
import pkgutil
import sys
from typing import Annotated

import pytest

import experiments
import gossip
import graphs
from tests.releases.snapshot import SNAPSHOTS, config_keys, parameters
from tests.support.released_api import OPTIONAL, REORDERED

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def breaks(former: str, present: str) -> list[str]:
    """Why a call that fitted the former parameters may now fail or mean something else."""

    def names(text):
        return [word.rstrip("=") for word in text.split(", ") if word and word[0] not in "*/"]

    def required(text):
        return set(names(text)) & set(text.split(", "))

    before, now = (names(text.partition("*")[0]) for text in (former, present))
    stars = [{word.count("*") for word in text.split(", ") if word != "*"} - {0} for text in (former, present)]
    return [
        *(f"lost {name}" for name in names(former) if name not in names(present) and "**" not in present),
        *(f"lost {'*' * count}" for count in stars[0] - stars[1]),
        *(f"moved {name}" for k, name in enumerate(before) if now[k : k + 1] != [name]),
        *(f"requires {name}" for name in required(present) - required(former)),
    ]


def test_signature_check_allows_additions_and_detects_breaking_changes():
    assert breaks("x, n=, *, seed=", "x, n=, more=, *, other=, seed=") == []
    assert breaks("x, n=", "x, more=, n=") == breaks("x, n=", "x, *, n=") == ["moved n"]
    assert breaks("x, *, seed=, **options", "x, net") == ["lost seed", "lost **", "requires net"]
    assert len(SNAPSHOTS) >= 2


@pytest.mark.parametrize("alias", [gossip.Gradient, gossip.OptimizerFactory, list[int], Annotated[int, ""], int | None])
def test_type_alias_has_no_signature_under_any_interpreter(alias):
    assert parameters(alias) is None


def test_snapshots_are_in_the_order_of_their_releases():
    names = [path.name for path in SNAPSHOTS]
    assert names[:3] == ["0.1.0-1e8ff46", "0.1.0-4bef6b6", "0.2.0"]
    assert names.index("0.10.0") == names.index("0.9.0") + 1


@pytest.mark.parametrize("release", SNAPSHOTS, ids=lambda path: path.name)
def test_released_api_is_backward_compatible(release):
    broken = []
    stored = json.loads((release / "api.json").read_text())
    if stored.get("experiments:compare") == "*args, **options":  # a wrapper, which took what the function takes
        stored["experiments:compare"] = stored["experiments.compare:compare"]
    for name, former in stored.items():
        try:
            thing = pkgutil.resolve_name(name)
        except (ImportError, AttributeError) as error:
            if not (isinstance(error, ModuleNotFoundError) and error.name in OPTIONAL):
                broken.append(f"{name}: {error}")
            continue
        for reason in breaks(former, parameters(thing) or "") if former is not None else ():
            if not (reason.startswith("moved") and name in REORDERED.get(release.name, ())):
                broken.append(f"{name}: {reason}")
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize("release", SNAPSHOTS, ids=lambda path: path.name)
def test_released_config_keys_still_exist(release):
    former, present = json.loads((release / "config_keys.json").read_text()), config_keys()
    assert former.keys() - present.keys() == set()
    assert [(choice, key) for choice, keys in former.items() for key in keys if key not in present[choice]] == []


@pytest.mark.parametrize("package", [graphs, gossip, experiments], ids=lambda package: package.__name__)
def test_deprecated_names_resolve_to_current_ones(package):
    for homes in package.deprecated.MOVED.values():
        for home in homes:
            assert pkgutil.resolve_name(f"{home}:").__spec__.has_location, f"{home} has moved, too"
    for former, present in package.deprecated.RENAMED.items():
        with pytest.warns(DeprecationWarning, match=f"Use {present}"):
            assert pkgutil.resolve_name(":".join(former.rsplit(".", 1))) is pkgutil.resolve_name(present)


@pytest.mark.parametrize("package", [graphs, gossip, experiments], ids=lambda package: package.__name__)
def test_moved_documented_modules_import_without_warning(package, monkeypatch):
    for former in set(package.deprecated.QUIET) - {"gossip.method._run"}:  # it still exists, see test_relocated.py
        monkeypatch.delitem(sys.modules, former, raising=False)
        module, home = pkgutil.resolve_name(f"{former}:"), pkgutil.resolve_name(package.deprecated.MOVED[former][0])
        assert module.__all__
        assert all(getattr(module, name) is getattr(home, name) for name in module.__all__)
