"""Every option has a role, and the lists of roles name only options."""

import pytest
import yaml

from experiments._migrations.added_options import NEWER_KEYS
from experiments._migrations.changed_defaults import CHANGED_DEFAULTS
from experiments.record.provenance import roles
from experiments.record.provenance.conf_files import CONF
from experiments.run_config import RunConfig

DEFAULTS = yaml.safe_load((CONF / "train.yaml").read_text())
OPTIONS = {*RunConfig.__annotations__, *DEFAULTS} - {"defaults", "hydra"}
MAIN_ROLES = (roles.OUTPUT, roles.FREE_ON_RESUME, roles.CHECKED_ON_RESUME, roles.FIXED_ON_RESUME)


def find_unclassified(options, lists=MAIN_ROLES):
    return {option for option in options if sum(option in keys for keys in lists) != 1}


def test_every_option_has_exactly_one_main_role():
    assert find_unclassified(OPTIONS) == set(), f"Give each of these one role in {roles.__file__}"


def test_check_detects_an_option_with_no_role_or_two():
    assert find_unclassified({"n", "seed", "novel"}, (*MAIN_ROLES, {"seed"})) == {"seed", "novel"}


def test_roles_name_only_options():
    named = set().union(*MAIN_ROLES, NEWER_KEYS, roles.COST_NEUTRAL, roles.OF_THE_SEARCH, roles.ADDING_METRICS)
    assert {key.partition(".")[0] for key in named} - OPTIONS == {"outer"}  # of algorithms
    unused = [start for start in roles.FREE_AFTER_TUNING if not any(key.startswith(start) for key in OPTIONS)]
    assert unused == ["hydra"]


@pytest.mark.parametrize("key", [key for key in NEWER_KEYS if "." not in key])
def test_newer_keys_are_listed_with_their_first_defaults(key):
    changed = [each.former for each in CHANGED_DEFAULTS.values() if each.key == key]
    assert NEWER_KEYS[key] == [*changed, DEFAULTS[key]][0]


def test_all_options_of_the_evaluation_may_change_on_resume():
    assert {key for key in OPTIONS if key.startswith("evaluate_")} <= roles.FREE_ON_RESUME | roles.OUTPUT
