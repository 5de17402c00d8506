"""Tests the streams that an output sends."""

from __future__ import annotations

from fnmatch import fnmatchcase
from itertools import product

import pytest

from shoal.model.delivery.selectors import compile_selector, selects_stream
from shoal.model.delivery.stream_choice import StreamChoice
from shoal.model.machine.commands import Definition

NAMES = ["".join(each) for length in (1, 2, 3) for each in product("abc", repeat=length)]
CHOICES = [
    StreamChoice(pattern, exclude)
    for pattern in (None, "a*", "a?", "*b", "ab")
    for exclude in ((), ("a*",), ("ab",), ("*b", "c*"), ("b?",))
]


def chosen_by(choice):
    wanted = {name for name in NAMES if fnmatchcase(name, choice.stream_pattern or "*")}
    return {name for name in wanted if not any(fnmatchcase(name, each) for each in choice.exclude)}


@pytest.mark.parametrize("of_type", ["all", "event_pattern"])
def test_a_subscription_of_either_type_selects_the_chosen_streams(of_type):
    for choice in CHOICES:
        selector = compile_selector(Definition(of_type, choice.as_selector(of_type), 0))
        assert {name for name in [*NAMES, "$a"] if selects_stream(selector, name)} == chosen_by(choice)
        assert {*filter(choice.selects(), NAMES)} == chosen_by(choice)


def test_a_choice_includes_itself_and_never_one_with_further_streams():
    for wide, narrow in product(CHOICES, repeat=2):
        assert wide.includes(narrow) or wide != narrow
        assert not wide.includes(narrow) or chosen_by(narrow) <= chosen_by(wide)
