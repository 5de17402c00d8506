"""Makes the public calls of a store on behalf of the drivers, and records each in a `History`."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple

from msgspec.structs import asdict

from shoal.errors import (
    ConditionFailed,
    EventParked,
    EventsNeeded,
    InvalidRequest,
    LeaseExpired,
    NoQuorum,
    StreamNotFound,
    Timeout,
)
from shoal.model.reads.selection import Selection
from shoal.store.common.projection_reports import ProjectionReport
from shoal.store.local import LocalStore
from shoal.types import (
    ANY_VERSION,
    Condition,
    Event,
    EventFilter,
    NackAction,
    NewEvent,
    Query,
    QueryItem,
    StreamWrite,
)
from tests.support.promises.history import History, Leased, Ref

NAME: Final = "checked"
TYPE: Final = "work"
"""The type of all events that the drivers append. The subscription selects it, and so leaves out `$retention`."""

Action = Literal["ack"] | NackAction


class Listing(NamedTuple):
    """The subscription's list of parked events. None should be marked as being replayed."""

    parked: list[Ref]
    replaying: list[Ref]


class Figures(NamedTuple):
    """Two numbers of the statistics, and the parked events that are listed at the same moment."""

    lag: int
    parked: int
    listed: list[Ref]


class LossRecord(NamedTuple):
    """An event in `$retention`, which says that the subscription has lost so many events of these streams."""

    streams: tuple[str, ...]
    events: int


def _ref(event: Event) -> Ref:
    return Ref(event.stream_id, event.version, event.position)


class Observer:
    """The drivers' only way to call `store`, which they replace when they open it again."""

    def __init__(self, store: LocalStore, history: History) -> None:
        self.store = store
        self.history = history
        self._numbers = itertools.count()
        self.head = 0
        """The highest position that an append has returned."""

    # -- streams ---------------------------------------------------------------------------------

    async def append(self, stream: str, count: int = 1, *, voucher: str | None = None) -> None:
        """Append events. With a `voucher`, they carry it as a tag, on the condition that no event does so yet."""
        tags = None if voucher is None else [voucher]
        unused = None if voucher is None else Condition(Query((QueryItem((TYPE,), (voucher,)),)))
        with self.history.record("append", ConditionFailed, voucher=voucher) as call:
            # Random ids would keep a search from recognising a state.
            events = [NewEvent(TYPE, {}, tags=tags, event_id=self._event_id()) for _ in range(count)]
            write = StreamWrite(stream, ANY_VERSION, events)
            appended = await self.store.streams.append_many([write], unused)
            version = appended.results[0].version
            call.result = [Ref(stream, version - back, appended.position - back) for back in range(count)]
            call.result.reverse()
            self.head = max(self.head, appended.position)

    def _event_id(self) -> str:
        return f"event-{next(self._numbers)}"

    async def delete(self, stream: str, *, force: bool) -> None:
        """Delete a stream softly, so that its versions continue."""
        with self.history.record("delete", EventsNeeded, stream=stream, force=force):
            await self.store.streams.delete(stream, force=force)

    async def save(self, stream: str, kind: str) -> None:
        """Save a snapshot of the stream's last event, as a class does."""
        if events := await self.read(stream):
            with self.history.record(
                "hold", holder=kind.partition("/")[0], stream=stream, after=events[-1].position
            ):
                await self.store.snapshots.save(stream, events[-1].version, {}, {"$kind": kind})

    async def report(self) -> None:
        """Report that a followed projection has applied all events so far."""
        with self.history.record("hold", holder="projection", stream=None, after=self.head):
            report = ProjectionReport(Selection(types=(TYPE,)), 1, self.head, is_new=True)
            await self.store._report_projection("followed", report, "")

    async def scavenge(self, stream: str, keep: int, *, force: bool) -> None:
        """Shorten a stream to `keep` events. The result is the first version that remains."""
        with self.history.record("shorten", StreamNotFound, stream=stream, keep=keep, force=force) as call:
            scavenged = await self.store.streams.scavenge(
                stream, keep_versions=keep, require_snapshot=False, force=force
            )
            call.result = scavenged.first_version

    async def retain(self, stream: str, keep: int) -> None:
        """Let a policy shorten a stream to `keep` events. The result is as for a scavenge."""
        retention = self.store.retention
        with self.history.record(
            "shorten", StreamNotFound, stream=stream, keep=keep, force=False, by="policy"
        ) as call:
            await retention.set(stream, max_count=keep)
            # This stands in for the timer, because no caller could tell when the timer's round has ended.
            await retention.enforce()
            await retention.remove(stream)
            first = await self.store.streams.read(stream, count=1)
            call.result = first[0].version if first else None

    async def read(self, stream: str | None = None) -> list[Ref]:
        """Read one stream, or all events that the drivers have appended."""
        streams = self.store.streams
        events: list[Event] = []
        with self.history.record("read", stream=stream) as call:
            if stream is None:
                events = await streams.read_by_event_types([TYPE], None, allow_removed=True)
            else:
                with suppress(StreamNotFound):  # For the checker, that is a read without events.
                    events = await streams.read(stream, count=10_000)
            call.result = [*map(_ref, events)]
        return list(call.result)

    async def follow(self, after: int, pause: Callable[[], Awaitable[None]]) -> None:
        """Tail the store until this is cancelled. The wait for each event is recorded as a call of its own."""
        async with self.store.streams.tail(EventFilter(types=(TYPE,)), after, allow_removed=True) as tail:
            while True:
                with self.history.record("tail", after=after) as call:
                    if isinstance(event := await anext(tail), Event):
                        call.result = _ref(event)
                        after = event.position
                await pause()

    async def losses(self, *, given_back: bool = False) -> list[LossRecord]:
        """Read the records of lost events, by the fields that docs/reference/retention.md describes.

        `given_back` says that no consumer holds an event any longer, and that none is removed from here on.
        """
        streams = self.store.streams
        with self.history.record("losses", given_back=given_back or None) as call:
            exists = await streams.exists("$retention")
            events = await streams.read("$retention", count=None, allow_removed=True) if exists else []
            call.result = [
                LossRecord(
                    (data["stream_id"], *data.get("other_streams", ())),
                    data.get("events")
                    or data["last_version"] + 1 - data["first_version"] + data.get("parked", 0),
                )
                for data in (event.data for event in events if event.event_type == "unsettled-events-removed")
            ]
        return list(call.result)

    # -- consumers -------------------------------------------------------------------------------

    async def subscribe(self) -> None:
        """Create the subscription."""
        await self.store.subscriptions.create("event_type", [TYPE], NAME, **asdict(self.history.options))

    async def pull(
        self, consumer: str, count: int, wait_ms: int = 0, busy: Sequence[str] = ()
    ) -> list[Leased]:
        """Return a batch, which is empty if the pull fails."""
        with self.history.record("pull", NoQuorum, consumer=consumer) as call:
            batch = await self.store.subscriptions.pull(NAME, count, wait_ms, consumer, busy_streams=busy)
            call.result = [Leased(_ref(each), each.attempt, each.lease) for each in batch]
        return list(call.result or ())

    async def answer(self, action: Action, *events: Leased) -> bool:
        """Acknowledge events (`ack`), or reject them (`retry`, `park`, `skip`). Returns whether that was accepted."""
        subscriptions = self.store.subscriptions
        leases = [each.lease for each in events]
        with self.history.record("answer", LeaseExpired, NoQuorum, action=action, events=events) as call:
            if action == "ack":
                await subscriptions.ack_leases(NAME, leases)
            else:
                await subscriptions.nack(NAME, leases, action)
        return call.error is None

    async def ack_through(self, *events: Leased) -> None:
        """Acknowledge by the position of the last of these events. The caller says which others that covers."""
        with self.history.record("answer", InvalidRequest, NoQuorum, action="through", events=events):
            await self.store.subscriptions.ack_through(NAME, events[-1].event.position)

    async def extend(self, event: Leased) -> None:
        """Ask for more time."""
        with self.history.record("extend", LeaseExpired, event=event):
            await self.store.subscriptions.extend(NAME, [event.lease])

    async def leave(self, consumer: str) -> None:
        """Give back all that a consumer holds."""
        with self.history.record("leave", consumer=consumer):
            await self.store.subscriptions.leave(NAME, consumer)

    # -- the operator ----------------------------------------------------------------------------

    async def parked(self, *, at_rest: bool = False) -> Listing:
        """List the parked events. `at_rest` says that a consumer has just processed all that it could get."""
        with self.history.record("parked", at_rest=at_rest or None) as call:
            events = await self.store.subscriptions.parked(NAME, count=None)
            listing = call.result = Listing(
                [_ref(each) for each in events if not each.replaying],
                [_ref(each) for each in events if each.replaying],
            )
        return listing

    async def failing(self) -> list[Ref]:
        """List the events that keep failing."""
        with self.history.record("failing") as call:
            events = await self.store.subscriptions.failing(NAME)
            call.result = [Ref(each.stream_id, each.version, each.position) for each in events]
        return list(call.result)

    async def figures(self) -> Figures:
        """Read the lag and the parked events. No other call may be open, and no lazy answer may be pending."""
        with self.history.record("figures") as call:
            stats = await self.store.subscriptions.stats(NAME)
            figures = call.result = Figures(stats.lag, stats.parked, (await self.parked()).parked)
        return figures

    async def replay(self, event: Ref | None = None) -> None:
        """Replay one parked event, or all."""
        with self.history.record("replay", InvalidRequest, NoQuorum, event=event) as call:
            call.result = await self.store.subscriptions.replay_parked(
                NAME, position=event and event.position
            )

    async def discard(self, event: Ref | None = None) -> None:
        """Skip one event that is parked or has failed, or all that are parked or are retried without end."""
        with self.history.record("discard", NoQuorum, event=event) as call:
            call.result = await self.store.subscriptions.skip_parked(NAME, position=event and event.position)

    async def reset(self) -> None:
        """Begin again with the first event. No other call may be open, and no lease may be used afterwards."""
        with self.history.record("reset", earlier_losses=len(await self.losses())):
            # Unlike `reset`, this does not warn that some events have been removed.
            await self.store.subscriptions.restart(NAME, "beginning", None)
        self.history.set_aside(
            "pull", "answer", "extend", "parked", "failing", "replay", "discard", "stats", "wait"
        )

    async def is_idle(self) -> bool:
        """Return whether the statistics show no event that is due or in flight."""
        with self.history.record("stats") as call:
            stats = await self.store.subscriptions.stats(NAME)
            call.result = {"lag": stats.lag, "parked": stats.parked, "in_flight": stats.in_flight}
        return not (stats.lag or stats.in_flight or stats.waiting)

    async def wait_for(self, timeout_ms: int = 0, stream: str | None = None) -> None:
        """Wait until the events that have been appended so far are processed."""
        position = self.head
        with self.history.record("wait", EventParked, Timeout, NoQuorum, position=position, stream=stream):
            await self.store.subscriptions.wait_for(NAME, position, timeout_ms, stream_id=stream)
