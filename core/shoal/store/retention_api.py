"""The part of the interface in shoal.store.api that removes old events, on request or automatically."""

from __future__ import annotations

import builtins
from typing import Protocol

from shoal.types import Moment, RetentionPlan, RetentionPolicy, Scavenged, ScavengedStreams


class Scavenging(Protocol):
    """The part of shoal.store.api.Streams that removes the beginning of streams."""

    async def scavenge(
        self,
        stream_id: str,
        *,
        before_version: int | None = None,
        before: Moment | None = None,
        keep_versions: int | None = None,
        require_snapshot: bool = True,
        force: bool = False,
        limit: int | None = None,
        dry_run: bool = False,
    ) -> Scavenged:
        """Remove the oldest events: those before a version, those before a time, or all but the last `keep_versions`.

        If several limits are given, the one that removes the fewest events applies. The last event always stays.
        `before` is compared with `Event.clock_time`: events are removed up to the first one that happened then or
        later. A time that is later than the event's arrival by a trusted clock counts as its arrival.

        Versions, positions and the head do not change, and reads begin with the first event that is left. Raises
        InvalidRequest if no snapshot covers the removed events, because the stream could not be aggregated any more;
        `require_snapshot=False` removes them nevertheless. Events that a subscription has not settled are kept for its
        `retention_hold_max_ms` at most, unless `force` is given. The stream `$retention` records what subscriptions
        have lost. `limit` is the highest number of events to remove. `dry_run` only reports what would be removed.
        Raises StreamNotFound, StreamTombstoned.
        """

    async def scavenge_matching(
        self,
        pattern: str,
        start: str | None = None,
        *,
        before_version: int | None = None,
        before: Moment | None = None,
        keep_versions: int | None = None,
        require_snapshot: bool = True,
        force: bool = False,
        limit: int | None = None,
        dry_run: bool = False,
    ) -> ScavengedStreams:
        """Call `scavenge` for each stream that `pattern` matches (`*`: any characters, `?`: one), by ascending id.

        Streams are left unchanged if no snapshot covers what would be removed, and the result names them. A call with a
        `limit` ends when that many events are removed, or after some hundred streams. The `next` in its result is the
        `start` for the call that continues.
        """


class Retention(Protocol):
    """Policies that automatically remove the oldest events of each stream that a pattern matches."""

    async def set(
        self,
        pattern: str,
        *,
        name: str | None = None,
        max_age_ms: int | None = None,
        max_count: int | None = None,
        max_bytes: int | None = None,
    ) -> RetentionPlan:
        """Set the greatest age, number and total size of events to keep in each matching stream.

        The result says what that removes now. The removal begins within seconds. A policy with the same `name`
        (default: the pattern) is replaced. Raises InvalidRequest.

        All policies that match a stream apply, so the strictest one decides. Check `overrules` and `overruled_by` in
        the result, which name the other policies that this concerns.

        Age is counted from `Event.clock_time`, or from the event's arrival by a trusted clock if that is earlier. Age
        and number leave the events after a stream's latest snapshot, if they are 10,000 at most, so that the stream can
        still be aggregated. The size applies regardless of snapshots.
        """

    async def get(self, name: str) -> RetentionPlan:
        """A policy, and what it would remove now. Raises NotFound."""

    async def list(self) -> builtins.list[RetentionPolicy]:
        """All policies, sorted by name."""

    async def remove(self, name: str) -> None:
        """Remove a policy. Raises NotFound."""
