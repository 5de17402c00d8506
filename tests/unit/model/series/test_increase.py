"""The rule by which a counter grows, wherever its readings are divided into runs."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.model.series.runs import RunMark, integral, joined, run_of, settled
from tests.support.counters import added


def marks(values, minutes=1):
    return [RunMark(index * minutes * 60 * 10**6, value) for index, value in enumerate(values)]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        pytest.param([1000, 1002, 1500], [0, 2, 498], id="baseline"),
        pytest.param([1000, 0, 3, 5], [0, 0, 3, 2], id="reset to zero"),
        pytest.param([1000, 40, 45], [0, 40, 5], id="reset between readings"),
        pytest.param([1000, 0, 1001, 0, 1003], [0, 0, 1, 0, 2], id="false zeros"),
        pytest.param([1000, -1, 1001], [0, 0, 1], id="error code"),
        pytest.param([1000, 2, 1001, 1002], [0, 0, 1, 1], id="almost zero"),
        pytest.param([1000, 999, 1001], [0, -1, 2], id="dip"),
        pytest.param([4, 0, 0, 5], [0, 0, 0, 5], id="daily counter"),
        pytest.param([-10, -10, -7], [0, 0, 3], id="below zero"),
        pytest.param([1000, 0, 0, 0, 1001], [0, 0, 0, 0, 1], id="three zeros"),
        pytest.param([999, 0, 0, 0, 0, 1001], [0, 0, 0, 0, 0, 2], id="a sleep"),
        pytest.param([9, 0, 0, 0, 0, 9], [0, 0, 0, 0, 0, 9], id="four zeros of a tiny counter"),
        pytest.param([1000, 2**32, 3000, 1001], [0, 0, 0, 1], id="overflow and misread digit"),
        pytest.param([1000, 950, 1001], [0, 0, 1], id="less than a reset"),
        pytest.param([215.6, 215.7, 215.6], [0, 0, 0], id="flickering digit"),
        pytest.param([0, 2, 0, 65535, 0], [0, 2, 0, 0, 0], id="rain before midnight"),
        pytest.param([-467, -470, -480], [0, -3, -10], id="running backwards"),
    ],
)
def test_what_each_reading_adds(values, expected):
    assert added(marks(values)) == expected


@pytest.mark.parametrize(
    ("values", "total"),
    [([1000, 0, 1001], 1), ([5, 0, 0, 5], 5), ([5, 10, 5, 10], 15), ([1000, 2**32, 1001], 1)],
)
def test_readings_that_are_hours_apart(values, total):
    assert sum(added(marks(values, minutes=720))) == total


@pytest.mark.parametrize("values", [[*range(100)], [1000, 0] * 50, [100, 99, 101] * 40, [*range(50)] * 2])
def test_a_long_run_is_small_and_adds_the_same(values):
    whole = marks(values)
    run = run_of([each.time_us for each in whole], values)
    assert len(run) <= 32
    assert (sum(added(run)), integral(run)) == (sum(added(whole)), integral(whole))


@pytest.mark.parametrize("zeros", [4, 5, 17, 200])
@pytest.mark.parametrize(
    ("before", "after", "total"),
    [
        (1000, [1000], 0),
        (1000, [1010], 10),
        (1000.3, [1010.303], 10.003),
        (10, [10.1], 0.1),
        (9.99, [9.99], 9.99),
        (1000, [1010.001], 1010.001),
        (8000, [7999.9], 7999.9),
        (8000, [4000, 8000], 8000),
    ],
)
def test_only_a_counter_from_ten_on_that_returns_in_one_step_has_slept(before, zeros, after, total):
    whole = marks([before] * 30 + [0] * zeros + after + after[-1:] * 30, minutes=20)
    for size in (1, 7, 32, 150, len(whole)):
        parts = [[*zip(*whole[at : at + size], strict=True)] for at in range(0, len(whole), size)]
        run = joined(settled([run_of(*part[:2]) for part in parts]))
        assert sum(added(run)) == pytest.approx(total)
        assert integral(run) == pytest.approx(integral(whole))


@given(
    st.lists(st.sampled_from([-1, 0, 1, 5, 90, 99, 100, 101, 950, 1000, 1001]), min_size=1, max_size=16),
    st.sets(st.integers(1, 11)),
)
def test_runs_add_what_their_readings_add(values, cuts):
    whole = marks(values)
    ends = [*pairwise([0, *sorted(cut for cut in cuts if cut < len(values)), len(values)])]
    runs = [*settled([joined([whole[start:stop]]) for start, stop in ends])]
    amounts = iter(added([mark for run in runs for mark in run]))
    for run, (start, stop) in zip(runs, ends, strict=True):
        assert sum(next(amounts) for _ in run) == sum(added(whole)[start:stop])
    assert integral(joined(runs)) == integral(whole)
