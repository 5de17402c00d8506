"""A retention policy overrules another if it can remove events that the other would keep."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext
from itertools import product
from random import Random

import pytest

from shoal.base.wildcard import compile_wildcard
from shoal.errors import InvalidRequest
from shoal.model.machine.retention_policies import (
    built_in_policy,
    check_overruling,
    gives_way,
    is_narrower,
    overrules,
)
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


def test_a_pattern_is_narrower_exactly_if_the_other_matches_all_of_its_streams() -> None:
    streams = words("a$x", 7)
    matched = {
        pattern: {
            each
            for each in filter(compile_wildcard(pattern), streams)
            if (each[0] == "$") == (pattern[0] == "$")
        }
        for pattern in words("a$*?", 4)
    }
    for one, other in product(matched, repeat=2):
        assert is_narrower(one, other) == (matched[one] <= matched[other]), (one, other)


def test_longer_patterns_are_narrower_exactly_if_every_length_of_their_stars_matches() -> None:
    random = Random(1)
    outcomes = Counter[bool]()
    for _ in range(3_000):
        one = "s" + "".join(random.choices("aab?*", k=random.randint(3, 8)))
        other = "s" + "".join(random.choices("ab??***", k=random.randint(3, 7)))
        if one.count("*") <= 3:
            form = one.replace("?", "x").replace("*", "{}")
            fillings = product(["x" * length for length in range(8)], repeat=one.count("*"))
            expected = all(map(compile_wildcard(other), (form.format(*each) for each in fillings)))
            assert is_narrower(one, other) == expected, (one, other)
            outcomes[expected] += 1
    assert min(outcomes[True], outcomes[False]) > 300


def test_patterns_that_defeat_backtracking_are_compared_at_once() -> None:
    assert not is_narrower("*a?" * 300, "*a??" * 200 + "*b")
    assert is_narrower("*a?" * 300, "*a" * 300 + "?")


def kept(pattern: str, count: int, name: str | None = None) -> RetentionPolicy:
    return RetentionPolicy(name or pattern, pattern, max_count=count)


@pytest.mark.parametrize(
    ("stored", "new", "is_refused"),
    [
        (kept("home/meter", 100), kept("home/*", 20), True),
        (kept("home/*", 20), kept("home/meter", 100), True),
        (kept("home/*", 100), kept("home/meter", 20), False),
        (kept("home/meter", 20), kept("home/*", 100), False),
        (kept("home/*", 100), kept("*/meter", 20), False),
        (kept("home/*", 100), kept("home/*", 20), False),
        (kept("home/*", 100), kept("home/*", 20, "other"), True),
        (kept("home/*", 20), kept("home/**", 100), True),
        (kept("home/*", 20), kept("home/*", 20, "other"), False),
        (kept("$alarms", 100), kept("*", 20), False),
        (kept("$alarms", 100), kept("$*", 20), True),
        (kept("home/meter", 100), RetentionPolicy("*", "*", max_bytes=10**9), True),
        (built_in_policy("board-n1", 10**9), RetentionPolicy("board-*", "board-*", max_age_ms=1), False),
        (built_in_policy("mqtt/*", 10**8), kept("mqtt/plug", 10**9), False),
    ],
)
def test_only_the_overruling_of_a_narrower_policy_is_refused(stored, new, is_refused) -> None:
    with pytest.raises(InvalidRequest, match="--force") if is_refused else nullcontext():
        check_overruling(new, [stored])


def test_a_built_in_policy_gives_way_only_where_the_owner_has_a_policy() -> None:
    own, owners = built_in_policy("mqtt/*", 1), kept("*/plug", 1)
    policies = [own, built_in_policy("mqtt/lamp", 2), owners]
    assert gives_way(own, policies, "mqtt/plug")
    assert not gives_way(own, policies, "mqtt/lamp")
    assert not gives_way(owners, policies, "mqtt/plug")
