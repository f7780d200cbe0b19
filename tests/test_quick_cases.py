"""Tests for the `quick_cases` marker."""

import pytest

from tests.support.quick_cases import mark_other_cases_slow


@pytest.mark.parametrize(
    ("count", "quick"), [(1, [1]), (2, [1, 7]), (3, [1, 4, 7]), (9, [1, 2, 3, 4, 5, 6, 7])]
)
def test_evenly_spaced_cases_stay_quick_and_the_others_become_slow(
    request: pytest.FixtureRequest, count: int, quick: list[int]
) -> None:
    cases = [
        pytest.Function.from_parent(request.node.parent, name=f"test[{n}]", callobj=lambda: None)
        for n in range(8)
    ]
    for case in cases:
        case.add_marker(pytest.mark.quick_cases(count))
    cases[0].add_marker("release")

    mark_other_cases_slow(cases)

    slow = [n for n, case in enumerate(cases) if case.get_closest_marker("slow")]
    assert slow == [n for n in range(1, 8) if n not in quick]
