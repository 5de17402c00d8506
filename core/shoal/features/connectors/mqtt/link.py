"""Runs a connection of the MQTT client on the event loop, with keep-alive."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final, cast

from paho.mqtt.enums import MQTTProtocolVersion
from paho.mqtt.reasoncodes import ReasonCode

from shoal.base.backoff import backoff
from shoal.base.silence import moved, unless_silent, uses
from shoal.features.connectors.mqtt.packets import Message, PacketReader
from shoal.outbound.attempt import TIMED_OUT, Attempt, ExchangeFailed, ResponseTimeout
from shoal.outbound.mqtt import (
    Connection,
    ConnectionEnded,
    Session,
    connect,
    connection_lost,
    probe_version_5,
)
from shoal.outbound.urls import Server

SILENCE_S = 30.0
"""A broker counts as unreachable if, for this long, it neither responds to pings nor takes more of a long message."""
FIRST_OFFER_S = 5.0
"""A link with MQTT 3.1.1 offers MQTT 5 again after this time, and then ever more rarely, but at least hourly."""

# Until a ping confirms that the broker has read an acknowledgement, the broker may repeat the message. To recognise it,
# an input saves a few bytes about each such message with every batch that it stores. More frequent pings would avoid
# those bytes, but each response wakes the process.
_ACKS_PER_PING: Final = 8
_PING: Final = b"\xc0\0"
_PONG: Final = b"\xd0\0"
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Link:
    """An open connection. The methods of `client` only queue packets, which `flush` then sends."""

    def __init__(
        self, client: Connection, max_payload_bytes: int, server: Server, session: Session | None
    ) -> None:
        self.client = client
        self.is_version_5 = client.protocol == MQTTProtocolVersion.MQTTv5
        self.protocol = "MQTT 5" if self.is_version_5 else "MQTT 3.1.1"
        self._outgoing = client.outgoing = bytearray()
        self.socket = cast("socket.socket", client.socket())
        self.socket.setblocking(False)  # noqa: FBT003
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = PacketReader(max_payload_bytes, has_properties=self.is_version_5)
        self._ended: ExchangeFailed | None = None
        self._loop = asyncio.get_running_loop()
        self._readable: asyncio.Future[None] | None = None
        """What `receive` waits for or last waited for, or None if the event loop does not watch the socket."""
        self._is_blocked = False
        client.on_socket_close = self._unwatch
        # `_pings` and `_pongs` count the pings and their responses, which come in order. `_awaited` and `_marked` are
        # the numbers of the pings that `ping` and `mark` sent last.
        self._pings = self._pongs = self._awaited = self._marked = 0
        # A broker reads packets in order, so its response to a ping confirms the acknowledgements before that ping.
        # `_acks_before` counts them for each ping in flight, by the ping's number, and `_acks_since_ping` the others.
        self._acks_before: dict[int, int] = {}
        self._acks_since_ping = 0
        self.in_response = False
        """Whether the latest messages arrived within one round trip after `mark`."""
        self.granted: dict[int | None, list[ReasonCode]] = {}
        """The broker's responses to requests to subscribe, by packet id."""
        client.on_subscribe = lambda _client, _data, number, reasons, _: self.granted.update(
            {number: reasons}
        )
        self._keep_alive()
        self._offering = asyncio.create_task(self._end_for_version_5(server, session))

    async def _end_for_version_5(self, server: Server, session: Session | None) -> None:
        """End a connection of MQTT 3.1.1 once the broker accepts MQTT 5, so that the caller connects again."""
        for offers in () if self.is_version_5 else count(1):
            await asyncio.sleep(backoff(offers, FIRST_OFFER_S, 3_600))
            attempt = Attempt()
            with suppress(ExchangeFailed, OSError):
                # Some brokers allow each user only one session, so another client id would discard this link's session.
                await attempt.run_in_thread(partial(probe_version_5, server, attempt, session))
                # The method of a TLS socket would also end the decryption of the bytes that are still unread.
                socket.socket.shutdown(self.socket, socket.SHUT_RDWR)
                return

    def ping(self) -> None:
        """Send a ping. `awaits_pong` is true until `receive` has read the response."""
        self._send_ping()
        self._awaited = self._pings

    @property
    def awaits_pong(self) -> bool:
        """Whether the broker has yet to respond to the last call of `ping`."""
        return self._pongs < self._awaited

    def mark(self) -> None:
        """Send the queued packets and a ping. Until its response, `receive` sets `in_response` for what it returns."""
        # An input calls this after acknowledging a batch. Messages that arrive before the response were probably held
        # back for those acknowledgements, which shows how many unacknowledged messages the broker allows.
        self._send_ping()
        self._marked = self._pings

    def acknowledge(self, messages: Iterable[Message]) -> None:
        """Queue the acknowledgements of the messages of QoS 1, and now and then a ping that confirms them."""
        for message in messages:
            if message.packet_id:
                self.client.ack(message.packet_id, 1)
                self._acks_since_ping += 1
        if self._acks_since_ping >= _ACKS_PER_PING:
            self._send_ping()

    @property
    def unconfirmed_acks(self) -> int:
        """How many of the latest acknowledgements the broker may not have read."""
        return sum(self._acks_before.values()) + self._acks_since_ping

    def _send_ping(self) -> None:
        self._pings += 1
        self._acks_before[self._pings] = self._acks_since_ping
        self._acks_since_ping = 0
        self._outgoing += _PING
        self.flush()

    def limit(self, name: str, default: int) -> int:
        """Return a limit that the broker has announced, by the name of its MQTT 5 property."""
        return getattr(self.client.broker_limits, name, None) or default

    async def receive(self, hint: str) -> list[Message]:
        """Wait for data from the MQTT broker, and return the published messages in it.

        Other packets, such as acknowledgements, are passed to `self.client`. Raises ExchangeFailed and OSError. If the
        broker disconnects without giving a reason, the error message includes `hint`.
        """
        if self._ended is not None:
            raise self._ended
        await asyncio.sleep(0)  # a fast broker must not keep other tasks from running
        while (received := self._read()) is None:
            if self._readable is None:
                self._loop.add_reader(self.socket.fileno(), self._on_readable)
            self._readable = self._loop.create_future()
            try:
                async with unless_silent(SILENCE_S):
                    uses(self.socket)
                    await self._readable
            except TimeoutError:
                raise ResponseTimeout(TIMED_OUT) from None
        if not received:
            raise connection_lost(hint)
        messages = []
        self.in_response = self._pongs < self._marked
        try:
            for packet in self._reader.feed(received):
                if isinstance(packet, Message):
                    messages.append(packet)
                else:
                    if packet == _PONG:
                        self._pongs += 1
                        self._acks_before.pop(self._pongs, None)
                    self.client.handle(packet, hint)
        except ExchangeFailed as error:
            if not messages:
                raise
            # Raise the error on the next call, so that the messages already received are not lost.
            self._ended = error
        return messages

    def _on_readable(self) -> None:
        """Wake `receive`, or stop watching the socket if `receive` is not waiting."""
        # The socket stays watched between calls of `receive`, because registering it again costs eight system calls.
        # But data that nobody reads would make the event loop call this method without end.
        if self._readable is None or self._readable.done():
            self._stop_reading()
        else:
            self._readable.set_result(None)

    def _read(self) -> bytes | None:
        try:
            return self.socket.recv(1 << 16)
        except _WOULD_BLOCK:
            return None
        except ConnectionError:
            return b""

    def flush(self) -> None:
        """Send the queued packets, and continue in the background if the socket is full."""
        if self.socket.fileno() < 0:
            return
        try:
            while self._outgoing:
                del self._outgoing[: self.socket.send(self._outgoing[: 1 << 16])]
                if self._is_blocked:  # the broker has made room
                    moved()
        except _WOULD_BLOCK:
            self._loop.add_writer(self.socket.fileno(), self.flush)
            self._is_blocked = True
            return
        except OSError:
            # Do not raise here. `receive` will report the failure, after reading any disconnect reason that the broker
            # sent.
            self._outgoing.clear()
        self._stop_writing()

    def _stop_reading(self) -> None:
        if self._readable is not None:
            self._readable = None
            self._loop.remove_reader(self.socket.fileno())

    def _stop_writing(self) -> None:
        if self._is_blocked:
            self._is_blocked = False
            self._loop.remove_writer(self.socket.fileno())

    def _unwatch(self, *_: object) -> None:
        """Call this before the socket closes, because another socket may then get its descriptor."""
        self._stop_reading()
        self._stop_writing()

    def _keep_alive(self) -> None:
        """Ping the broker regularly, so that it keeps the connection open while this client waits for a slow store."""
        if not self._outgoing:
            self._send_ping()
        # Cap the broker's keep-alive at SILENCE_S. With rarer pings, `receive` would take an idle connection for a dead
        # one.
        keepalive_s = min(self.limit("ServerKeepAlive", self.client.keepalive), SILENCE_S)
        self._timer = self._loop.call_later(keepalive_s / 2, self._keep_alive)

    def close(self) -> None:
        """Disconnect without waiting for the broker."""
        self._timer.cancel()
        self._offering.cancel()
        self._unwatch()
        with suppress(OSError):
            self.socket.send(self._outgoing + b"\xe0\0")  # DISCONNECT
        self.client.close()


async def open_link(server: Server, session: Session | None = None, max_payload_bytes: int = 0) -> Link:
    """Connect to a broker. The caller must close the link. Raises ExchangeFailed, OSError."""
    attempt = Attempt()
    client = await attempt.run_in_thread(lambda: connect(server, attempt, session), discard=Connection.close)
    return Link(client, max_payload_bytes, server, session)


def remedy_for(error: Exception) -> str:
    """Return advice to append to the error message if the broker refused the login, and otherwise ""."""
    refused = isinstance(error, ConnectionEnded) and str(error.reason) in {
        "Not authorized",
        "Bad user name or password",
    }
    return "; check the user and the password" if refused else ""
