"""Saves and loads snapshots of stream state in a local store.

A snapshot is written through the replicated log. Reads use the writer thread's SQLite connection.
"""

# If versions 0 to 99 of a stream were removed, a snapshot at version 99 or later *covers* them, and is all that is left
# of them. A snapshot's *kind* says whose state it holds, such as a class of a program. Without `force`, a delete keeps
# one covering snapshot of each kind, because that state could not be computed again.
#
# A snapshot is *usable* unless it was saved before the event at its version was appended.

from __future__ import annotations

import asyncio
import builtins
import time
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

from shoal import telemetry
from shoal.base.caller_warnings import warn_caller
from shoal.errors import BodyTooLarge, NotFound
from shoal.model.encoding.names import check_stream_id, check_writable_stream_id
from shoal.model.encoding.read_back import read_back
from shoal.model.encoding.values import encode_metadata, encode_value
from shoal.model.machine.commands import DeleteSnapshots, SaveSnapshot
from shoal.model.reads.snapshot_kinds import irreplaceable, kept_warning, kind_of, serves_aggregate
from shoal.store.api import Snapshots
from shoal.store.common.arguments import plain_arguments
from shoal.store.common.checks import check_range, flag
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.stream_reads import find_head
from shoal.types import MAX_VERSION, Consistency, Metadata, Snapshot

DELETES_AT_ONCE: Final = 64


@plain_arguments(Snapshots)
class LocalSnapshots(Snapshots):
    """The snapshots of a store in this process. `shoal.store.api.Snapshots` describes the operations."""

    def __init__(self, context: StoreContext) -> None:
        self._store = context.name
        self._limits = context.limits
        self._context = context
        self._deleting = WeakValueDictionary[str, asyncio.Lock]()

    async def save(self, stream_id: str, version: int, data: Any, metadata: Metadata | None = None) -> None:
        check_writable_stream_id(stream_id, self._limits)
        version = _checked(version)
        raw, content_type = encode_value(data, self._limits, "/data", read_back)
        meta, meta_type = encode_metadata(metadata, self._limits, "/metadata", read_back)
        await self.save_encoded(
            SaveSnapshot(self._store, stream_id, version, raw, content_type, meta, meta_type)
        )

    async def save_encoded(self, command: SaveSnapshot) -> None:
        """Save a snapshot whose payload is already checked and encoded."""
        started = time.perf_counter_ns()
        size = len(command.data) + len(command.metadata or b"")
        limit = self._limits.body_bytes
        if size > limit:
            raise BodyTooLarge(
                f"data and metadata have {size} bytes, but a snapshot allows at most {limit}", pointer="/data"
            )
        await self._context.submit(command, command.stream_id, size)
        self._observe(telemetry.SNAPSHOT_CREATED, command.stream_id, command.version, size, started)

    async def load(self, stream_id: str, *, consistency: Consistency | None = None) -> Snapshot:
        started = time.perf_counter_ns()
        found = await self._find(stream_id, None, consistency, latest=True)
        if not found:
            raise NotFound(f"stream {stream_id!r} has no snapshot", stream_id=stream_id)
        return self._observed(found[0], started)

    async def load_at(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> Snapshot:
        version = _checked(version)
        started = time.perf_counter_ns()
        found = await self._find(stream_id, version, consistency, latest=False)
        if not found:
            raise NotFound(
                f"stream {stream_id!r} has no snapshot of version {version}",
                stream_id=stream_id,
                version=version,
            )
        return self._observed(found[0], started)

    async def list(
        self, stream_id: str, *, consistency: Consistency | None = None
    ) -> builtins.list[Snapshot]:
        return await self._find(stream_id, None, consistency, latest=False)

    async def delete(self, stream_id: str, *, force: bool = False) -> None:
        if kept := await self.delete_replaceable(stream_id, None, force=force):
            warn_caller(kept_warning(stream_id, kept))

    async def delete_at(self, stream_id: str, version: int, *, force: bool = False) -> None:
        if kept := await self.delete_replaceable(stream_id, _checked(version), force=force):
            warn_caller(kept_warning(stream_id, kept))

    async def exists(self, stream_id: str, *, consistency: Consistency | None = None) -> bool:
        return bool(await self._find(stream_id, None, consistency, latest=True))

    async def exists_at(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> bool:
        return bool(await self._find(stream_id, _checked(version), consistency, latest=False))

    async def delete_replaceable(self, stream_id: str, version: int | None, *, force: bool) -> str:
        """Delete one snapshot, or all if `version` is None. Return the versions that were kept, separated by commas."""
        check_writable_stream_id(stream_id, self._limits)
        # Two deletes at once could each rely on the snapshot that the other one deletes.
        async with self._deleting.setdefault(stream_id, asyncio.Lock()):
            kept = [] if flag("force", force) else irreplaceable(await self._covering(stream_id), version)
            if not kept:
                await self._delete(stream_id, version)
            elif version is None:
                others = sorted((await self.sizes(stream_id)).keys() - kept)
                for at in range(0, len(others), DELETES_AT_ONCE):
                    await asyncio.gather(
                        *(self._delete(stream_id, each) for each in others[at : at + DELETES_AT_ONCE])
                    )
        return ", ".join(map(str, kept))

    async def _covering(self, stream_id: str) -> dict[int, str | None]:
        """Return the kinds of the snapshots that cover the stream's removed events, by their versions."""
        await self._context.read_barrier(None)
        head = await find_head(self._context, stream_id)
        kinds: dict[int, str | None] = {}
        # `begins_at` is the first remaining version, or None if no events were removed.
        if head is not None and head.begins_at is not None:
            found = await self._usable(stream_id, head.version)
            while found is not None and found.version + 1 >= head.begins_at:
                kinds[found.version] = kind_of(found)
                found = await self._usable(stream_id, found.version - 1)
        return kinds

    async def _delete(self, stream_id: str, version: int | None) -> None:
        await self._context.submit(DeleteSnapshots(self._store, stream_id, version), stream_id, 0)

    async def _find(
        self, stream_id: str, version: int | None, consistency: Consistency | None, *, latest: bool
    ) -> builtins.list[Snapshot]:
        check_stream_id(stream_id, self._limits)
        context = self._context
        find = partial(context.read_applied, context.queries.snapshots, stream_id, version, latest)
        return await context.read_consistently(consistency, find)

    def _observed(self, snapshot: Snapshot, started: int) -> Snapshot:
        """Emit the telemetry event for a snapshot that was loaded, and return the snapshot."""
        size = len(snapshot.data_raw) + len(snapshot.metadata_raw or b"")
        self._observe(telemetry.SNAPSHOT_READ, snapshot.stream_id, snapshot.version, size, started)
        return snapshot

    def _observe(
        self, event: telemetry.EventName, stream_id: str, version: int, size: int, started: int
    ) -> None:
        if telemetry.enabled(event):
            telemetry.emit(
                event,
                {"duration": time.perf_counter_ns() - started, "size_bytes": size},
                {"store_id": self._store, "stream_id": stream_id, "version": version},
            )

    async def latest_up_to(self, stream_id: str, version: int) -> Snapshot | None:
        """Return the latest snapshot at or before `version` that can be used to rebuild the aggregate, or None."""
        found = await self._usable(stream_id, version)
        while found is not None and not serves_aggregate(found):
            found = await self._usable(stream_id, found.version - 1)
        return found

    async def _usable(self, stream_id: str, version: int) -> Snapshot | None:
        context = self._context
        return await context.read_applied(context.queries.covering_snapshot, stream_id, version)

    async def sizes(self, stream_id: str) -> dict[int, int]:
        """Map each snapshot version of the stream to the snapshot's size in bytes.

        This method does not await the read barrier, so the result may be stale.
        """
        context = self._context
        check_stream_id(stream_id, context.limits)
        return await context.read_applied(context.queries.snapshot_sizes, stream_id)


def _checked(version: int) -> int:
    """Return the version if it is valid. Raises InvalidRequest."""
    check_range("version", version, 0, MAX_VERSION)
    return version
