"""Tells users what roll-ups leave out, and why a stream cannot be rolled up, without repeating itself."""

# Retention may meet the same problem each time that it removes events from a stream. There are three problems:
# - Fields are *left out* if the roll-up has no room for them. `Merged.left_out` names the first of these fields, and
#   `Merged.left_out_count` counts all.
# - A stream is *blocked* if its roll-ups cannot be written, so that its old events stay.
# - Roll-ups are *skipped* if the user forces the removal anyway.
#
# The first and the last lose data, so they are *recorded* as events in the stream `$retention` (`LOSSES`). A *note* is
# the message for the user, and is kept only in memory.

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from shoal.base.findings import Finding
from shoal.base.text import first_few
from shoal.errors import ShoalError
from shoal.model.machine.head import Head
from shoal.model.series.roll_ups import Merged
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.loss_records import LOSSES, record

LEFT_OUT: Final = "roll-up-fields-left-out"
SKIPPED: Final = "roll-ups-skipped"
STREAMS_REMEMBERED: Final = 500
FIELDS_REMEMBERED: Final = 200
"""Once this many fields of a stream have been recorded, further ones are recorded only every `REPEAT_MS`."""
REPEAT_MS: Final = 86_400_000
FIELDS_NAMED: Final = 5
NAME_CHARACTERS: Final = 200

_log = logging.getLogger("shoal.store")


class _Recorded(NamedTuple):
    """The hashes of the fields that were recorded for one life of a stream, and the latest report."""

    recreated_from: int
    fields: frozenset[int]
    at_ms: int
    note: Finding


def left_out_note(stream_id: str, merged: Merged) -> Finding:
    """Name the fields which `merged` leaves out."""
    names = [repr(name[:NAME_CHARACTERS]) for name in merged.left_out]
    what = f"the roll-ups of {stream_id!r} have no room for {first_few(names, FIELDS_NAMED, merged.left_out_count)}"
    remedy = "To keep these fields, use an archive, or send them to another stream"
    return Finding("retention-roll-ups", "info", what, remedy, stream_id)


def blocked_note(stream_id: str, error: ShoalError) -> Finding:
    """Say why a stream's old events cannot be rolled up."""
    what = f"old events of {stream_id!r} stay because they cannot be rolled up: {error.detail}"
    remedy = "Remove the cause, or remove them without roll-ups with `shoal scavenge --force`"
    cause = f"retention-roll-ups {error.code}"
    return Finding("retention-roll-ups", "warning", what, remedy, f"{stream_id}/blocked").due_to(cause)


class RollUpReports:
    """The reports about the roll-ups of one store. After a restart, or on a new leader, each is made once more."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._recorded: dict[str, _Recorded] = {}
        self._blocked: dict[str, Finding] = {}

    def notes(self, stream_id: str, head: Head) -> Iterator[Finding]:
        """Yield what the latest removals from the stream have reported."""
        if stream_id in self._blocked:
            yield self._blocked[stream_id]
        if (known := self._known(stream_id, head)) is not None:
            yield known.note

    def stream_ids(self) -> set[str]:
        """Return the streams that may have `notes`."""
        return {*self._blocked, *self._recorded}

    def _known(self, stream_id: str, head: Head) -> _Recorded | None:
        known = self._recorded.get(stream_id)
        # `recreated_from` changes when the stream is deleted, so a new stream of the same name is reported afresh.
        return known if known is not None and known.recreated_from == head.recreated_from else None

    async def left_out(self, stream_id: str, head: Head, merged: Merged) -> None:
        """Durably record and log the fields that the roll-ups of the stream's next events leave out, if any are new."""
        fields = frozenset(map(hash, merged.left_out))
        now_ms = self._context.now_ms()
        if (known := self._known(stream_id, head)) is not None:
            # Fields that were all recorded before need no report. New ones are reported and remembered while there is
            # room. After that, the remembered set stops growing, and a report is made only once in `REPEAT_MS`.
            if fields <= known.fields:
                return
            if len(known.fields) < FIELDS_REMEMBERED:
                fields |= known.fields
            elif now_ms - known.at_ms < REPEAT_MS:
                return
            else:
                fields = known.fields
        names = [name[:NAME_CHARACTERS] for name in merged.left_out]
        facts = {"first_version": head.visible_from, "fields": names, "count": merged.left_out_count}
        await self._record(LEFT_OUT, stream_id, facts)
        note = left_out_note(stream_id, merged)
        _remember(self._recorded, stream_id, _Recorded(head.recreated_from, fields, now_ms, note))
        _log.warning("store %s: %s", self._context.name, note)

    async def skipped(self, stream_id: str, first: int, end: int, error: ShoalError) -> str:
        """Durably record and log that the versions `first` to `end - 1` go without roll-ups. Return a note."""
        facts = {"first_version": first, "last_version": end - 1, "reason": error.code}
        await self._record(SKIPPED, stream_id, facts)
        _log.warning(
            "store %s: versions %d to %d of %r are removed without roll-ups (%s)",
            self._context.name,
            first,
            end - 1,
            stream_id,
            error.code,
        )
        return f"events of {stream_id!r} were removed without roll-ups ({error.code}): {LOSSES} lists them"

    def blocked(self, stream_id: str, error: ShoalError) -> None:
        """Note why the stream's old events cannot be rolled up, and log that unless it is known."""
        note = blocked_note(stream_id, error)
        if stream_id not in self._blocked and len(self._blocked) < STREAMS_REMEMBERED:
            _log.warning("store %s: %s", self._context.name, note)
        _remember(self._blocked, stream_id, note)

    def unblocked(self, stream_id: str) -> None:
        """Note that events of the stream were removed."""
        self._blocked.pop(stream_id, None)

    async def _record(self, event_type: str, stream_id: str, facts: dict[str, Any]) -> None:
        await record(self._context, event_type, {"stream_id": stream_id} | facts)


def _remember(known: dict[str, Any], stream_id: str, value: object) -> None:
    """Store `value`. If `known` is full, its newest entry gives way, so that a pass over all streams keeps the rest."""
    if stream_id not in known and len(known) >= STREAMS_REMEMBERED:
        known.popitem()
    known[stream_id] = value
