"""Checks how the events after a `Beginning` fit their stream in the store, and saves its snapshot there."""

# For example, retention has removed versions 0 to 99 of a stream, so its export has 100 to 150 and a snapshot at 120.
# An empty store *marks* the missing beginning: it keeps these versions, and refuses what would need the earlier events.
# Where no beginning can be marked, the events become versions 0 to 50, and the snapshot is saved at 20. That stream
# would look whole although it is not, so it is refused unless gaps are accepted.

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final, Literal, NamedTuple

from shoal.base.decimals import exact_value
from shoal.errors import EventDeleted, EventIdReused, StreamNotFound, StreamTombstoned, WrongExpectedVersion
from shoal.model.event_copies import payload_value
from shoal.model.reads import aggregates
from shoal.model.reads.snapshot_kinds import serves_aggregate
from shoal.store.api import Store, Streams
from shoal.store.transfer.export_file import Beginning
from shoal.store.transfer.known_events import find
from shoal.types import MAX_VERSION, NO_STREAM, Event, NewEvent, Snapshot, StreamPage

_ARCHIVES_FIRST: Final = (
    "Import its archives first, oldest first and into an empty stream, or pass --no-snapshot to import the events "
    "anyway"
)
_WHOLE_STREAMS: Final = "Export whole streams, or pass --no-snapshot to import the events anyway"
_TO_MARK: Final = "An admin for all streams can import such a stream into a store that lacks it"


class Fit(NamedTuple):
    """How a stream's events fit the store. `gap` says why they should be refused, and what to do.

    `is_unmarked` says that the stream would lack its first events, and still look whole. `is_unverified` says that
    the events would follow others that may not be the original's, and `has_deleted_events` that the original has
    deleted those others. `is_continued` says that a centre has events of the stream.
    """

    gap: str | None = None
    is_unmarked: bool = False
    is_unverified: bool = False
    snapshot: Snapshot | None = None
    has_deleted_events: bool = False
    is_continued: bool = False


async def fit_of(
    streams: Streams,
    beginning: Beginning,
    first: Event,
    recreated_from: int,
    *,
    can_mark: bool,
    is_archive: bool,
) -> Fit:
    """Examine the stream whose events in the file begin with `first`.

    `recreated_from` is the version at which the original last began the stream again, or 0 if that is not known.
    """
    page = await first_page(streams, first.stream_id)
    stored_first = page and await find(streams, first.stream_id, first.event_id)
    if page is None or (stored_first and stored_first.version == page.events[0].version):
        # The stream begins with `first` in this store, or will do so.
        if first.version == recreated_from:
            return Fit()
        if page is None and can_mark and is_archive:
            lacking = f"the file lacks its events before version {first.version}, which cannot be added later"
            return Fit(f"{lacking}. {_ARCHIVES_FIRST}")
        is_marked = can_mark if page is None else page.begins_at is not None
        return Fit(snapshot=beginning.snapshot) if is_marked else _unmarked(beginning)
    if stored_first:
        # The store has earlier events. The file's snapshot is taken only if the store numbers them as the file does.
        return Fit(snapshot=beginning.snapshot if stored_first.version == first.version else None)
    return await _fit_at_end(streams, beginning, first, recreated_from, page)


async def _fit_at_end(
    streams: Streams, beginning: Beginning, first: Event, recreated_from: int, page: StreamPage
) -> Fit:
    """Examine a stream that the store has without `first`, so that the file must continue where the store ends."""
    if beginning.is_selected and page.begins_at is not None and await _fate_of(streams, first) == "stored":
        return Fit()  # The file is imported again, after the store has removed its first events.
    last = (await streams.read_page(first.stream_id, page.version, 1)).events[-1]
    held = page.version + 1 - page.events[0].version if page.begins_at is None else None
    if (reason := _why_not_continued(last, first, held, recreated_from)) is not None:
        return Fit(_wrong(reason), is_unverified=True)
    # An event that happened before `first` but was stored after it is a copy, such as one from an archive. Any other
    # may be this store's own, as after a fork, and end at the right version by chance. But an increment of a
    # regular copy always looks like that.
    is_unverified = last.epoch_us < first.epoch_us and not beginning.is_selected
    return Fit(is_unverified=is_unverified, snapshot=beginning.snapshot)


async def fit_of_recreated(streams: Streams, first: Event, *, reuse_ids: bool) -> Fit:
    """Examine a stream that the original has deleted, and has begun again with `first`."""
    page = await first_page(streams, first.stream_id)
    if page is None or page.events[0].event_id == first.event_id:
        return Fit()
    fate = await _fate_of(streams, first)
    # Whoever undoes a delete puts the newer events back behind the earlier ones on purpose.
    if reuse_ids and fate != "unknown":
        return Fit()
    if fate == "stored" and not await find(streams, first.stream_id, first.event_id):
        return Fit()  # The store has removed `first` since, and with it all earlier events.
    return Fit(
        f"the original has deleted it and begun it again at version {first.version}, but this store has other events "
        "of it, so its aggregate would be wrong. Delete it here and repeat the import, or pass --no-snapshot to import "
        "the events anyway",
        has_deleted_events=True,
    )


async def fit_at_centre(streams: Streams, beginning: Beginning, usual: Fit) -> Fit:
    """Adapt the `usual` fit to a store in which the original's output may have begun the stream."""
    if usual.gap is not None and beginning.is_selected:
        usual = usual._replace(gap=usual.gap.replace(_ARCHIVES_FIRST, _WHOLE_STREAMS))
    if await first_page(streams, beginning.stream_id) is None:
        return usual
    # An output sends no deletes, and marks no beginning. Refusing the file for that would only delay its events.
    if usual.has_deleted_events:
        return Fit(is_continued=True)
    return usual._replace(gap=None if usual.is_unmarked else usual.gap, is_continued=True)


async def why_too_late(streams: Streams, first: Event, oldest: Event, *, is_renamed: bool) -> str | None:
    """Return why a stream that the file has from its beginning must not follow what the store has of it, or None.

    Unrelated streams of one name may merge. But a renamed stream is the store's own, whatever their versions are.
    `first` is the stream's first event in the file, and `oldest` is its first one in the store.
    """
    if (oldest.version == 0 and not is_renamed) or oldest.event_id == first.event_id:
        return None
    if oldest.clock_us < first.clock_us or await _fate_of(streams, first) != "unknown":
        return None
    since = oldest.clock_time if is_renamed else f"version {oldest.version}"
    return (
        f"the store has it from {since}, and the file's older events would come after the newer "
        "ones, so its aggregate would be wrong. Import into another store, oldest file first, or pass --no-snapshot "
        "to import the events anyway"
    )


async def fit_unread(streams: Streams, beginning: Beginning) -> Fit:
    """Examine a stream that the token may not read, by its version alone."""
    version = await _version_of(streams, beginning.stream_id)
    if version == NO_STREAM:
        return Fit() if beginning.recreated else _unmarked(beginning)
    if beginning.is_selected and version >= beginning.version - 1:
        return Fit()
    return Fit(
        f"the file has it from version {beginning.version}, but in the store it ends at {version}, and the token may "
        "not read whether those events fit. Use a token that may, or pass --no-snapshot to import the events anyway",
        is_unverified=True,
    )


async def _version_of(streams: Streams, stream_id: str) -> int:
    """Return a stream's version, which even a token that may only append learns from a refused append."""
    try:
        await streams.append(stream_id, MAX_VERSION, [NewEvent("probe", None)])
    except WrongExpectedVersion as error:
        return error.actual
    except StreamTombstoned:  # A tombstone refuses the stream's events anyway.
        return NO_STREAM
    return MAX_VERSION


async def _fate_of(streams: Streams, event: Event) -> Literal["unknown", "stored", "deleted"]:
    """Return what the store remembers of the event's id in its stream. A "stored" event may have been removed."""
    # No stream has this version, so nothing is stored. The id is checked before it.
    try:
        await streams.append(event.stream_id, MAX_VERSION, [NewEvent("probe", None, event_id=event.event_id)])
    except WrongExpectedVersion:
        return "unknown"
    except EventDeleted:
        return "deleted"
    except EventIdReused:
        pass
    return "stored"


async def save_snapshot(store: Store, snapshot: Snapshot, event: Event) -> None:
    """Save `snapshot`, converting its version from the file's numbering to the store's.

    `event` is an event from the file that has just been stored. The conversion uses the difference between its
    version in the file and its version in the store.
    """
    stream_id = event.stream_id
    stored = await store.streams.find_event(event.event_id, stream_id)
    version = stored.version - (event.version - snapshot.version)
    page = await store.streams.read_page(stream_id, None, 1)
    state = payload_value(snapshot.data_raw, snapshot.content_type)
    if page.begins_at is None and version < page.events[0].version:
        # The converted version is lower than that of the stream's first event, so the snapshot cannot be saved
        # there. Apply `event` to the snapshot's state, and save the result at the version of `event`.
        version = stored.version
        state = aggregates.foldl([event], exact_value(snapshot.data_raw, snapshot.content_type), exact=True)
    if version + 1 >= (page.begins_at or 0) and not await store.snapshots.exists_at(stream_id, version):
        metadata = payload_value(snapshot.metadata_raw, snapshot.metadata_type)
        await store.snapshots.save(stream_id, version, state, metadata)


async def first_page(streams: Streams, stream_id: str) -> StreamPage | None:
    """Return a page with the stream's first event, or None if it has none."""
    # A tombstone refuses the stream's events anyway.
    with suppress(StreamNotFound, StreamTombstoned):
        return await streams.read_page(stream_id, None, 1)
    return None


def _unmarked(beginning: Beginning) -> Fit:
    lacking = (
        f"the file lacks its events before version {beginning.version}, and the stream would still look whole"
    )
    snapshot = beginning.snapshot if _can_replace(beginning) else None
    return Fit(f"{lacking}. {_ARCHIVES_FIRST}. {_TO_MARK}", is_unmarked=True, snapshot=snapshot)


def _wrong(reason: str) -> str:
    return f"{reason}, so its aggregate would be wrong. {_ARCHIVES_FIRST}"


def _can_replace(beginning: Beginning) -> bool:
    """Whether the snapshot can stand for the missing events in a stream that looks whole."""
    snapshot = beginning.snapshot
    # `load` would start from the stream's first event once the class of a program's state changes.
    if snapshot is None or not serves_aggregate(snapshot):
        return False
    # The next event may have to be folded into the snapshot.
    return snapshot.version >= beginning.version or isinstance(snapshot.data, Mapping)


def _why_not_continued(last: Event, first: Event, held: int | None, recreated_from: int) -> str | None:
    """Return why the file's `first` event cannot directly follow the store's `last` event, or None if it can.

    Deleting and recreating a stream shifts its versions, so event counts are compared as well as versions. `held` is
    the number of events that the stream has in the store, or None if old events were removed. `recreated_from` is the
    version at which the stream was recreated in the source store, or 0 if no recreation is known.
    """
    begins = f"the file has it from version {first.version}"
    if held != first.version - recreated_from:
        if recreated_from and held is not None:
            return (
                f"{begins}. It was deleted and began again at version {recreated_from}, "
                f"but the store has {held:,} events"
            )
        if last.version != first.version - 1:
            return f"{begins}, but in the store it ends at {last.version}"
    # The store's `last` event cannot precede the file's `first` event if its timestamp is later. Timestamps are the
    # only check, because the file does not name the event before `first`.
    if last.clock_us > max(first.epoch_us, first.clock_us):
        return f"{begins}, but the store has other, newer events before that version"
    return None
