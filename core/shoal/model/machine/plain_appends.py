"""A fast path that applies consecutive plain appends in one loop.

An append is *plain* if it adds new events to one stream, has no condition, and succeeds. The loop stops at the first
other command, which must take the general path, `shoal.model.machine.machine.decide`.
"""

from __future__ import annotations

from collections.abc import Sequence

from shoal.model.machine.commands import Append, Proposal, Write
from shoal.model.machine.head import Head
from shoal.model.machine.machine import RowsAppended, StoreState, View, next_epoch_us
from shoal.model.machine.stored_ids import encode_tags
from shoal.model.rows import Row
from shoal.model.time.event_time import happened_us
from shoal.types import ANY_VERSION, NO_STREAM

Placed = tuple[str, int, int, int]
"""Where an append put its events: the stream, the first and last version, and the last position."""

_NEW = Head(NO_STREAM)


def decide_plain(
    state: StoreState, view: View, proposal: Proposal, start: int
) -> tuple[RowsAppended, Sequence[Placed]]:
    """Fast path that executes a run of plain appends to one store, from command `start` on, and updates `state`.

    A plain append writes new events to one stream and has no append condition. Return their combined storage change,
    and a result for each append. The caller must apply that change before it executes the next command.
    """
    commands = proposal.commands
    reading_us = proposal.reading_us
    store = commands[start].store
    position = state.position
    epoch_us = next_epoch_us(state, proposal.clock_us)
    rows: list[Row] = []
    # Each row has a flag, which is true if the client has supplied the event's id.
    own_id_flags: list[bool] = []
    heads: dict[str, Head] = {}
    ids: set[bytes | str] = set()  # ids added by this loop, which `view` does not have yet
    placed: list[Placed] = []
    for command_index in range(start, len(commands)):
        command = commands[command_index]
        if type(command) is not Append or command.store != store:
            break
        if command.condition is not None or len(command.writes) != 1:
            break
        write = command.writes[0]
        stream_id = write.stream_id
        expected = write.expected_version
        head = heads.get(stream_id) or view.head(stream_id) or _NEW
        version = head.version
        # A deleted stream has no readable version, and counts as missing. New events still continue its versions.
        actual = version if head.visible_from <= version else NO_STREAM
        if head.tombstoned or expected not in (actual, ANY_VERSION) or not _all_new(view, write, ids):
            break
        time_us = happened_us(reading_us, epoch_us)
        for event in write.events:
            version += 1
            position += 1
            rows.append(
                (
                    stream_id,
                    version,
                    position,
                    event.event_id,
                    event.event_type,
                    epoch_us,
                    event.data,
                    event.content_type,
                    event.metadata,
                    event.metadata_type,
                    encode_tags(event.tags) if event.tags else None,
                    time_us,
                    event.occurred_us,
                )
            )
            own_id_flags.append(event.own_id)
            ids.add(event.event_id)
        # The third field is `tombstoned`.
        heads[stream_id] = Head(version, head.visible_from, False, head.deletion)  # noqa: FBT003
        placed.append((stream_id, head.version + 1, version, position))
        # As on the general path, the events of one append share a timestamp, and the next append gets a later one.
        epoch_us += 1
    if placed:
        state.position = position
        # The loop has already moved past the last timestamp that it used.
        state.epoch_us = epoch_us - 1
    return RowsAppended(rows, own_id_flags, [*heads.items()], reading_us), placed


def _all_new(view: View, write: Write, ids: set[bytes | str]) -> bool:
    """Whether `write` is non-empty and all its client-supplied event ids are new: neither stored nor in `ids`."""
    for event in write.events:
        if event.own_id and (event.event_id in ids or view.stored_id(write.stream_id, event.event_id)):
            return False
    return bool(write.events)
