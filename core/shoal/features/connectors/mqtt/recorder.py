"""Stores the messages of an MQTT input as events, with the state that a new leader needs to resume."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from typing import Final

import msgspec

from shoal.base.backoff import backoff
from shoal.base.ids import EventIds
from shoal.errors import InvalidRequest, StreamNotFound, StreamTombstoned, Unavailable
from shoal.features.connectors.connector import ConnectorContext
from shoal.features.connectors.mqtt.mapping import Mapped, Mapping, is_own, origin_of
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.mqtt.redeliveries import Redeliveries, digest
from shoal.features.connectors.views import Counts, Refusal
from shoal.model.machine.commands import TimedWrite
from shoal.outbound.mqtt import new_client_id
from shoal.store.documents import Revision
from shoal.types import ANY_VERSION

_REFUSALS: Final = 10
_FILTERS: Final = 256
_RETAINED_TOPICS: Final = 4_096
_SEARCHED_EVENTS: Final = 200


class SavedSession(msgspec.Struct):
    """The saved state of an MQTT session. `filters` lists the current and former topic filters.

    `retained` maps each topic to the digest of its last retained message. `client_id` is left out of backups, so that a
    restored store cannot take over the MQTT session of the store that was backed up.
    """

    input_id: str = ""
    filters: list[str] = []
    retained: dict[str, str] = {}
    client_id: str = ""


class _LastBatch(msgspec.Struct):
    """Identifies the most recent batch of events, and is saved atomically with that batch.

    If the outcome of a write is unknown, the stored `id` shows whether its batch was saved.
    """

    id: bytes = b""
    recent: dict[int, str] = {}


def _decode_session(content: bytes | None, secrets: bytes | None) -> SavedSession:
    session = msgspec.json.decode(content or b"{}", type=SavedSession)
    session.client_id = msgspec.json.decode(secrets or b'""', type=str)
    return session


def _decode_batch(content: bytes | None, _secrets: bytes | None) -> _LastBatch:
    return msgspec.json.decode(content or b"{}", type=_LastBatch)


class Recorder:
    """Stores batches of messages, except those that are stored already. Only one call may run at a time."""

    def __init__(self, mapping: Mapping, context: ConnectorContext) -> None:
        self._mapping, self._context, self._store = mapping, context, context.store
        self._ids = EventIds(now_ms=context.clock.epoch_ms)
        saved = msgspec.json.decode(context.saved, type=Counts | None) or Counts()
        self._skipped, self._lost, self._refusals = saved.skipped, saved.lost, saved.refusals
        self._refusals_saved = True
        self._redeliveries = Redeliveries({})
        self._resumed = False

    @property
    def counts(self) -> Counts:
        """The counts of skipped and lost messages, and the reasons for the latest refusals."""
        return Counts(skipped=self._skipped, lost=self._lost, refusals=self._refusals)

    async def session(self) -> Revision[SavedSession]:
        """Load the MQTT session state that is saved under this input connector's name. Raises Unavailable.

        The state may come from an earlier connector with the same name.
        """
        return await self._store.documents.load(f"inputs/{self._context.name}/session", _decode_session)

    async def prepare(self, filters: Sequence[str]) -> SavedSession:
        """Save the client id and the topic filters in the store. Call this before the MQTT broker is told of them.

        Raises Unavailable.
        """
        await self._store.read_barrier(None)
        base = await self.session()
        old = base.value if base.value.input_id == self._context.id else SavedSession()
        known = [*(each for each in old.filters if each not in filters), *filters][-_FILTERS:]
        session = SavedSession(self._context.id, known, old.retained, old.client_id or new_client_id())
        await self._save_session(base, session)
        return session

    async def _save_session(self, base: Revision[SavedSession], session: SavedSession) -> None:
        if session != base.value:
            content = msgspec.json.encode(msgspec.structs.replace(session, client_id=""))
            await self._store.documents.save(base, content, msgspec.json.encode(session.client_id))

    async def connected(self, *, resumed: bool) -> None:
        """Prepare for a new connection to the broker. Raises Unavailable.

        `resumed` is true if the broker has resumed the previous MQTT session.
        """
        self._resumed = resumed
        base = await self._last_batch()
        self._redeliveries = Redeliveries(base.value.recent if resumed else {})
        if base.value.recent and not resumed:
            await self._store.documents.save(base, b"{}")

    async def _last_batch(self) -> Revision[_LastBatch]:
        return await self._store.documents.load(f"inputs/{self._context.name}/batch", _decode_batch)

    async def record(self, messages: Sequence[Message]) -> int:
        """Store the MQTT messages durably as events, and return the number of events.

        While the store is unavailable, this method keeps retrying.
        """
        batch_id, *event_ids = self._ids.take(len(messages) + 1)
        events = self._map(messages, event_ids)
        self._redeliveries.end_batch()
        batch = _LastBatch(batch_id, self._redeliveries.recent)
        retained: dict[str, str] | None = None
        for attempt in count(1):
            try:
                if attempt > 1:
                    await self._store.read_barrier(None)
                if retained is None:
                    events, retained = await self._without_known_retained(events)
                events = await self._append(events, batch)
                await self._save_state(retained)
                break
            except Unavailable as error:
                self._context.activity.failed(f"the messages cannot be stored now: {error.detail}")
                await asyncio.sleep(backoff(attempt, 0.05, 2))
        return len(events)

    def _map(self, messages: Sequence[Message], event_ids: Sequence[bytes]) -> list[tuple[Message, Mapped]]:
        store, history, now_us = self._store.name, self._store.history, self._context.clock.wall().epoch_us
        origin = origin_of(store, history).encode()
        events = []
        for message, event_id in zip(messages, event_ids, strict=True):
            mapped = None
            try:
                if not self._redeliveries.is_repeat(message) and not is_own(
                    message.payload, store, history, origin
                ):
                    mapped = self._mapping.event_of(message, event_id, now_us)
            except InvalidRequest as error:
                self._report(message, error.detail, lost=1)
                continue
            if mapped is None:
                self._skipped += 1
                continue
            if mapped.warning:
                self._report(message, mapped.warning, lost=0)
            events.append((message, mapped))
        return events

    def _report(self, message: Message, reason: str, *, lost: int) -> None:
        """Record why a message was refused.

        Each topic keeps only its latest reason, so a noisy topic hides no others.
        """
        safe = self._context.activity.safe
        refusal = Refusal(safe(message.topic.decode(errors="backslashreplace")), safe(reason))
        others = [each for each in self._refusals if each.subject != refusal.subject]
        self._refusals = [*others, refusal][-_REFUSALS:]
        self._lost += lost
        self._refusals_saved = self._refusals_saved and not lost

    async def _without_known_retained(
        self, events: list[tuple[Message, Mapped]]
    ) -> tuple[list[tuple[Message, Mapped]], dict[str, str]]:
        """Drop from `events` the retained MQTT messages that are already stored.

        Returns the remaining events, and a map from topic digest to payload digest for all retained messages.
        """
        if not any(message.retained for message, _ in events):
            return events, {}
        saved = (await self.session()).value.retained
        kept, retained = [], {}
        in_batch: dict[bytes, list[bytes]] = {}
        for message, mapped in events:
            earlier = in_batch.setdefault(message.topic, [])
            if message.retained:
                topic, content = digest(message.topic), digest(message.payload)
                retained[topic] = content
                if await self._is_known(mapped, earlier, seen=saved.get(topic) == content):
                    continue
            earlier.insert(0, mapped.event.data)
            kept.append((message, mapped))
        self._skipped += len(events) - len(kept)
        return kept, retained

    async def _is_known(self, mapped: Mapped, earlier: list[bytes], *, seen: bool) -> bool:
        """Return whether a retained MQTT message is already stored as an event.

        `earlier` holds the data of this batch's earlier messages on the same topic, newest first. `seen` is true if the
        topic's previous retained message had the same payload as this message.
        """
        data = mapped.event.data
        if self._resumed and seen:
            return True
        stored: list[bytes] = []
        for limit in (1, _SEARCHED_EVENTS):
            if (earlier or stored)[:1] == [data]:
                return True
            with suppress(StreamNotFound, StreamTombstoned):
                page = await self._store.streams.read_page(mapped.stream_id, None, limit, "backward")
                stored = [each.data_raw for each in page.events if each.metadata_raw == mapped.event.metadata]
        history = earlier + stored
        if self._resumed:
            return data in history
        # The broker has lost this client's session, so messages may have been missed. Only a repeat of the newest value
        # counts as a duplicate. A repeat of an older value can be a real change (ON, OFF, ON).
        return history[0] == data if history else seen

    async def _append(
        self, events: list[tuple[Message, Mapped]], batch: _LastBatch
    ) -> list[tuple[Message, Mapped]]:
        """Append the events in order of arrival, unless a previous attempt succeeded. Return the stored events."""
        while events and (base := await self._last_batch()).value.id != batch.id:
            writes: list[TimedWrite] = []
            for _, (stream_id, event, _) in events:
                if not writes or writes[-1].stream_id != stream_id:
                    writes.append(TimedWrite(stream_id, ANY_VERSION, []))
                writes[-1].events.append(event)
            try:
                await self._store.documents.save(base, msgspec.json.encode(batch), writes=writes)
            except StreamTombstoned as error:
                for message, mapped in events:
                    if mapped.stream_id == error.stream_id:
                        self._report(message, f"{error.detail}: exclude the topic", lost=1)
                events[:] = [each for each in events if each[1].stream_id != error.stream_id]
        return events

    async def _save_state(self, retained: dict[str, str]) -> None:
        if retained:
            base = await self.session()
            latest = dict([*(base.value.retained | retained).items()][-_RETAINED_TOPICS:])
            await self._save_session(base, msgspec.structs.replace(base.value, retained=latest))
        if not self._refusals_saved:
            await self._context.save(msgspec.json.encode(self.counts))
            self._refusals_saved = True
