"""Says what the logged commands prove about versions, and where placeholders have moved positions. It does no I/O."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from shoal.model.machine.commands import Append, AppendSkipping, Command, DeleteStream, Write
from shoal.types import NO_STREAM


def fixes_versions(command: Append, write: Write) -> bool:
    """Whether the events of `write` can only have been stored directly after its expected version."""
    # `NO_STREAM` also fits a deleted stream, which continues with its next version. An append that skips known events
    # may have stored only some of its own.
    return write.expected_version >= 0 and not isinstance(command, AppendSkipping)


def proven_ends(commands: Iterable[Command]) -> dict[str, int]:
    """Return the least last version of each stream that `commands` append to, or `NO_STREAM` if they prove none."""
    ends: dict[str, int] = {}
    for command in commands:
        # A placeholder would make a deleted stream exist again.
        if isinstance(command, DeleteStream) and command.stream_id in ends:
            ends[command.stream_id] = NO_STREAM
        if isinstance(command, Append):
            for write in command.writes:
                end = write.expected_version + (len(write.events) if fixes_versions(command, write) else 0)
                ends[write.stream_id] = max(end, ends.get(write.stream_id, NO_STREAM))
    return ends


class Displacement:
    """Translates the damaged store's positions into those of the new one, in which placeholders were inserted."""

    def __init__(self) -> None:
        self._places: list[int] = []
        """The original positions that directly follow an insertion, in ascending order."""
        self._totals = [0]
        """How many placeholders were inserted before each of these places, and in all."""

    def __bool__(self) -> bool:
        return bool(self._places)

    def insert(self, count: int, *, after: int) -> None:
        """Record that `count` placeholders follow the new store's last position, `after`."""
        self._places.append(after - self._totals[-1] + 1)
        self._totals.append(self._totals[-1] + count)

    def of(self, position: int) -> int:
        """Return where the event is now that had `position`."""
        return position + self._totals[bisect_right(self._places, position)]
