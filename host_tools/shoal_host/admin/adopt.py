"""`shoal cluster add --adopt`: copy the events of a standalone node into a cluster.

The node's data directory is locked during the copy, and renamed only after every event has been read back and verified.
Events keep their ids, so a retry stores nothing twice.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from shoal.base.decimals import exact_value
from shoal.client.http_messages import HttpRequest
from shoal.config import Config, StoreConfig
from shoal.errors import AlreadyExists, InvalidRequest, StreamNotFound, StreamTombstoned
from shoal.model.lost import LOST_TYPE
from shoal.node.node import Node
from shoal.store.api import Store
from shoal.store.common.pages import following
from shoal.types import Consistency, Event, EventFilter, NewEvent, Snapshot
from shoal_host.admin.cluster_client import open_cluster, views
from shoal_host.admin.diagnosis import best_view, on_jetstream
from shoal_host.arguments.options import Target, environment
from shoal_host.local.data_dir import require_node_data
from shoal_host.terminal.exits import DAMAGED, Failure
from shoal_host.terminal.output import note
from shoal_host.terminal.progress import ProgressBar

PAGE: Final = 500
MAX_CONFLICTS_SHOWN: Final = 10


@dataclass(frozen=True, slots=True)
class Adopted:
    """The result of adopting a node: how much was copied to the cluster, and where its data directory was moved."""

    stores: int
    streams: int
    events: int
    snapshots: int
    digest: str
    moved_to: str


async def adopt(data_dir: Path, target: Target) -> Adopted:
    """Copy all stores of a stopped node to the cluster, verify the copy, and move the directory aside.

    Raises AlreadyExists, before writing any event, if a stream of the same id has different events in the cluster. Also
    raises NotFound, DataDirLocked, InvalidRequest and Failure.
    """
    await asyncio.to_thread(require_node_data, data_dir)
    # Use cluster mode, so that opening the data does not change it. In single mode, the node would make itself leader.
    config = Config(data_dir=data_dir, mode="cluster", telemetry_handlers=(), stores=(StoreConfig("main"),))
    digest = hashlib.sha256()
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(await Node.open(config))
        await _require_no_member(node, target)
        _warn_unconfirmed(node)
        copies: list[_StoreCopy] = []
        work = stack.enter_context(ProgressBar("events copied to the cluster"))
        for name in sorted(name for name, store in node.stores.items() if store.head > 0):
            await _require_no_gap(node.store(name))
            await _make_store(target, name)
            remote = await stack.enter_async_context(environment().connect(replace(target, store=name)))
            copies.append(_StoreCopy(name, node.store(name), remote, work))
        _require_no_conflicts([stream for each in copies for stream in await each.conflicts()])
        for each in copies:
            await each.run(digest)
    moved_to = await asyncio.to_thread(_move_aside, data_dir)
    return Adopted(
        stores=len(copies),
        streams=sum(each.streams for each in copies),
        events=sum(each.events for each in copies),
        snapshots=sum(each.snapshots for each in copies),
        digest=digest.hexdigest(),
        moved_to=str(moved_to),
    )


async def _require_no_member(node: Node, target: Target) -> None:
    """Raise InvalidRequest if the node's data must not be adopted into the cluster.

    If the data belongs to a stopped member of this cluster, that member only needs a restart. If the cluster runs on
    JetStream, it has no member list to add the node to.
    """
    info = node.info()
    async with open_cluster(target) as client:
        view = best_view(views(await client.query_members()))
    if on_jetstream(view):
        raise InvalidRequest(
            "this cluster runs on JetStream and has no list of members: to bring the events in, use `shoal export` "
            "and `shoal import`, or `shoal restore FILE --nats` for an empty log",
            pointer="--adopt",
        )
    name = info["node_id"]
    down = [member["id"] for member in view["members"] if not member["alive"]]
    if view["cluster_id"] == info["cluster_id"] and name in down:
        raise InvalidRequest(
            f"this is the data of {name}, a member of {view['cluster_id']} that is down: start {name} with this "
            f"directory. To retire the member instead, run `shoal cluster remove {name}` and repeat this command",
            pointer="--adopt",
        )


async def _require_no_gap(store: Store) -> None:
    """Raise InvalidRequest if the store has a placeholder of a lost event, because no append can copy it."""
    after: int | None = 0
    while after is not None:
        page = await store.streams.read_events(EventFilter((LOST_TYPE,)), after, PAGE, consistency="local")
        if lost := next((event for event in page.events if event.lost), None):
            raise InvalidRequest(
                f"no event was written: version {lost.version} of stream {lost.stream_id!r} in store {store.name!r} "
                "was lost to damage, and a copy would hide that gap. To keep the gap, start this node and let the "
                "other nodes join it. To do without, use `shoal export` and `shoal import --no-snapshot`",
                pointer="--adopt",
            )
        after = following(page, "forward")


def _warn_unconfirmed(node: Node) -> None:
    """Warn about log entries that this node does not know to be committed."""
    unconfirmed = node.driver.core.log.last_index - node.sequencer.decider.applied_index
    if unconfirmed > 0 and not node.driver.core.is_alone:
        note(
            f"the journal ends with {unconfirmed} entries that no leader has confirmed "
            "as committed: they are not copied"
        )


def _require_no_conflicts(conflicts: Sequence[str]) -> None:
    """Raise AlreadyExists, naming the conflicting streams, if there are any."""
    if conflicts:
        more = ", ..." if len(conflicts) > MAX_CONFLICTS_SHOWN else ""
        named = ", ".join(conflicts[:MAX_CONFLICTS_SHOWN]) + more
        raise AlreadyExists(
            f"the cluster already has {len(conflicts)} streams with different events: {named}. Nothing was written. "
            "Delete them locally or in the cluster, or leave the directory as it is and inspect it with "
            "`shoal db`",
            streams=list(conflicts),
        )


class _StoreCopy:
    """Copies one store into the cluster."""

    def __init__(self, name: str, local: Store, remote: Store, work: ProgressBar) -> None:
        self._name = name
        self._local = local
        self._remote = remote
        self._work = work
        self._supports_timestamps = True
        self.streams = self.events = self.snapshots = 0

    async def conflicts(self) -> list[str]:
        """Return the streams, as STORE/STREAM, whose local events conflict with the cluster's.

        Raises InvalidRequest.
        """
        conflicts = []
        async for stream in _streams(self._local):
            first = await self._local.streams.read(stream, 0, 1, consistency="local")
            if not first or first[0].version != 0:
                raise InvalidRequest(
                    f"stream {stream!r} of store {self._name!r} does not begin at version 0, so its numbering cannot "
                    "be kept: delete it permanently, or copy it by hand first",
                    pointer="--adopt",
                )
            if not await self._is_continuation(stream):
                conflicts.append(f"{self._name}/{stream}")
        return conflicts

    async def _is_continuation(self, stream: str) -> bool:
        """Return whether the local copy of `stream` and the cluster's copy are equal, or one continues the other.

        Only one event is compared: the one at the highest version that both copies have. Raises InvalidRequest if the
        cluster has removed that event.
        """
        theirs = await self._remote.streams.get_version(stream)
        last = max(0, min(theirs, await self._local.streams.get_version(stream, consistency="local")))
        try:
            there = await self._remote.streams.read(stream, last, 1)
        except StreamNotFound:
            return True
        except StreamTombstoned:
            return False
        if there and there[0].version > last:
            raise InvalidRequest(
                f"nothing was written: the cluster has removed the events of stream {stream!r} of store "
                f"{self._name!r} up to version {there[0].version - 1}, so it cannot tell whether this node's events "
                "are the same. Keep them with `shoal export`, and delete the stream on this node",
                pointer="--adopt",
            )
        here = await self._local.streams.read(stream, last, 1, consistency="local")
        return [(each.version, each.event_id) for each in here] == [
            (each.version, each.event_id) for each in there
        ]

    async def run(self, digest: Any) -> None:
        """Copy and verify the store, update `digest`, and count the streams, events and snapshots."""
        async for stream in _streams(self._local):
            count = await self._copy(stream)
            self.snapshots += await self._copy_snapshots(stream)
            # Retention in the cluster may have removed the stream's first events, which then cannot be compared.
            kept = await self._remote.streams.read(stream, 0, 1)
            versions = range(kept[0].version if kept else 0, count)
            if versions.start:
                note(
                    f"the cluster has removed the events of stream {stream!r} before version {versions.start}: "
                    "they stay only in the node's old data directory"
                )
            ours = await self._digest(self._local, stream, versions, "local")
            theirs = await self._digest(self._remote, stream, versions, "leader")
            if ours != theirs:
                raise Failure(
                    f"stream {stream!r} of store {self._name!r} differs from its copy: the data directory "
                    "is unchanged. Run the command again, and report a bug if this error repeats",
                    DAMAGED,
                )
            digest.update(ours)
            self.streams += 1
            self.events += count

    async def _copy(self, stream: str) -> int:
        """Append the events that the cluster lacks, and return the total number of events in the local stream."""
        there = await self._remote.streams.get_version(stream)
        last = await self._local.streams.get_version(stream, consistency="local")
        if there < last:
            async for page in _pages(self._local, stream, "local", there + 1):
                await self._append(stream, page)
                self._work.advance(len(page))
        return last + 1

    async def _append(self, stream: str, page: Sequence[Event]) -> None:
        """Append the events, with their original timestamps if the cluster's feature level supports that."""
        events = [_as_new_event(event) for event in page]
        if self._supports_timestamps:
            timed = [
                msgspec.structs.replace(new, occurred_at=event.clock_time)
                for new, event in zip(events, page, strict=True)
            ]
            try:
                await self._remote.streams.append(stream, page[0].version - 1, timed)
            except InvalidRequest as error:
                if not error.pointer.endswith("occurred_at"):
                    raise
                self._supports_timestamps = False
                note(
                    "the cluster is at feature level 1, which cannot keep timestamps: the copies get the current time"
                )
            else:
                return
        await self._remote.streams.append(stream, page[0].version - 1, events)

    async def _copy_snapshots(self, stream: str) -> int:
        """Copy the snapshots that the cluster lacks, without overwriting any, and return how many were copied."""
        found = await self._local.snapshots.list(stream, consistency="local")
        there = {snapshot.version for snapshot in await self._remote.snapshots.list(stream)}
        missing = [snapshot for snapshot in found if snapshot.version not in there]
        for snapshot in missing:
            data = exact_value(snapshot.data_raw, snapshot.content_type)
            await self._remote.snapshots.save(stream, snapshot.version, data, _metadata(snapshot))
        return len(missing)

    @staticmethod
    async def _digest(store: Store, stream: str, versions: range, consistency: Consistency) -> bytes:
        """Return a digest of the stream's events at `versions`. It covers only the fields that a copy preserves."""
        digest = hashlib.sha256(stream.encode())
        async for page in _pages(store, stream, consistency, versions.start):
            for event in page:
                if event.version >= versions.stop:
                    return digest.digest()
                digest.update(msgspec.msgpack.encode(_preserved_fields(event)))
        return digest.digest()


async def _streams(store: Store) -> AsyncIterator[str]:
    """The store's streams, without its internal ones."""
    after: str | None = None
    while True:
        page = await store.streams.list_page(count=PAGE, after=after, consistency="local")
        for stream in page.streams:
            yield stream.stream_id
        if page.next is None:
            return
        after = page.next


async def _pages(
    store: Store, stream: str, consistency: Consistency, start: int = 0
) -> AsyncIterator[Sequence[Event]]:
    after: int | None = start
    while after is not None:
        page = await store.streams.read_page(stream, after, PAGE, consistency=consistency)
        if page.events:
            yield page.events
        after = page.next


def _preserved_fields(event: Event) -> tuple[Any, ...]:
    metadata = msgspec.json.encode(_metadata(event) or {}, order="deterministic")
    return (
        event.version,
        event.event_id,
        event.event_type,
        event.data_content_type,
        event.data_raw,
        metadata,
        event.tags,
    )


def _metadata(of: Event | Snapshot) -> dict[str, Any] | None:
    """Decode metadata without rounding its numbers."""
    return None if of.metadata_raw is None else exact_value(of.metadata_raw, of.metadata_type)


def _as_new_event(event: Event) -> NewEvent:
    """Convert a recorded event to a `NewEvent`, keeping its payload byte for byte."""
    return NewEvent(
        event.event_type,
        event.data_raw,
        _metadata(event),
        event.tags or None,
        event.event_id,
        event.data_content_type,
    )


async def _make_store(target: Target, name: str) -> None:
    async with open_cluster(target) as client:
        await client.send_to_leader(HttpRequest("PUT", f"/v1/stores/{name}"))


def _move_aside(data_dir: Path) -> Path:
    if data_dir.name in {"", ".."}:  # a directory cannot be renamed as `.` or `..`
        data_dir = data_dir.resolve()
    number = 1
    while (aside := data_dir.with_name(f"{data_dir.name}.adopted-{number}")).exists():
        number += 1
    return data_dir.rename(aside)
