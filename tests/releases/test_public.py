"""What the manual of the last release shows still exists, and takes the same calls."""

import pytest

from tests.releases import public

LINES = public.read_lines()
COMMANDS = [line for line in LINES if line.startswith("gossip-sgd ")]
FRAMEWORKS = [line for line in LINES if line.startswith("gossip.integrations.")]


@pytest.mark.parametrize(
    "lines",
    [
        pytest.param(sorted({*LINES} - {*COMMANDS, *FRAMEWORKS}), id="toolkit"),
        pytest.param(FRAMEWORKS, id="frameworks", marks=pytest.mark.integration),
    ],
)
def test_public_names_take_the_calls_of_the_last_release(lines):
    assert lines
    assert [f"{line} {why}" for line in lines if (why := public.find_break(line))] == []


def test_commands_and_options_of_the_last_release_exist():
    assert "gossip-sgd train algorithm=choco algorithm.gamma" in COMMANDS
    assert sorted({*COMMANDS} - public.list_commands() - public.list_presets()) == []


def test_a_missing_name_and_a_changed_call_are_found():
    assert public.find_break("graphs.Topology.no_such_member") == "is gone"
    assert public.find_break("experiments.no_such_module") == "is gone"
    assert public.find_break("graphs.ring(n, *, no_such_option=…)") == "has lost no_such_option"


@pytest.mark.parametrize(
    ("new", "why"),
    [
        ("(a, b=…, new=…, *, c=…, **more)", ""),
        ("(a=…, b=…, c=…)", ""),
        ("(a, b=…)", "has lost c"),
        ("(a, new=…, b=…, *, c=…)", "has moved b"),
        ("(a, *, b=…, c=…)", "has moved b"),
        ("(a, b, *, c=…)", "requires b"),
        ("(a, b=…, *, c=…, new)", "requires new"),
    ],
)
def test_a_signature_may_only_accept_more(new, why):
    old = public.parse_signature("(a, b=…, *, c=…)")
    assert public.compare_signatures(old, public.parse_signature(new)) == why
