"""Cuts the damaged part off a journal, if the databases hold all entries that it may have had.

One new segment takes over the later entries, and only then are the old segments removed. After a power cut in between,
the journal is still damaged, and is mended in the same way.
"""

# For example, the journal has entries 1 to 900, and the record of entry 300 is damaged. Its `Remains` are the unbroken
# entries after the last damage, here from 301 (`whole_from`) to 900 (`last_index`). If the databases have applied entry
# 850, nothing is lost, and the new segment gets 851 to 900. If they end at 250, the journal cannot be mended.

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from itertools import islice
from typing import Final

import apsw
import msgspec

from shoal.errors import DatabaseCorrupt
from shoal.raft.log import Configuration, HardState
from shoal.storage.disk.files import Files
from shoal.storage.engine.damage import is_corrupt
from shoal.storage.engine.engine import Engine
from shoal.storage.journal.remains import Remains
from shoal.storage.journal.segment import HEADER_BYTES, Identity, SegmentHead, record_bytes
from shoal.storage.journal.segment_files import SegmentFiles
from shoal.storage.tables.verify_store import altered_events

_SMALLEST_EVENT_BYTES: Final = 24
_CHECKED_AT_ONCE: Final = 10_000


def mend_journal(files: Files, segments: SegmentFiles, open_engine: Callable[[Identity], Engine]) -> bool:
    """Return whether the journal was mended. If not, it is unchanged. Raises DiskFull and OSError."""
    remains = Remains()
    paths = segments.paths()
    for path in paths:
        remains.add(files.read(path), last=path == paths[-1])
    # `head` is the header of the last segment, from which the new one takes the node's identity and its number.
    if remains.head is None:
        return False
    try:
        with closing(open_engine(remains.head.identity)) as engine:
            if not (_continues(engine, remains) and _is_sound_and_durable(engine, remains.written_bytes)):
                return False
            head = _head_after(engine, remains, remains.head)
    except (apsw.Error, DatabaseCorrupt) as error:
        if not is_corrupt(error):
            raise
        return False
    kept = [each for each in remains.entries if each.index >= head.first_index]
    size = max(head.size, HEADER_BYTES + sum(record_bytes(len(each.payload)) for each in kept))
    _, fd, _ = segments.create(msgspec.structs.replace(head, size=size), spare=False, records=kept)
    files.close(fd)
    for path in paths:
        segments.remove(path)
    return True


def _continues(engine: Engine, remains: Remains) -> bool:
    """Return whether the databases and the remains together have every entry."""
    # The journal is whole from entry `whole_from` on. The catalogue must have every entry before that, and no other
    # database may be behind the catalogue.
    applied = engine.catalog.applied_index
    if (
        not applied
        or remains.whole_from is None
        or not remains.whole_from - 1 <= applied <= engine.oldest_applied
    ):
        return False
    if engine.newest_applied <= remains.last_index:
        return True
    # The databases are ahead of the last readable entry, so the damage is at the journal's end. `torn_records` counts
    # the records that begin there. They must be exactly the entries that only the databases have.
    return applied == engine.newest_applied == remains.last_index + remains.torn_records


def _is_sound_and_durable(engine: Engine, journal_bytes: int) -> bool:
    """Return whether the databases are undamaged, and could be synced.

    This checks the hashes of as many of the latest events as fit into `journal_bytes`. If one is altered, the journal
    must stay as it is, because a salvage could still take the event from there.
    """
    engine.check(everything=False)
    if engine.damage:
        return False
    for store in engine.stores.values():
        cursor = store.db.connection.execute(
            "SELECT position FROM event ORDER BY position DESC LIMIT ?",
            (journal_bytes // _SMALLEST_EVENT_BYTES,),
        )
        with closing(cursor):
            while positions := [position for (position,) in islice(cursor, _CHECKED_AT_ONCE)]:
                if altered_events(store.db.connection, positions):
                    return False
    engine.rollback()
    return all(database.wal_checkpoint() for database in engine.databases())


def _head_after(engine: Engine, remains: Remains, last: SegmentHead) -> SegmentHead:
    """Return the header of a segment that begins behind the last entry of the databases."""
    catalog = engine.catalog
    own = last.identity.node_id
    if (stored := catalog.meta.get("configuration")) is not None:
        index = int(catalog.meta["configuration_index"])
        configuration = msgspec.msgpack.decode(stored, type=Configuration)
    else:  # the first release did not store it
        index = max(each for each in remains.configurations if each <= catalog.applied_index)
        configuration = remains.configurations[index]
    # The record of a vote may be lost, so the node gives no further vote in the latest term that it knows.
    term = max(remains.hard_state.term, catalog.applied_term, *(each.term for each in remains.entries[-1:]))
    return msgspec.structs.replace(
        last,
        sequence=last.sequence + 1,
        first_index=catalog.applied_index + 1,
        last_term=catalog.applied_term,
        chain=0,
        hard_state=HardState(term, own),
        configuration=configuration,
        configuration_index=index,
    )
