"""The size of an event includes all of its fields."""

from __future__ import annotations

import pytest

from shoal.model.machine.commands import ProposedEvent, Write
from shoal.model.machine.sizes import entry_bytes, proposed_bytes, row_bytes
from shoal.store.common.pages import take

ROW = ("stream", 0, 1, b"0123456789abcdef", "type", 1, b"data!", None, None, None, None, 1, None)


def test_each_part_of_a_recorded_event_counts() -> None:
    assert row_bytes(ROW) == 6 + 16 + 4 + 5
    assert row_bytes((*ROW[:8], b"metadata", None, b'["tag"]')) == 31 + 8 + 7


def test_each_part_of_a_new_event_counts() -> None:
    assert proposed_bytes(ProposedEvent("id", True, "type", b"data!")) == 2 + 4 + 5
    event = ProposedEvent("id", True, "type", b"data!", None, b"metadata", None, ["one", "two"])
    assert proposed_bytes(event) == 11 + 8 + 6


def test_the_size_of_an_entry_is_exact_where_characters_take_several_bytes() -> None:
    event = ProposedEvent("id", True, "type", b"data!", None, None, None, ["温" * 1_000])
    assert proposed_bytes(event) == 11 + 1_000
    assert 3_000 < entry_bytes([Write("s", -2, [event])]) < 3_100


@pytest.mark.parametrize("place", [0, 3, 4, 6, 8, 10])
def test_a_page_ends_with_the_event_that_fills_it_whichever_field_is_large(place: int) -> None:
    large = [b"x" * 1_000 if at == place else field for at, field in enumerate(ROW)]
    assert take([large] * 9, 2_500) == ([large] * 3, True)
    assert take([large] * 2, 2_500) == ([large] * 2, False)
    assert take([large] * 2, 0) == ([large], True)
