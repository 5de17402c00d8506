"""The output connector for MQTT, which publishes each event to a broker as JSON at QoS 1."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final
from urllib.parse import quote, unquote, urlsplit

import msgspec
from paho.mqtt.reasoncodes import ReasonCode

from shoal.base.futures import cancel_and_wait
from shoal.base.portable.sockets import reset_at_close
from shoal.base.silence import moved, uses
from shoal.features.connectors.definitions import PORTS
from shoal.features.connectors.mqtt.link import Link, open_link, remedy_for
from shoal.features.connectors.mqtt.mapping import origin_of
from shoal.features.connectors.mqtt.topics import PLACEHOLDER, check_template
from shoal.features.connectors.outputs.delivery import begin_attempt
from shoal.features.connectors.outputs.target import Origin, Outage, Refused, Suspect, WrongSetup
from shoal.model import event_json
from shoal.outbound.attempt import ExchangeFailed
from shoal.outbound.mqtt import CLOSED_ON_PUBLISH, MESSAGE_REFUSALS, ConnectionEnded
from shoal.outbound.urls import parse_server
from shoal.types import JSON, Event

_WINDOW: Final = 20
"""The maximum number of unacknowledged messages in flight, if the broker announces no limit of its own."""
_MAX_TOPIC_LEVELS: Final = 200
"""The maximum number of levels in a topic. Mosquitto disconnects a client that exceeds it."""
_NONCHARACTERS: Final = "".join(chr(plane << 16 | low) for plane in range(17) for low in (0xFFFE, 0xFFFF))
_NOT_IN_TOPICS: Final = re.compile(f"[+#\0-\x1f\x7f-\x9f\ufdd0-\ufdef{_NONCHARACTERS}]")
_RULES: Final = (
    "Not authorized",
    "Topic name invalid",
    "Malformed packet",
    "Protocol error",
    "Implementation specific error",
    "Unspecified error",
)
"""The reasons that may come from a broker's own rules, such as an ACL, which can refuse some messages or all."""
_SENT_IN_DOUBT: Final = (
    "events were sent after a failed handshake had forced the older protocol, so the broker may have dropped some "
    "without saying so: see the broker's log"
)


class _Disconnected(Exception):
    """The broker ended the connection, as some brokers do to refuse a message."""


class _Published(event_json.RecordedEvent, frozen=True):
    """An event as it is published. By `origin`, an input of the same store recognises it, and does not store it."""

    origin: str = ""


# This is a `Target`. `send` returns the reason for each refused event by its position, and has delivered the others.
# Its exceptions tell the output what is to blame:
#
# - `Outage` and `WrongSetup` blame no event. An outage ends by itself, whereas a wrong setup needs an operator.
# - `Refused` blames an unknown event of the batch. The output halves the batch until it finds the event, and parks it.
# - `Suspect` blames either events or the setup, so the output parks the events only if the broker accepts others.
class MqttBroker:
    """Publishes to `mqtt(s)://HOST/TEMPLATE`. The constructor raises ValueError for a wrong URL."""

    def __init__(self, url: str, origin: Origin, warn: Callable[[str], None]) -> None:
        self._server = parse_server(url, PORTS["output"])
        parts = urlsplit(url)
        self._template = unquote(parts.path[1:]) or "shoal/{stream_id}"
        if parts.query or _NOT_IN_TOPICS.search(self._template):
            raise ValueError("write mqtt://HOST/TOPIC, with a topic that has no wildcards")
        check_template(self._template, ("store", "stream_id", "event_type"))
        self._store = origin.store
        self._origin = origin_of(origin.store, origin.history)
        self._warn = warn
        self._link: Link | None = None
        self._idling: list[asyncio.Task[None]] = []
        self._in_flight: dict[int, Event] = {}
        """The events that the broker has not acknowledged, by packet id."""

    @property
    def protocol(self) -> str | None:
        """The protocol of the connection, if there is one."""
        return self._link.protocol if self._link else None

    async def connect(self) -> None:
        with _as_target_error():
            self._link = await open_link(self._server)
        self._idling = [asyncio.create_task(self._read_while_idle())]

    async def _read_while_idle(self) -> None:
        """Read the responses to pings, which would otherwise pile up. Drop the link if it ends."""
        if (link := self._link) is not None:
            with suppress(ExchangeFailed, OSError):  # The next batch connects again, and reports an outage.
                while True:
                    await link.receive("")
            link.close()
            self._link = None

    async def send(self, events: Sequence[Event]) -> Mapping[int, str]:
        await cancel_and_wait(*self._idling)
        try:
            # Any outage begins with a disconnection, so only a repetition casts suspicion on a message.
            with suppress(_Disconnected):
                return await self._publish(events)
            return await self._publish(events)
        except _Disconnected as error:
            raise Suspect(str(error)) from None
        finally:
            self._idling = [asyncio.create_task(self._read_while_idle())]

    async def _publish(self, events: Sequence[Event]) -> Mapping[int, str]:
        """Publish the events, on a new connection if the broker has ended the previous one."""
        with _as_target_error():
            link = self._link = self._link or await open_link(self._server)
        if link.client.is_fallback_in_doubt:
            self._warn(_SENT_IN_DOUBT)
        first_suspect_refusal = None
        refused: dict[int, str] = {}
        waiting = deque(events)
        in_flight = self._in_flight = {}
        responses = link.client.publish_results
        responses.clear()
        while waiting or in_flight:
            # A broker may allow up to 65,535 messages in flight. The cap bounds how many the client holds in memory.
            while waiting and len(in_flight) < min(link.limit("ReceiveMaximum", _WINDOW), 1_000):
                begin_attempt()
                event = waiting.popleft()
                try:
                    topic = self._topic(event)
                    payload = self._payload(event)
                except (ValueError, TypeError, OverflowError, RecursionError) as error:
                    refused[event.position] = f"the event cannot be written as JSON: {error}"
                    continue
                if problem := _problem(topic, payload, link):
                    refused[event.position] = problem
                else:
                    in_flight[link.client.publish(topic, payload, qos=1).mid] = event
            link.flush()
            if in_flight:
                await self._receive(link)
            while responses:
                moved()
                packet_id, reason = responses.pop(0)
                event = in_flight.pop(packet_id)
                if reason.is_failure:
                    refused[event.position] = _refusal(reason, self._topic(event))
                    # This is one of `_RULES`, so it is in doubt whether the event or the setup is at fault.
                    if str(reason) not in MESSAGE_REFUSALS:
                        first_suspect_refusal = first_suspect_refusal or refused[event.position]
        if first_suspect_refusal is not None:
            raise Suspect(first_suspect_refusal, refused)
        return refused

    async def _receive(self, link: Link) -> None:
        with _as_target_error():
            try:
                uses(link.socket)
                await link.receive(CLOSED_ON_PUBLISH)
                # Restart the kernel's count. Otherwise a broker that responds only to pings would never time out.
                uses(None)
            except ConnectionEnded as error:
                link.close()
                self._link = None
                if str(error.reason) in MESSAGE_REFUSALS:
                    raise Refused(str(error)) from None
                if error.reason is None or str(error.reason) in _RULES:
                    raise _Disconnected(str(error)) from None
                raise

    def _topic(self, event: Event) -> str:
        values = {"store": self._store, "stream_id": event.stream_id, "event_type": event.event_type}
        topic = PLACEHOLDER.sub(lambda found: values[found[1]], self._template)
        if topic[0] == "$" != self._template[0]:  # topics that begin with "$" are reserved for the broker
            topic = f"%24{topic[1:]}"
        return _NOT_IN_TOPICS.sub(lambda found: quote(found[0]), topic)

    def _payload(self, event: Event) -> bytes:
        return msgspec.json.encode(
            event_json.event_as(partial(_Published, origin=self._origin), event, JSON, timed=True)
        )

    async def close(self) -> None:
        for task in self._idling:
            task.cancel()
        if self._link is not None:
            if self._in_flight:
                reset_at_close(self._link.socket)
            self._link.close()
            self._link = None


def _problem(topic: str, payload: bytes, link: Link) -> str | None:
    """Return why the MQTT broker would refuse this message and disconnect, or None if the message is acceptable."""
    topic_bytes = len(topic.encode())
    # A packet adds up to 5 bytes of header, 2 for the topic's length, 2 for its id and 1 for its empty properties.
    size = topic_bytes + len(payload) + 10
    limit = link.limit("MaximumPacketSize", 1 << 28)
    if size > limit:
        return f"the message has {size} bytes, but the broker accepts at most {limit}"
    if topic.count("/") >= _MAX_TOPIC_LEVELS or topic_bytes > 0xFFFF:
        return "the topic is too long, or has too many levels"
    return None


def _refusal(reason: ReasonCode, topic: str) -> str:
    """Return an error text if the broker may have refused a message because of its content or topic name.

    If the broker refused it for any other reason, raise Outage.
    """
    text = f"the broker refused a message for the topic {topic}: {str(reason).lower()}"
    if str(reason) == "Not authorized":
        return f"{text}; allow this user to publish there"
    if str(reason) not in (*MESSAGE_REFUSALS, *_RULES):
        raise Outage(text)
    return text


@contextmanager
def _as_target_error() -> Iterator[None]:
    try:
        yield
    except ExchangeFailed as error:
        remedy = remedy_for(error)
        raise (WrongSetup if remedy else Outage)(f"{error}{remedy}") from None
