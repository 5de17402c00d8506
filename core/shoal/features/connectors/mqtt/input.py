"""An input that subscribes to an MQTT broker, and acknowledges each message when its event is durable.

Each connection has two tasks, with an `Inbox` between them. `_store` takes batches out, stores them and acknowledges
them. `_read` puts messages in throughout these steps:

1. It subscribes, and receives what the broker has queued for the input's session (`_subscribe`).
2. It *fetches* the broker's retained messages, since a value may have changed unnoticed. That uses a second connection
   if the broker allows one, so that they do not crowd new messages out of the session's queue.
3. With discovery, it drops the descriptions of sensors that the broker no longer retains (`_check_removals`).
4. It receives until the connection fails. Meanwhile it subscribes to the topics that discovery finds (`_follow`), and
   asks again for the subscriptions that the broker has denied.

The session's state is saved in the store, so that the next leader resumes the same session.
"""

# The *recorder* stores messages as events, and saves the session's state. With `gather_ms`, the inbox *gathers*
# messages for that long, so that fewer writes reach the card.
#
# With *discovery*, the input finds its topics itself. A device announces its sensors in a *description*, and publishes
# their readings, or *states*, on the topics that the description names. The `STANDING` filters are those that discovery
# always subscribes to. `Discoverer.is_due` says that `_follow` has subscriptions to update or states to fetch.
#
# A *bridge* is an instance of Zigbee2MQTT. It is watched because no sensor behind an offline bridge can report.

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Final

import msgspec
from paho.mqtt.subscribeoptions import SubscribeOptions

from shoal.base.backoff import backoff
from shoal.base.futures import cancel_and_wait
from shoal.errors import InvalidRequest, Unavailable
from shoal.features.connectors.connector import ConnectorContext, ConnectorError
from shoal.features.connectors.definitions import MAX_TOPICS, InputDefinition, server_of
from shoal.features.connectors.mqtt.bridges import Bridges
from shoal.features.connectors.mqtt.discoverer import LARGEST_DESCRIPTION, STANDING, Discoverer, forget
from shoal.features.connectors.mqtt.inbox import Inbox
from shoal.features.connectors.mqtt.link import Link, open_link, remedy_for
from shoal.features.connectors.mqtt.mapping import Mapping
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.mqtt.receiver import HINT, Receiver, subscribe
from shoal.features.connectors.mqtt.recorder import Recorder, SavedSession
from shoal.features.connectors.mqtt.topics import combined, without_covered
from shoal.features.connectors.views import Counts, Refusal
from shoal.model.series.series import FieldPath, value_at
from shoal.outbound.attempt import ExchangeFailed, reason_for
from shoal.outbound.mqtt import ConnectionEnded, Session
from shoal.types import Event

STORE_WAITING_S: Final = 3.0
"""How long a stop or a change of the leader waits for the received messages to be stored and acknowledged."""
STABLE_MS: Final = 10_000
"""A connection to the broker counts as stable once it has lasted this long.

MQTT subscriptions that the broker denied are also retried at this interval.
"""

_TAKEOVER_CONNECTIONS: Final = 3
"""After this many short-lived connections in a row, assume that another MQTT client uses the same client id."""
_CHECKED_AT_ONCE: Final = 200
_TAKEN_OVER: Final = 0x8E
"""MQTT 5's reason code for a disconnection because another client has taken over the session."""
_INTERRUPTED_FETCHES: Final = 2
"""After this many interruptions in a row, assume that a second connection makes the broker close the first."""
_CROWDED: Final = Refusal(
    "retained messages",
    "a second connection failed, so they share the broker's queue with new messages, which may have been dropped: "
    "allow this user a second client id, or raise the broker's limit (max_queued_messages in mosquitto.conf)",
)

_log = logging.getLogger("shoal.connectors")


class MqttInput:
    """A `Connector` that stores the messages of an MQTT broker. It uses a persistent session and QoS 1."""

    def __init__(self, definition: InputDefinition, context: ConnectorContext) -> None:
        self._server = server_of(definition.url, "input")
        if definition.url.partition("://")[2].partition("/")[2] or "?" in definition.url:
            raise InvalidRequest("write mqtt://HOST:PORT, and give the topics separately", pointer="/url")
        self._context = context
        self._mapping = Mapping(context.name, definition, context.store.limits)
        # An input that gathers is meant to spare the card, so the recorder then also saves its state in a smaller form.
        self._recorder = Recorder(self._mapping, context, sparing=definition.gather_ms > 0)
        self._filters = self._own_filters = without_covered(definition.topics)
        """`_own_filters` are those of the definition, whereas `_filters` also has those that discovery wants."""
        self._largest = self._mapping.max_bytes
        self._discoverer: Discoverer | None = None
        if definition.discover:
            self._discoverer = Discoverer(definition, self._mapping, context)
            self._filters = self._discoverer.filters
            self._largest = max(self._largest, LARGEST_DESCRIPTION)
        self.bridges = Bridges(context, self._server, definition.exclude)
        self._gather_ms = definition.gather_ms
        self._inbox: Inbox | None = None
        self._protocol: str | None = None
        self._denied: dict[str, str] = {}
        """Maps each filter that the broker has denied to the reason."""
        # `_short_connections` counts the connections in a row that the broker has ended before `STABLE_MS`.
        # `_interrupted_fetches` counts the fetches in a row that tried a second connection and did not finish.
        # `_uncounted` is the number of stored events that the status does not show yet.
        self._short_connections = self._interrupted_fetches = self._uncounted = 0
        self._one_connection = self._crowded = False
        """Whether fetches must use the input's own connection, and whether many retained messages came that way."""

    async def run(self) -> None:
        """Store messages until cancelled, and reconnect whenever the connection fails."""
        if self._discoverer is None:
            # An earlier definition of this input may have used discovery. Drop what that has found.
            await forget(self._context)
            await self._stay_connected()
        else:
            await self._discoverer.load()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._discoverer.keep_saving())
                await self._stay_connected()

    def stores(self, event: Event) -> bool:
        """Whether the event has a topic that this input stores in the event's stream."""
        mapping = self._mapping
        topic = value_at(event.metadata, ("topic",))
        if not isinstance(topic, str) or mapping.excludes(topic):
            return False
        is_wanted = mapping.discovers or mapping.is_own_topic(topic)
        return is_wanted and mapping.may_store(topic, event.data, event.stream_id)

    def template_with(self, event: Event, fields: Sequence[FieldPath]) -> str | None:
        """Return the stream template that would part the stream of an event that this input `stores`."""
        return self._mapping.template_with(str(value_at(event.metadata, ("topic",))), event.stream_id, fields)

    def disconnected(self) -> dict[str, list[str]]:
        """Map the input if it fails, or else each offline bridge, to the patterns of the streams behind it."""
        activity = self._context.activity
        bridges = self.bridges
        mapping = self._mapping

        def streams(base: str | None) -> list[str]:
            # `base` is the base topic of a Zigbee2MQTT bridge, or None for everything behind the input.
            topics = [*self._own_filters, *(self._discoverer.topics() if self._discoverer else ())]
            topics += [f"{base}/#"] if base and mapping.is_own_topic(f"{base}/+") else []
            behind = (each for each in topics if base in (None, bridges.base_of(each)))
            return sorted({pattern for each in behind for pattern in mapping.patterns_of(each)})

        if activity.state == "failing":
            return {activity.label: streams(None)}
        return {bridges.name(base): streams(base) for base in bridges.offline()}

    async def _stay_connected(self) -> None:
        failures = 0
        while True:
            if self._discoverer is not None:
                self._filters = self._discoverer.filters
            saved = await self._recorder.prepare(self._filters)
            for base, wait_ms in saved.bridges.items():
                self.bridges.add(base, wait_ms)
            connected_ms = None
            try:
                session = Session(saved.client_id, persistent=True)
                with closing(await open_link(self._server, session, self._largest)) as link:
                    connected_ms = self._context.clock.monotonic_ms()
                    await self._transfer(link)
            except (ExchangeFailed, OSError) as error:
                stable = (
                    connected_ms is not None
                    and self._context.clock.monotonic_ms() - connected_ms >= STABLE_MS
                )
                failures = 1 if stable else failures + 1
                evicted = connected_ms is not None and not stable and isinstance(error, ConnectionEnded)
                self._short_connections = self._short_connections + 1 if evicted else 0
                self._context.activity.failed(self._explain(error, saved.client_id))
            await asyncio.sleep(backoff(failures, 0.1, 5))

    def _explain(self, error: Exception, client_id: str) -> str:
        reason = error.reason if isinstance(error, ConnectionEnded) else None
        if reason == _TAKEN_OVER or (reason is None and self._short_connections >= _TAKEOVER_CONNECTIONS):
            return (
                f"the broker keeps closing the connection. Unless it is restarting, another client uses the id "
                f"{client_id}: stop any node that runs on a copy of this data, or remove the input and set it again "
                "with all its options"
            )
        return reason_for(error) + remedy_for(error)

    async def _transfer(self, link: Link) -> None:
        """Receive MQTT messages and store them concurrently, until the connection fails.

        Raises ExchangeFailed, OSError.
        """
        # With `session_present`, the broker says that it still has this client's subscriptions and queued messages.
        session = await self._recorder.connected(
            self._filters, resumed=link.client.session_present, is_version_5=link.is_version_5
        )
        self._one_connection = session.one_connection
        if self._interrupted_fetches >= _INTERRUPTED_FETCHES and not link.client.session_present:
            # Each try ends the session and can lose messages, so the next leader must not try again.
            await self._recorder.change_session(one_connection=True)
            self._one_connection = True
        # Reading continues while a batch is being stored. When the inbox is full, further messages wait at the broker.
        inbox = self._inbox = Inbox(self._gather_ms)
        self._protocol = link.protocol
        reading = asyncio.create_task(self._read(link, session, inbox))
        storing = asyncio.create_task(self._store(link, inbox))
        try:
            # A failed `reading` closes the inbox, which ends `storing`. Its error is raised only after the rest is
            # stored.
            await asyncio.wait([storing])
            storing.result()
            await reading
        except asyncio.CancelledError:
            await self._store_before_stopping(reading, storing, inbox)
            raise
        finally:
            self._inbox = self._protocol = None
            await cancel_and_wait(reading, storing)

    async def _store_before_stopping(
        self, reading: asyncio.Task[None], storing: asyncio.Task[None], inbox: Inbox
    ) -> None:
        # A stop must not wait for a store that is unavailable.
        self._recorder.retries = False
        if not self._context.store.leads:
            # Drop the messages of QoS 1. The broker repeats them to the next leader, which would store them again.
            inbox.drop_repeatable()
        await cancel_and_wait(reading)
        inbox.close()
        await asyncio.wait([storing], timeout=STORE_WAITING_S)
        # Only messages of QoS 0 have no packet id.
        if count := sum(not each.packet_id for each in inbox.unstored):
            _log.warning(
                "%s had to stop while %d messages of QoS 0 waited, so they may be lost: publish at QoS 1, or set "
                "`upgrade_outgoing_qos true` in mosquitto.conf",
                self._context.activity.label,
                count,
            )

    async def store_waiting(self) -> None:
        """Store the gathered messages now. If that takes too long, return while it continues."""
        if self._inbox is not None and self._gather_ms:
            with suppress(TimeoutError):
                async with asyncio.timeout(STORE_WAITING_S):
                    await self._inbox.drained()

    async def _read(self, link: Link, session: SavedSession, inbox: Inbox) -> None:
        """Subscribe, and put the received messages into `inbox`, which is closed at the end."""
        clock = self._context.clock
        discoverer = self._discoverer

        async def put(messages: list[Message]) -> None:
            # An event's own time cannot be corrected later, so a clock that may be far off must not supply it.
            if self._gather_ms and (now := clock.wall()).quality != "unknown":
                messages = [each._replace(arrived_us=now.epoch_us) for each in messages]
            for message in messages:
                self.bridges.hear(message)
            if discoverer is not None:
                previous_filters = discoverer.filters
                messages = await discoverer.read(messages)
                if discoverer.filters is not previous_filters:
                    receiver.add(discoverer.filters)  # at once, because a state often follows its description
            # `in_response` says that they came straight after acknowledgements (see `link.mark` in `_store`).
            await inbox.put(messages, in_response=link.in_response)

        receiver = Receiver(
            link,
            self._filters,
            put,
            inbox,
            shows_retain=session.shows_retain,
            changing=discoverer is not None,
        )
        checked_ms = clock.monotonic_ms()
        try:
            await self._subscribe(link, receiver, session)
            if discoverer is not None:
                await self._check_removals(receiver, discoverer)
            while True:
                while discoverer is not None and discoverer.is_due:
                    await self._follow(receiver, discoverer)
                # `waits` has what is known about the state of each bridge, which the next leader needs too.
                if session.bridges != self.bridges.waits:
                    with suppress(Unavailable):  # It is tried again, and must not end the connection.
                        await self._recorder.change_session(bridges=(waits := dict(self.bridges.waits)))
                        session = msgspec.structs.replace(session, bridges=waits)
                await receiver.receive()
                self._recorder.heard_ms = clock.epoch_ms()
                if clock.monotonic_ms() - checked_ms >= STABLE_MS:
                    checked_ms = clock.monotonic_ms()
                    if self._denied:
                        await self._retry_denied(receiver)
                    elif self._short_connections:
                        self._short_connections = 0
                        self._context.activity.succeeded()
        finally:
            inbox.close()

    async def _subscribe(self, link: Link, receiver: Receiver, session: SavedSession) -> None:
        """Bring the session's subscriptions up to date, and store what has changed since the last connection."""
        discoverer = self._discoverer
        # `session.subscribed` has the filters that the broker has granted. `session.filters` also has former ones,
        # which the broker may still have, and which `keep_only` ends below.
        subscribed = {*(session.subscribed or ())}
        if discoverer is not None:
            discoverer.connected(session.began_ms or 0, resumed=link.client.session_present)
        new_filters = [each for each in self._filters if each not in subscribed]
        # A broker that crashed may have lost the latest subscriptions, but only MQTT 5 repeats them without a replay.
        self._denied = await receiver.subscribe(self._filters if link.is_version_5 else new_filters)
        if self._is_failure(self._denied):
            self._context.activity.failed(_describe(self._denied))
        receiver.keep_only([*self._filters, *(discoverer.filters if discoverer else ())], session.filters)
        await self._recorder.subscribed(self._filters, self._denied)
        await receiver.catch_up()
        if discoverer is not None:
            # A broker may send a copy of a message for each matching filter, and the recorder drops such copies. Now
            # that the queue is empty, it must expect them only for the remaining filters, which are the argument.
            self._recorder.unsubscribed(self._filters)
            discoverer.begin_fetch()
        # The session has got every message of QoS 1 if its last fetch was completed, no filter is new, and the broker's
        # queue was too short to have overflowed.
        missed_nothing = session.fetched and not new_filters and receiver.had_short_backlog
        await self._fetch_retained(receiver, self._filters, missed_nothing=missed_nothing)

    async def _check_removals(self, receiver: Receiver, discoverer: Discoverer) -> None:
        """Remove the descriptions whose empty message the input has missed. Call this after the first fetch."""
        discoverer.fetched(receiver.retained)
        # A broker may cut a long replay short, so ask for each of them again, and for few at a time.
        missing = [] if self._denied else discoverer.missing()
        for at in range(0, len(missing), _CHECKED_AT_ONCE):
            asked = missing[at : at + _CHECKED_AT_ONCE]
            await self._fetch_retained(receiver, asked, missed_nothing=False, newer=())
            discoverer.fetched(receiver.retained)
            if gone := {*asked} & {*discoverer.missing()}:
                # Make up the empty messages that would have removed these descriptions.
                await discoverer.read([Message(topic.encode(), b"", 0) for topic in gone])
        discoverer.is_due = True

    async def _follow(self, receiver: Receiver, discoverer: Discoverer) -> None:
        """Bring the subscriptions up to date with the descriptions, and fetch the retained states that are new."""
        discoverer.is_due = False
        former_filters = {*self._filters}
        self._filters = discoverer.filters
        receiver.add(self._filters)
        unsubscribed = receiver.keep_only(self._filters)
        denied = self._denied | await receiver.added()
        self._denied = {each: denied[each] for each in self._filters if each in denied}
        if self._is_failure(self._denied):
            self._context.activity.failed(_describe(self._denied))
        await self._recorder.subscribed(self._filters, self._denied)
        if unsubscribed:
            await receiver.catch_up()
            self._recorder.unsubscribed(self._filters)
        new_filters = {*self._filters} - former_filters - self._denied.keys()
        if wanted := combined(sorted(new_filters | discoverer.take_to_fetch())):
            await receiver.catch_up()
            await self._fetch_retained(receiver, wanted, missed_nothing=False, newer=discoverer.live)
            discoverer.fetched(receiver.retained)
            # Without a second connection, the fetch has subscribed to `wanted`. The next pass drops what is not needed.
            discoverer.is_due = True
        elif not discoverer.is_due:
            # Nothing is left to fetch, so save the descriptions, and let the status show the discovery as complete.
            await discoverer.settle()

    def _is_failure(self, denied: dict[str, str]) -> bool:
        """Return whether a denial is a failure. An ACL may leave out the makes of sensors that a home lacks."""
        if self._discoverer is None or not denied:
            return bool(denied)
        # Only the standing filters of discovery may be denied, and not all of them.
        return not denied.keys() < {*STANDING}.intersection(self._filters).difference(self._own_filters)

    async def _retry_denied(self, receiver: Receiver) -> None:
        asked = [*self._denied]
        self._denied = await receiver.subscribe(asked)
        await receiver.catch_up()
        if granted := [each for each in asked if each not in self._denied]:
            await self._recorder.subscribed(self._filters, self._denied)
            await self._fetch_retained(receiver, granted, missed_nothing=False)

    async def _fetch_retained(
        self,
        receiver: Receiver,
        filters: list[str],
        *,
        missed_nothing: bool,
        newer: Collection[bytes] | None = None,
    ) -> None:
        connect = partial(open_link, self._server, None, self._largest)
        separately = not self._one_connection and self._interrupted_fetches < _INTERRUPTED_FETCHES

        async def done() -> None:
            await self._recorder.change_session(fetched=True)
            self._interrupted_fetches = 0
            self._crowded = receiver.crowded
            if not self._is_failure(self._denied) and self._short_connections < _TAKEOVER_CONNECTIONS:
                self._succeeded()

        # If messages may have been missed, save that first, so that it is still known if this fetch is interrupted.
        await self._recorder.change_session(fetched=missed_nothing)
        # The fetch counts as interrupted until `done` resets the count.
        self._interrupted_fetches += separately
        await receiver.fetch_retained(
            filters, connect if separately else None, done, missed_nothing=missed_nothing, newer=newer
        )

    async def _store(self, link: Link, inbox: Inbox) -> None:
        """Store the messages in batches and acknowledge them in order, until `inbox` is closed and empty.

        The inbox is drained even after the connection has failed, because the broker never resends QoS 0 messages.
        """
        while batch := await inbox.take():
            # The broker may not have read the latest acknowledgements, so the recorder must still recognise repeats of
            # that many earlier messages.
            stored = await self._recorder.record(batch, link.unconfirmed_acks)
            if self._discoverer is not None:
                # This saves the descriptions if the broker would never send one of them again.
                await self._discoverer.before_acknowledging(batch)
            link.acknowledge(batch)
            if self._gather_ms:
                # This ping shows which messages the acknowledgements release, so the inbox can estimate the broker's
                # limit on unacknowledged messages. Gathering more than that would only fill the broker's queue.
                link.mark()
            link.flush()
            inbox.done()
            # These events enter the status at the next call of `_succeeded`.
            self._uncounted += stored
            # A new input counts as running once it has the retained messages.
            if self._context.activity.state != "starting" and (stored or not self._is_failure(self._denied)):
                self._succeeded()

    def _succeeded(self) -> None:
        self._context.activity.succeeded(self._uncounted)
        self._uncounted = 0

    async def test(self) -> None:
        """Test connecting and subscribing.

        A separate MQTT client id is used, so the running input is not disconnected.
        """
        with _as_connector_error(), closing(await open_link(self._server)) as link:
            denied = await subscribe(link, self._filters, partial(link.receive, HINT), SubscribeOptions(1))
            if self._is_failure(denied):
                raise ConnectorError(_describe(denied))

    async def status(self) -> Counts:
        """Return the input's message counts. Topic filters that the broker denied are added to `refusals`."""
        counts = self._recorder.problems.counts
        denied = [Refusal(text, _describe({text: why})) for text, why in self._denied.items()]
        crowded = [_CROWDED] if self._crowded else []
        refusals = [*counts.refusals, *denied[:MAX_TOPICS], *crowded, *self._recorder.problems.remarks]
        counts = msgspec.structs.replace(counts, refusals=refusals, protocol=self._protocol)
        return counts if self._discoverer is None else self._discoverer.added_to(counts)

    async def remove(self) -> None:
        """End the session, so that the broker stops queueing messages for it, and forget what was discovered."""
        await forget(self._context)
        saved = (await self._recorder.session()).value
        if saved.input_id == self._context.id and saved.client_id:
            with _as_connector_error():
                (await open_link(self._server, Session(saved.client_id, persistent=False))).close()


def _describe(denied: dict[str, str]) -> str:
    listed = ", ".join(f"{text} ({why})" for text, why in denied.items())
    return f"the broker denies the subscription to {listed}: check this user's permissions at the broker"


@contextmanager
def _as_connector_error() -> Iterator[None]:
    try:
        yield
    except ExchangeFailed as error:
        raise ConnectorError(f"{error}{remedy_for(error)}") from None
