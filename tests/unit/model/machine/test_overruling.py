"""A retention policy overrules another if it can remove events that the other would keep."""

from __future__ import annotations

from itertools import product

import pytest

from shoal.base.wildcard import compile_wildcard
from shoal.model.machine.retention_policies import overrules
from shoal.types import RetentionPolicy


def words(alphabet: str, longest: int) -> list[str]:
    return ["".join(each) for length in range(1, longest + 1) for each in product(alphabet, repeat=length)]


def test_two_patterns_overlap_exactly_if_some_stream_could_match_both() -> None:
    streams = words("a$", 6)
    matched = {
        pattern: {
            each
            for each in filter(compile_wildcard(pattern), streams)
            if (each[0] == "$") == (pattern[0] == "$")
        }
        for pattern in words("a$*?", 3)
    }
    for one, other in product(matched, repeat=2):
        found = overrules(RetentionPolicy("1", one, max_count=1), RetentionPolicy("2", other, max_count=2))
        assert found == bool(matched[one] & matched[other]), (one, other)


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ({"max_count": 10}, {"max_count": 11}, (True, False)),
        ({"max_count": 10}, {"max_count": 10}, (False, False)),
        ({"max_count": 10}, {"max_age_ms": 1}, (True, True)),
        ({"max_count": 10, "max_bytes": 5}, {"max_count": 10}, (True, False)),
        ({"max_count": 10, "max_bytes": 5}, {"max_count": 9, "max_bytes": 6}, (True, True)),
    ],
)
def test_a_stricter_limit_or_one_of_another_kind_overrules(one, other, expected) -> None:
    first, second = RetentionPolicy("1", "shed-*", **one), RetentionPolicy("2", "*-power", **other)
    assert (overrules(first, second), overrules(second, first)) == expected
