"""What commands prove about versions, and how inserted placeholders move positions."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.model.machine.commands import Command, DeleteStream, ProposedEvent, Write, append_command
from shoal.salvage.proofs import Displacement, proven_ends
from shoal.types import ANY_VERSION, NO_STREAM, STREAM_EXISTS

DELETE = DeleteStream("main", "a", ANY_VERSION, hard=False)


def append(expected: int, count: int, *, skip_known: bool = False) -> Command:
    write = Write("a", expected, [ProposedEvent("id", True, "e", b"1")] * count)
    return append_command("main", [write], None, (), skip_known=skip_known)


@pytest.mark.parametrize(
    ("commands", "end"),
    [
        ([append(9, 2)], 11),
        ([append(9, 0)], 9),
        ([append(9, 2, skip_known=True)], 9),
        ([append(9, 2), append(3, 1), append(ANY_VERSION, 1)], 11),
        ([append(each, 5) for each in (ANY_VERSION, NO_STREAM, STREAM_EXISTS)], NO_STREAM),
        ([append(9, 2), DELETE], NO_STREAM),
        ([append(9, 2), DELETE, append(NO_STREAM, 1), append(12, 1)], 13),
    ],
)
def test_only_an_exact_version_proves_the_end_of_a_stream(commands: list[Command], end: int) -> None:
    assert proven_ends(commands) == {"a": end}


@given(st.lists(st.integers(0, 3)))
def test_each_event_is_found_at_its_new_position(steps: list[int]) -> None:
    """A step of 0 appends an event, and any other inserts so many placeholders."""
    displacement, end, positions = Displacement(), 0, [0]
    for step in steps:
        if step:
            displacement.insert(step, after=end)
        else:
            positions.append(end + 1)
        end += step or 1
    assert [*map(displacement.of, range(len(positions)))] == positions
    assert bool(displacement) == any(steps)
