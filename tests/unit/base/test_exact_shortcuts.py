"""The fast paths of exact decoding and adding give the same numbers as decimal arithmetic."""

from __future__ import annotations

from decimal import Decimal, localcontext
from random import Random

import pytest

from shoal.base.decimals import add_exactly, as_double, exact_value


def numbers(count: int) -> list[str]:
    random = Random(1)
    limits = (10 ** random.randint(1, 19) for _ in range(count))
    return [f"{Decimal(random.randint(-each, each)).scaleb(-random.randint(1, 9)):f}" for each in limits]


@pytest.mark.parametrize("form", ["[{}]", "[ {} , 0.30000000000000004 ]"])
def test_a_number_is_a_float_only_if_that_keeps_its_digits(form):
    for text in (*numbers(2_000), "1e-400", "1E-400", "4e-324", "0.10000000000000000001", "-0.0"):
        assert repr(exact_value(form.format(text).encode(), None)[0]) == repr(as_double(Decimal(text)))


def test_a_long_number_beyond_the_range_of_floats_is_kept():
    assert exact_value(b"[1.0000000000000001e400]", None) == [Decimal("1.0000000000000001e400")]


def test_floats_are_added_as_the_numbers_that_they_print_as():
    floats = [-0.0, -0.0, 0.5, -0.5, *map(float, numbers(4_000))]
    with localcontext(prec=100):
        for left, right in zip(floats[::2], floats[1::2], strict=True):
            expected = as_double(Decimal(repr(left)) + Decimal(repr(right)))
            assert repr(add_exactly(left, right, "n")) == repr(expected)
