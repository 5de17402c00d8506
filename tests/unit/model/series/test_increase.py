"""The rule by which a counter grows, wherever its readings are divided into runs."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.model.series.increase import Run


def added(values):
    return [
        Run.of([value]).increase(Run.of(values[:index]) if index else None)
        for index, value in enumerate(values)
    ]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        pytest.param([1000, 1002, 1500], [0, 2, 498], id="baseline"),
        pytest.param([1000, 0, 3, 5], [0, 0, 3, 2], id="reset to zero"),
        pytest.param([1000, 40, 45], [0, 40, 5], id="reset between readings"),
        pytest.param([1000, 0, 1001, 0, 1003], [0, 0, 1, 0, 2], id="false zeros"),
        pytest.param([1000, -1, 1001], [0, 0, 1], id="error code"),
        pytest.param([1000, 2, 1001, 1002], [0, 2, 0, 1], id="almost zero"),
        pytest.param([1000, 999, 1001], [0, -1, 2], id="dip"),
        pytest.param([4, 0, 0, 5], [0, 0, 0, 5], id="daily counter"),
        pytest.param([-10, -10, -7], [0, 0, 3], id="below zero"),
    ],
)
def test_what_each_reading_adds(values, expected):
    assert added(values) == expected


@given(
    st.lists(st.sampled_from([-1, 0, 1, 5, 90, 99, 100, 101, 950, 1000, 1001]), min_size=1, max_size=12),
    st.sets(st.integers(1, 11)),
)
def test_runs_add_what_their_readings_add(values, cuts):
    each, whole = added(values), None
    for start, stop in pairwise([0, *sorted(cut for cut in cuts if cut < len(values)), len(values)]):
        run = Run.of(values[start:stop])
        assert run.increase(whole) == sum(each[start:stop])
        assert run.increase(Run.of(values[max(0, start - 2) : start]) if start else None) == sum(
            each[start:stop]
        )
        whole = run if whole is None else whole.then(run)
    assert whole == Run.of(values)
