"""Finds out whether old readings would harm a stream that has newer ones, or that has roll-ups of their time.

Suppose that last year's readings are imported into a stream that already has this year's. Two things can go wrong:

- A retention limit on count or size removes what was stored first, and so this year's readings before last year's.
  `ImportCheck.of_limits` warns of that before an import, and `disorder_warnings` before such a limit is set.
- The stream may have had those readings before, and retention may have replaced them with roll-ups. If they are stored
  again, a series counts them twice. `ImportCheck.of_roll_ups` warns of that.

All checks look only at samples, and store nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from shoal.base.text import first_few
from shoal.errors import (
    DatabaseCorrupt,
    EventDeleted,
    EventIdReused,
    Forbidden,
    NotFound,
    StreamNotFound,
    StreamTombstoned,
    WrongExpectedVersion,
)
from shoal.model.machine.retention_policies import governs
from shoal.model.series.series import number_in
from shoal.model.time.timestamps import EARLIEST_US, parse_timestamp
from shoal.store.api import Store
from shoal.types import MAX_VERSION, Event, NewEvent, RetentionPolicy, StreamInfo, timestamp
from shoal_host.event_files.records import Record
from shoal_host.terminal.exits import visible

SAMPLE_ROWS: Final = 16
CHECKED_STREAMS: Final = 200
"""A new policy is checked against this many streams: the longest of the first thousand that match."""
JITTER_US: Final = 3_600_000_000
"""Readings that arrive out of order by less than this are ordinary."""
_DAY_US: Final = 86_400_000_000
_OWN_STREAM: Final = (
    "Keep history in its own stream, which the sensor `continues` (`shoal manual guide/importing`)"
)


class _Sample:
    """Keeps the first and the last of the rows that it gets, and some at equal distances between them."""

    def __init__(self) -> None:
        self._kept: list[Record] = []
        self._last: list[Record] = []
        self._count = 0
        self._step = 1

    def add(self, row: Record) -> None:
        """Take the next row."""
        # Every `_step`-th row is kept. Any other stays in `_last` until the next one comes, in case it is the last.
        self._last = [row] if self._count % self._step else []
        if not self._last:
            self._kept.append(row)
        self._count += 1
        if len(self._kept) > SAMPLE_ROWS:
            self._kept = self._kept[::2]
            self._step = 2 * self._step

    def rows(self) -> list[Record]:
        """Return the kept rows, in their order."""
        return self._kept + self._last


class SizeLimits:
    """The store's policies that limit a count or a size. They are fetched once, and only if a stream asks."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._policies: list[RetentionPolicy] | None = None

    async def of(self, stream_id: str) -> list[RetentionPolicy]:
        """Return the limits that govern a stream."""
        if self._policies is None:
            self._policies = []
            with suppress(Forbidden, NotFound):  # the token shows no policies, or the store is missing
                self._policies = [*filter(_limits_size, await self._store.retention.list())]
        return [each for each in self._policies if governs(each, stream_id)]


class ImportCheck:
    """Checks the rows to import into one stream. Pass them to `watch`, with their ids, before asking for warnings.

    `stored` is a sample of the stream's events.
    """

    def __init__(self, store: Store, stream_id: str, stored: Sequence[Event]) -> None:
        self._store = store
        self._stream_id = stream_id
        self._stored = stored
        stored_us = [event.clock_us for event in stored if not event.lost]
        self._oldest_us = min(stored_us, default=EARLIEST_US)
        self._newest_us = max(stored_us, default=EARLIEST_US)
        # A row with a time goes to `_early` if it is older than all of `stored`, and otherwise to `_others`. It also
        # goes to `_late` if it would be stored after a reading that is newer by more than `JITTER_US`.
        self._early = _Sample()
        self._others = _Sample()
        self._late = _Sample()

    def watch(self, rows: Iterable[Record]) -> None:
        """Take samples of the rows."""
        for row in rows:
            if row.event.occurred_at is not None:
                time_us = parse_timestamp(row.event.occurred_at, "occurred_at")
                # Roll-ups mostly lie before the remaining events, where a file may have only a few of its rows.
                (self._early if time_us < self._oldest_us else self._others).add(row)
                if time_us < self._newest_us - JITTER_US:
                    self._late.add(row)
                self._newest_us = max(self._newest_us, time_us)

    async def of_roll_ups(self) -> list[str]:
        """Warn if the import would store a row of a time that is rolled up."""
        if not (rows := [*self._early.rows(), *self._others.rows()]):
            return []
        # The list of streams says whether this one has roll-ups. The id serves as a prefix, so the one stream that is
        # listed may be another. Without roll-ups, no row is checked.
        listed = (await self._store.streams.list_page(self._stream_id, None, None, 1)).streams
        for row in (
            rows if any(each.has_roll_ups and each.stream_id == self._stream_id for each in listed) else ()
        ):
            if await self._is_rolled_up(row.event) and await self._is_unknown(row.event):
                return [
                    (
                        f"{visible(self._stream_id)} has roll-ups of the time of line {row.line}, and does not know "
                        "that row. If such rows were imported before, they count twice from now on: remove them "
                        "from the file"
                    )
                ]
        return []

    async def of_limits(self, size_limits: SizeLimits) -> list[str]:
        """Warn if the import would store a row behind newer ones, which a limit then removes first."""
        limits = await size_limits.of(self._stream_id) if self._late.rows() else []
        for row in self._late.rows() if limits else ():
            if await self._is_unknown(row.event):
                return [
                    (
                        f"line {row.line} is older than readings that come before it in {visible(self._stream_id)}. "
                        f"The policy '{visible(limits[0].name)}' removes what was stored first, and so newer readings "
                        f"before older ones. {_OWN_STREAM}, and sort files oldest first"
                    )
                ]
        return []

    async def _is_rolled_up(self, event: NewEvent) -> bool:
        data = None
        with suppress(ValueError):  # data that is not JSON has no field to ask for
            data = msgspec.json.decode(
                event.data if isinstance(event.data, bytes) else msgspec.json.encode(event.data)
            )
        if (field := next(_numeric_fields(data), None)) is None:
            return False
        at_us = parse_timestamp(event.occurred_at, "occurred_at")
        at = timestamp(at_us)
        since = timestamp(max(EARLIEST_US, at_us - _DAY_US))
        # A series that ends in the middle of a roll-up still includes all of it. So a roll-up covers `at` if the series
        # reports a later reading, or one at exactly that time for which the stream has no event.
        found = await self._store.series(self._stream_id, field, since=since, until=at, every="1d")
        last_us = max((each.last_epoch_us or EARLIEST_US for each in found.points), default=EARLIEST_US)
        return last_us > at_us or (
            last_us == at_us
            and not await self._store.streams.read(self._stream_id, None, 1, since=at, until=at)
        )

    async def _is_unknown(self, event: NewEvent) -> bool:
        """Return whether the import would store `event` as a new event.

        An append with an impossible version stores nothing, and succeeds only if the stream has the event already.
        """
        if any(each.event_id == event.event_id for each in self._stored):
            return False
        try:
            await self._store.streams.append(self._stream_id, MAX_VERSION, [event])
        except WrongExpectedVersion:
            return True
        except (EventDeleted, EventIdReused):  # the import reports those
            return False
        return False


def _numeric_fields(value: Any, pointer: str = "") -> Iterator[str]:
    """Yield the JSON Pointer of each field that holds a number, such as `/room/celsius`."""
    if isinstance(value, dict):
        for name, each in value.items():
            yield from _numeric_fields(each, f"{pointer}/{name.replace('~', '~0').replace('/', '~1')}")
    elif pointer and number_in(value) is not None:
        yield pointer


def _limits_size(policy: RetentionPolicy) -> bool:
    return policy.max_count is not None or policy.max_bytes is not None


async def disorder_warnings(store: Store, policy: RetentionPolicy) -> list[str]:
    """Warn if a new policy would remove newer readings of a stream before older ones."""
    if not _limits_size(policy):
        return []
    listed = (await store.streams.list_page("", policy.pattern, None, 1_000)).streams
    longest = sorted((each for each in listed if each.version), key=lambda each: -each.version)[
        :CHECKED_STREAMS
    ]
    names = [visible(each.stream_id) for each in longest if await _is_disordered(store, each, policy)]
    if not names:
        return []
    return [
        (
            f"in {first_few(names, 3)}, older readings were stored after newer ones. This limit removes what "
            f"was stored first, and so the newer ones. Use --max-age alone. {_OWN_STREAM}"
        )
    ]


async def _is_disordered(store: Store, stream: StreamInfo, policy: RetentionPolicy) -> bool:
    """Return whether the limit would remove a reading while it keeps one that is over `JITTER_US` older."""
    # This is the first version that `max_count` keeps. It is 0 if the count removes nothing yet, or is not limited.
    kept_from = max(0, stream.version + 1 - (policy.max_count or MAX_VERSION))
    with suppress(StreamNotFound, StreamTombstoned, DatabaseCorrupt):  # the plan reports damage
        # Two events stand for those that get removed: the stream's first one (a `start` of None), and the last one
        # before `kept_from`. For each, look for a kept event with a higher version and an earlier time.
        for start in {None, kept_from - 1 if kept_from else None}:
            for event in await store.streams.read(stream.stream_id, start, 1, allow_removed=True):
                until = timestamp(max(EARLIEST_US, event.clock_us - JITTER_US))
                kept_older = await store.streams.read(
                    stream.stream_id, max(kept_from, event.version + 1), 1, until=until, allow_removed=True
                )
                if any(not each.lost for each in kept_older):
                    return True
    return False
