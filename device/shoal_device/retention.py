"""Sets a default retention policy, once, so that readings do not fill the SD card. Users may change or remove it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shoal.base.wildcard import compile_wildcard
from shoal.errors import BeginningRemoved, EventsLost, Forbidden, InvalidRequest, NotFound, StreamNotFound
from shoal.store.api import Store
from shoal.types import ANY_VERSION, NewEvent

KEPT_BYTES: Final = 1_000_000_000
"""The size limit for each stream.

It is enough for two weeks of readings at one per second, or for more than a year of per-minute summaries.
"""
LARGE_EVENT_BYTES: Final = 2_000
"""A generous estimate of one event's size, used to estimate the size of an existing stream.

If a stream may already be larger than `KEPT_BYTES`, it does not get the default retention policy. That policy could
remove some of its events immediately.
"""
POLLS_AFTER_REFUSAL: Final = 60

RETENTION_SET: Final = "board_retention_set"
MARK: Final = "default_retention_bytes"
"""The field that identifies the marker event, which records that the default retention policy has been set."""


class DefaultRetention:
    """Sets the default retention policy, once, for each of `stream_ids` that has no policy yet.

    To remember that this was done, it appends a marker event to the first stream. If retention later removes that
    event, the stream's snapshots still contain the marker.
    """

    def __init__(
        self,
        store: Store,
        stream_ids: tuple[str, ...],
        report: Callable[[str], None],
        kept_bytes: int = KEPT_BYTES,
    ) -> None:
        self._store = store
        self._stream_ids = stream_ids
        self._report = report
        self._kept_bytes = kept_bytes
        self._warned = self._done = False
        self._polls_to_wait = 0

    async def ensure(self) -> bool:
        """Set the default retention policy if necessary, and return True if no further call is needed.

        If the node refuses the policy, this method tries again only after `POLLS_AFTER_REFUSAL` more calls.
        """
        self._polls_to_wait -= 1
        if self._done or self._polls_to_wait > 0:
            return self._done
        self._polls_to_wait = POLLS_AFTER_REFUSAL
        try:
            self._done = await self._set()
        except (Forbidden, InvalidRequest, NotFound) as error:
            # The token lacks the permission, the store has too many policies, or it does not exist.
            self._warn_once(str(error))
        return self._done

    async def _set(self) -> bool:
        readings = self._stream_ids[0]
        try:
            if MARK in (await self._store.aggregate(readings)).state:
                return True
        except BeginningRemoved:  # a user has already removed old readings, so set no default policy
            return True
        except EventsLost:  # the marker may be among them, and a policy that a user removed must not return
            return True
        except StreamNotFound:  # no reading is stored yet, so the stream does not exist
            pass
        patterns = [compile_wildcard(policy.pattern) for policy in await self._store.retention.list()]
        free = [each for each in self._stream_ids if not any(matches(each) for matches in patterns)]
        for stream_id in free:
            if await self._events(stream_id) > self._kept_bytes // LARGE_EVENT_BYTES:
                self._warn_once(
                    f"{stream_id} already has many events, which a default policy might remove at once"
                )
                return False
        for stream_id in free:
            await self._store.retention.set(stream_id, max_bytes=self._kept_bytes)
        mark = NewEvent(RETENTION_SET, {MARK: self._kept_bytes})
        await self._store.streams.append(readings, ANY_VERSION, [mark])
        return True

    async def _events(self, stream_id: str) -> int:
        try:
            page = await self._store.streams.read_page(stream_id, 0, 1)
        except StreamNotFound:
            return 0
        return page.version + 1 - page.events[0].version

    def _warn_once(self, why: str) -> None:
        if not self._warned:
            readings = self._stream_ids[0]
            self._report(
                f"readings are kept until the disk is full: {why}. To keep only the latest: "
                f"`shoal retention set '{readings}*' --max-bytes {self._kept_bytes // 10**6}M`"
            )
        self._warned = True
