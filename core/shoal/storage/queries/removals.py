"""Queries about the oldest events of streams, which retention or scavenging is about to remove, or has removed."""

# A removal first only raises `stream.visible_from`, the stream's first readable version. The rows of the events are
# deleted later, which is called reclaiming. Their ids and positions then stay in `deleted_id` for a while, so that late
# retries are recognised. `deletion.life_from` is the version at which the stream was last created.

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Final

import apsw

from shoal.model.delivery.selectors import compile_selector
from shoal.model.lost import LOST_STREAM
from shoal.model.machine.commands import Definition
from shoal.model.machine.removed_positions import ANY_EVENT, Removed, last_match
from shoal.model.machine.sizes import EVENT_ROW_BYTES
from shoal.storage.extents import (
    Extent,
    no_payloads,
    reads,
)
from shoal.storage.filters import literal_start
from shoal.storage.queries.placeholders import (
    has_placeholders,
)
from shoal.storage.queries.retention import (
    MATCHES_PATTERN,
    pattern_bindings,
)
from shoal.storage.tables.deletions_db import has_deletions, last_removed
from shoal.store.common.ports import Removable
from shoal.types import (
    LOST_MARK,
    MAX_VERSION,
    EventFilter,
    Query,
    QueryItem,
)

_SIZE = (  # SQL for `row_bytes`, but without the length of the stream id
    f"{EVENT_ROW_BYTES} + length(e.event_id) + length(t.name) + length(e.data) + "
    "ifnull(length(e.metadata), 0) + ifnull(length(e.tags), 0)"
)
_CUT_STREAMS: Final = "deletion d JOIN stream s ON s.id = d.stream WHERE d.life_from < s.visible_from"
"""A stream is *cut* if it has lost its oldest events since it was last created. A delete is not a cut."""
_LAST_CUT: Final = f"""coalesce(
    (SELECT position FROM event WHERE stream = s.id AND version = s.visible_from - 1),
    (SELECT position FROM deleted_id WHERE stream = s.id AND version = s.visible_from - 1),
    (SELECT position - 1 FROM event WHERE stream = s.id AND version = s.visible_from),
    {MAX_VERSION}
)"""  # noqa: S608 - a constant
"""The position of the last removed event of the stream `s`, from the best source that remains.

The event's own row has it until that row is reclaimed, and `deleted_id` until the id is forgotten. After that, the
position before the first readable event is an upper bound.
"""


@reads(lambda _, stream_id, low, high: Extent(stream_id, (low, high)))
def removable(connection: apsw.Connection, stream_id: str, low: int, high: int) -> Removable:
    """Summarise a stream's events with versions `low` to `high`, before they are removed.

    The result holds the total size and the highest position of these events. It also holds the highest position for
    each event type and each tag. Placeholders count under the type `ANY_EVENT`.
    """
    chosen = "e.stream = (SELECT id FROM stream WHERE name = ?) AND e.version BETWEEN ? AND ?"
    arguments = (stream_id, low, high)
    name = "t.name"
    group = "t.id"
    if has_placeholders(connection):
        name = group = f"iif(e.metadata_type = '{LOST_MARK}', '{ANY_EVENT}', t.name)"
    types: list[tuple[str, int, int]] = [
        *connection.execute(
            f"SELECT {name}, max(e.position), sum({_SIZE}) FROM event e JOIN type t ON t.id = e.type "  # noqa: S608 - constants
            f"WHERE {chosen} GROUP BY {group}",
            arguments,
        )
    ]
    tags: dict[str, int] = dict(
        connection.execute(
            "SELECT j.value, max(e.position) FROM event e, json_each(CAST(e.tags AS TEXT)) j "  # noqa: S608 - constants
            f"WHERE {chosen} AND e.tags IS NOT NULL GROUP BY j.value",
            arguments,
        )
    )
    last = max((position for _, position, _ in types), default=0)
    removed = Removed(last, {name: position for name, position, _ in types}, tags)
    return Removable(sum(size for *_, size in types), removed)


@reads(no_payloads)
def has_cut(connection: apsw.Connection, definition: Definition) -> bool:
    """Return whether retention or scavenging has removed events that a subscription could have selected."""
    selector = compile_selector(definition)
    # The file remembers the types and tags of removed events only for the whole store. So this tests separately whether
    # any removed event may have had the selected types and tags (`last_match` is 0 if none), and whether any selected
    # stream was cut. Different removals may satisfy the two tests, which gives a false positive.
    query = _types_and_tags(selector.selection)
    if not (has_deletions(connection) and last_match(query, partial(last_removed, connection))):
        return False
    is_selected = MATCHES_PATTERN if selector.stream_id is None else "s.name = :name AND NOT s.tombstoned"
    sql = f"SELECT 1 FROM {_CUT_STREAMS} AND {is_selected} LIMIT 1"  # noqa: S608 - constants
    bindings = pattern_bindings(selector.selection.stream_pattern or "*") | {"name": selector.stream_id}
    return bool(connection.execute(sql, bindings).get)


@reads(no_payloads)
def removed_names(connection: apsw.Connection, last_name: str, count: int) -> list[tuple[str, str]]:
    """Return the next `count` of the types and tags that removed events had, as (kind, name) in ascending order.

    `last_name` is the last one that the caller has, written as `kind:name`, or is empty.
    """
    kind, _, name = last_name.partition(":")
    sql = "SELECT kind, name FROM removed WHERE (kind, name) > (?, ?) AND kind != 'any' ORDER BY kind, name LIMIT ?"
    return [*connection.execute(sql, (kind, name, count))] if has_deletions(connection) else []


@reads(no_payloads)
def has_deleted_streams(connection: apsw.Connection) -> bool:
    """Return whether any stream was deleted, and has no events since."""
    sql = "SELECT 1 FROM stream WHERE (tombstoned OR version < visible_from) AND substr(name, 1, 1) <> '$' LIMIT 1"
    return bool(connection.execute(sql).get)


def _types_and_tags(selection: EventFilter) -> Query:
    # A query matches if any of its items does, and an item requires all of its tags.
    if selection.tags and selection.tags_match == "any":
        return Query(tuple(QueryItem(selection.types, (tag,)) for tag in selection.tags))
    return Query((QueryItem(selection.types, selection.tags),))


@reads(no_payloads)
def shortened_streams(
    connection: apsw.Connection,
    selects: Callable[[str], bool],
    after: int,
    count: int,
    or_deleted: bool,  # noqa: FBT001 - the writer thread passes arguments positionally
) -> list[str]:
    """Return up to `count` streams that `selects` accepts, and that may have lost events after a position.

    Retention and scavenging count, soft deletes only with `or_deleted`, and erasures never.
    """
    if not has_deletions(connection):
        return []
    conditions = []
    # With the kind "any", `last_removed` gives the highest position that was cut from the whole store.
    if last_removed(connection, "any", "") > after:
        conditions.append(f"d.life_from < s.visible_from AND {_LAST_CUT} > :after")
    if or_deleted:
        # A delete keeps no positions, but it cannot have taken an event that was recorded after it.
        recorded = "SELECT epoch_us FROM event WHERE position <= :after ORDER BY position DESC LIMIT 1"
        conditions.append(f"d.life_from IS NOT 0 AND d.epoch_us > ifnull(({recorded}), 0)")
    sql = (
        "SELECT s.name FROM deletion d JOIN stream s ON s.id = d.stream "  # noqa: S608 - constants
        f"WHERE NOT s.tombstoned AND ({' OR '.join(conditions) or 0})"
    )
    with closing(connection.execute(sql, {"after": after})) as found:
        return [*islice((name for (name,) in found if selects(name)), count)]


@reads(no_payloads)
def erased_events(connection: apsw.Connection, selects: Callable[[str], bool]) -> int:
    """Return how many events the permanently deleted streams that `selects` accepts have had."""
    found = connection.execute("SELECT name, version FROM stream WHERE tombstoned")
    return sum(version + 1 for name, version in found if selects(name))


@reads(no_payloads)
def last_cut(connection: apsw.Connection, pattern: str, selects: Callable[[str], bool], total: int) -> int:
    """Return the last position at which a stream that `selects` accepts may lack an event, or 0.

    All those streams but `LOST_STREAM` match `pattern`. Cuts whose total is below `total` do not count.
    """
    if not has_deletions(connection):
        return 0
    start = literal_start(pattern)
    # CROSS JOIN fixes the order: the index of names finds the streams of a prefix, and most streams have no deletion.
    # The byte FF never occurs in UTF-8, so it ends the range of names.
    source = (
        "stream s CROSS JOIN deletion d ON d.stream = s.id "
        "WHERE (s.name >= :start AND s.name < :start || x'ff' OR s.name = :lost)"
        if start
        else "deletion d CROSS JOIN stream s ON s.id = d.stream WHERE d.life_from IS NOT NULL"
    )
    sql = (
        f"SELECT s.name, {_LAST_CUT} FROM {source} "  # noqa: S608 - constants
        "AND d.life_from < s.visible_from AND NOT s.tombstoned AND d.total >= :total"
    )
    found = connection.execute(sql, {"start": start, "lost": LOST_STREAM, "total": total})
    return max((position for name, position in found if selects(name)), default=0)
