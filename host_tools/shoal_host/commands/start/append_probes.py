"""Asks a node about many streams at once, so that the requests of an import follow its rows and not its streams.

`shoal.store.transfer.stream_probes` says what a *probe* is.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from os.path import commonprefix
from typing import Final, Literal, cast

from shoal.errors import (
    BodyTooLarge,
    WrongExpectedVersion,
)
from shoal.store.api import Streams
from shoal.store.transfer.stream_probes import REFUSALS
from shoal.types import MAX_VERSION, NewEvent, StreamPage, StreamWrite
from shoal_host.event_files.event_ids import is_chained
from shoal_host.event_files.spool import Scratch

_LISTED_FOR_EACH: Final = 4
"""A listing has at most this many streams for each that is asked about, however many the store has between them."""


class Survey:
    """What the check of a file has learnt about its streams, so that the import need not read them again.

    A stream is *plain* if the check has seen all events that it ever had, and the import's kind of id recognises them.
    """

    def __init__(self, *, has_row_ids: bool) -> None:
        self._has_row_ids = has_row_ids
        self._found = Scratch("CREATE TABLE found (stream TEXT PRIMARY KEY, is_plain INTEGER) WITHOUT ROWID")

    def close(self) -> None:
        """Remove the temporary file."""
        self._found.close()

    def add(self, stream_id: str, head: StreamPage | None) -> None:
        """Take a stream's first page, or None if the stream is missing."""
        is_plain = (
            head is not None
            and len(head.events) == head.version + 1
            and not (self._has_row_ids and any(map(is_chained, head.events)))
        )
        if head is None or is_plain:
            self._found.write("INSERT INTO found VALUES (?, ?)", [(stream_id, is_plain)])

    def of(self, stream_id: str) -> Literal["plain", "missing", "other"]:
        """Return what the stream was when the file was checked."""
        for is_plain in self._found.read("SELECT is_plain FROM found WHERE stream = ?", stream_id):
            return "plain" if is_plain else "missing"
        return "other"


async def may_exist(streams: Streams, stream_ids: Sequence[str]) -> list[str]:
    """Return the sorted `stream_ids` without those that one listing shows to be missing. Raises Forbidden."""
    if len(stream_ids) <= 1:
        return [*stream_ids]
    # A listing begins after an id, and the first id follows its own beginning.
    after = stream_ids[0][:-1] or None
    prefix = commonprefix(stream_ids)  # noqa: RUF071 - these are no paths
    page = await streams.list_page(prefix, None, after, _LISTED_FOR_EACH * len(stream_ids))
    listed = {each.stream_id for each in page.streams}
    return [each for each in stream_ids if each in listed or (page.next is not None and each > page.next)]


async def are_unknown(streams: Streams, events: Mapping[str, Iterable[NewEvent]]) -> bool:
    """Return whether it is certain that no stream has or had an event with one of the ids of its `events`."""
    writes = [
        StreamWrite(
            stream_id, MAX_VERSION, [NewEvent("probe", None, event_id=each.event_id) for each in some]
        )
        for stream_id, some in events.items()
    ]
    try:
        await streams.append_many(writes)
    except BodyTooLarge:  # this node allows fewer streams or events in an append
        items = [(write.stream_id, cast("list[NewEvent]", write.events)) for write in writes]
        if half := len(items) // 2:
            return await are_unknown(streams, dict(items[:half])) and await are_unknown(
                streams, dict(items[half:])
            )
    except REFUSALS as error:
        # The node compares the ids before the versions.
        return isinstance(error, WrongExpectedVersion)
    return False
