"""Sets a default retention policy, once, so that readings do not fill the SD card. Users may change or remove it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, cast

from shoal.errors import BeginningRemoved, EventsLost, Forbidden, InvalidRequest, NotFound, StreamNotFound
from shoal.store.api import Store
from shoal.types import ANY_VERSION, NewEvent

if TYPE_CHECKING:
    from shoal.client.retention import RemoteRetention
    from shoal.store.retention import LocalRetention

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


async def provide(store: Store, pattern: str, max_bytes: int, *, create: bool) -> None:
    """Call `provide` of the store's policies, which is no part of the public interface."""
    retention = cast("RemoteRetention | LocalRetention", store.retention)
    await retention.provide(pattern, max_bytes, create=create)


class DefaultRetention:
    """Gives each of `stream_ids` a built-in policy, once, or converts the policy that an earlier release has set.

    A marker event in the first stream records that the policies were set, so that no release adds a removed one again.
    If retention later removes that event, the stream's snapshots still contain the marker.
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
        is_new = True
        try:
            is_new = await self._is_new()
            self._done = await self._create() if is_new else await self._convert()
        except (Forbidden, InvalidRequest, NotFound) as error:
            # The token lacks the permission, the store has too many policies or does not exist, or the node is older.
            # Existing policies still limit the readings, so an agent without an admin's token has nothing to report.
            if is_new:
                self._warn_once(str(error))
        return self._done

    async def _is_new(self) -> bool:
        try:
            return MARK not in (await self._store.aggregate(self._stream_ids[0])).state
        except BeginningRemoved:  # a user has already removed old readings, so set no default policy
            return False
        except EventsLost:  # the marker may be among them, and a policy that a user removed must not return
            return False
        except StreamNotFound:  # no reading is stored yet, so the stream does not exist
            return True

    async def _create(self) -> bool:
        for stream_id in self._stream_ids:
            if await self._events(stream_id) > self._kept_bytes // LARGE_EVENT_BYTES:
                self._warn_once(
                    f"{stream_id} already has many events, which a default policy might remove at once"
                )
                return False
        for stream_id in self._stream_ids:
            await provide(self._store, stream_id, self._kept_bytes, create=True)
        mark = NewEvent(RETENTION_SET, {MARK: self._kept_bytes})
        await self._store.streams.append(self._stream_ids[0], ANY_VERSION, [mark])
        return True

    async def _convert(self) -> bool:
        for stream_id in self._stream_ids:
            await provide(self._store, stream_id, self._kept_bytes, create=False)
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
                f"readings have no default limit: {why}. Unless you have a policy for them, set one: "
                f"`shoal retention set '{readings}*' --max-bytes {self._kept_bytes // 10**6}M`"
            )
        self._warned = True
