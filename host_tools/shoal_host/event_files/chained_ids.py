"""Ids for the events of a file that may be sent again: the same events get the same ids, so none is stored twice."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final
from uuid import UUID, uuid5

import msgspec

from shoal_host.event_files.records import Record

_NAMESPACE: Final = UUID("5a3c9c1e-62f7-5d0b-9d5e-6f1f0c8f4b2a")


def with_lasting_ids(records: Iterable[Record], stream_id: str) -> Iterator[Record]:
    """The records, with ids where they have none.

    Each id is made of the event and of the id before it, beginning with the stream. So a file that was cut off, mended
    further down or extended keeps the ids of all that it began with, equal events have different ids, and two files
    share ids only as far as they begin alike. Rows with times are stored under the ids of `RowIds`,
    and need these only to be recognised if an earlier release imported them.
    """
    last = uuid5(_NAMESPACE, stream_id)
    for record in records:
        event = record.misread or record.event
        time = () if event.occurred_at is None else (event.occurred_at,)
        content = (event.event_type, msgspec.Raw(event.data), event.metadata, event.tags, *time)
        last = uuid5(last, msgspec.json.encode(content).decode())
        if event.event_id is None:
            event = msgspec.structs.replace(event, event_id=str(last))
        yield record._replace(misread=event) if record.misread else record._replace(event=event)
