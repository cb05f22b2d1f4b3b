"""The cover of pairs that chooses the slow cases of the laws, and the sample that chooses quick ones."""

import itertools

from tests.support.pairwise import cover, sampled

CASES = [case for case in itertools.product(range(6), range(4), "xyz", (False, True)) if case[:2] != (0, 0)]


def options_of(case):
    return dict(zip("abcd", case))


def test_cover_keeps_all_option_pairs_with_few_cases():
    chosen = cover(CASES, options_of, given=CASES[:3])
    assert chosen[:3] == CASES[:3]
    assert len(chosen) < len(CASES) / 4
    for i, j in itertools.combinations(range(4), 2):
        assert {(case[i], case[j]) for case in chosen} == {(case[i], case[j]) for case in CASES}


def test_a_single_option_keeps_all_its_values():
    assert cover(range(5), lambda value: {"only": value}) == [0, 1, 2, 3, 4]


def test_sampled_keeps_every_case_and_has_every_value_among_the_quick_ones():
    parameters = sampled(CASES)
    assert [parameter.values for parameter in parameters] == CASES
    assert {mark.name for parameter in parameters for mark in parameter.marks} == {"slow"}
    quick = [parameter.values for parameter in parameters if not parameter.marks]
    assert len(quick) == 6
    assert list(map(set, zip(*quick))) == list(map(set, zip(*CASES)))
