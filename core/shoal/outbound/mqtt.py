"""An MQTT client that limits what it reads. It prefers MQTT 5 to 3.1.1."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable
from functools import partial
from math import ceil
from typing import Final, NamedTuple, cast

from paho.mqtt.client import Client, ConnectFlags
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from shoal.outbound.attempt import Attempt, ExchangeFailed, ResponseTimeout, verifying_context
from shoal.outbound.mqtt_integers import variable_integer
from shoal.outbound.urls import Server

RECEIVE_MAXIMUM: Final = 1_000
"""How many unacknowledged messages the MQTT broker may send to this client.

A high limit lets many messages be stored with one disk sync. The default of most brokers is too low for that.
"""

_NEVER_EXPIRES: Final = 0xFFFF_FFFF
_UNSUPPORTED_VERSION: Final = 0x84
_TOO_LARGE: Final = 0x95
_PUBACK: Final = 0x40
_LONGEST_HEADER: Final = 5
MESSAGE_REFUSALS: Final = ("Packet too large", "Payload format invalid")
"""The broker's reasons that blame the message itself, and not the connection or the setup."""
CLOSED_ON_PUBLISH: Final = "check that this user may publish to the topic, and check the broker's size limit"


class ConnectionEnded(ExchangeFailed):
    """The broker refused or closed the connection. `reason` is the MQTT reason code, if the broker sent one."""

    def __init__(self, message: str, reason: ReasonCode | None = None) -> None:
        super().__init__(message if reason is None else f"{message}: {str(reason).lower()}")
        self.reason = reason


def connection_lost(hint: str) -> ConnectionEnded:
    """Return the error for a connection that ended without a reason from the broker."""
    return ConnectionEnded(f"the connection to the broker was lost: {hint}")


class Session(NamedTuple):
    """An MQTT session.

    If `persistent` is true, connecting resumes the broker's saved session instead of discarding it.
    """

    client_id: str
    persistent: bool


def new_client_id() -> str:
    """Return a random MQTT client id of 23 letters and digits. A broker may refuse longer ids."""
    return f"shoal{secrets.token_hex(9)}"


class Connection(Client):
    """An MQTT client whose reads obey the time and size limits of the given `Attempt`.

    The paho library alone would accept packets of up to 256 MB. It has no public way to supply its bytes, so this class
    overrides the private methods `_sock_recv` and `_sock_send`. No other module may use a private name of paho.

    `publish_results` collects the packet id and the broker's reason code for each message that was published.
    """

    def __init__(self, version: MQTTProtocolVersion, attempt: Attempt, session: Session) -> None:
        super().__init__(
            CallbackAPIVersion.VERSION2,
            session.client_id,
            clean_session=None if version == MQTTProtocolVersion.MQTTv5 else not session.persistent,
            protocol=version,
            reconnect_on_failure=False,
            manual_ack=True,
        )
        self.max_inflight_messages = 0  # No limit here: callers enforce the broker's limit themselves.
        self.session_present = False
        self.is_fallback_in_doubt = False
        """Whether this connection has MQTT 3.1.1 although the broker has never said that it lacks MQTT 5."""
        self.broker_limits: Properties | None = None
        self.outgoing: bytearray | None = None
        self.publish_results: list[tuple[int, ReasonCode]] = []
        self._incoming = bytearray()
        self._attempt = attempt
        self._replaced_reason: ReasonCode | None = None
        self._disconnect_reasons: list[ReasonCode] = []
        self.on_publish = self._record_result
        self.on_disconnect = lambda _client, _data, flags, reason, _properties: (
            self._disconnect_reasons.extend(
                [reason] if flags.is_disconnect_packet_from_server and reason.is_failure else []
            )
        )

    def _record_result(
        self, _client: Client, _data: object, packet_id: int, reason: ReasonCode, _properties: Properties
    ) -> None:
        self.publish_results.append((packet_id, self._replaced_reason or reason))

    def read_until(self, done: Callable[[], bool], hint: str) -> None:
        """Read packets until `done()` returns true. Blocks. Raises ExchangeFailed if the connection ends first.

        `hint` is added to the error message if the broker gave no reason.
        """
        while not done():
            packet = self._read_packet(hint)
            try:
                self.handle(packet, hint)
            except ConnectionEnded:
                if not done():  # paho closes the connection on a refusal, which the caller was waiting for
                    raise

    def _read_packet(self, hint: str) -> bytes:
        if self.socket() is None:  # paho closes it when a write fails
            raise connection_lost(hint)
        header = self._read_exactly(2, hint)
        while header[-1] & 0x80:  # another byte of the length follows
            if len(header) == _LONGEST_HEADER:
                raise connection_lost(hint)
            header += self._read_exactly(1, hint)
        length, _ = variable_integer(header, 1) or (0, 0)
        return header + self._read_exactly(length, hint)

    def _read_exactly(self, size: int, hint: str) -> bytes:
        received = b""
        while len(received) < size:
            try:
                more = self._attempt.receive(cast("socket.socket", self.socket()), size - len(received))
            except OSError:
                more = b""
            if not more:
                raise connection_lost(hint)
            received += more
        return received

    def close(self) -> None:
        """Disconnect without waiting for the broker."""
        if (connection := self.socket()) is not None:
            self.disconnect()
            connection.close()

    def handle(self, packet: bytes, hint: str) -> None:
        """Process one complete MQTT packet that the caller has read.

        Raises ExchangeFailed if the connection ends. `hint` is added to the error message if the broker gave no reason.
        A caller that does its own I/O must first set `outgoing`, which collects the bytes that paho wants to send.
        """
        self._incoming[:] = packet
        self._replaced_reason = None
        if packet[0] == _PUBACK and (length := variable_integer(packet, 1)) is not None:
            # `length` is a pair: the length of the body, and the offset at which the body begins.
            body = packet[length[1] :]
            # The body is a packet id of two bytes, which a reason code may follow.
            if body[2:3] == bytes([_TOO_LARGE]):
                # Mosquitto rejects an oversized message with this reason code, which paho cannot parse in a PUBACK.
                self._incoming[:] = bytes([_PUBACK, 2]) + body[:2]
                self._replaced_reason = ReasonCode(PacketTypes.DISCONNECT, identifier=_TOO_LARGE)
        connected = True
        while connected and self._incoming:
            try:
                connected = self.loop_read() == MQTTErrorCode.MQTT_ERR_SUCCESS
            except (LookupError, ValueError):  # paho 2.1 raises these for a packet that it cannot decode
                connected = False
        if self._disconnect_reasons:
            raise ConnectionEnded("the broker closed the connection", self._disconnect_reasons[0])
        if not connected or self.socket() is None:
            raise connection_lost(hint)

    def _sock_recv(self, bufsize: int) -> bytes:
        if not self._incoming:
            raise BlockingIOError
        received = bytes(self._incoming[:bufsize])
        del self._incoming[:bufsize]
        return received

    def _sock_send(self, buf: bytes | bytearray) -> int:
        if self.outgoing is None:
            return super()._sock_send(buf)
        self.outgoing += buf
        return len(buf)


def connect(server: Server, attempt: Attempt, session: Session | None = None) -> Connection:
    """Connect to the broker and return the connection, which the caller must close. Blocks.

    MQTT 3.1.1 hides refusals. It is used only if the broker declines MQTT 5, or if MQTT 5 fails both before and after
    3.1.1 has worked. Raises ExchangeFailed, OSError.
    """
    # The default id is random, because a broker disconnects a client when another client connects with the same id.
    session = session or Session(new_client_id(), persistent=False)
    timeout_s = attempt.left_s()
    offer = partial(_connect, server, attempt, session, ceil(timeout_s))
    try:
        return offer(MQTTProtocolVersion.MQTTv5)
    # Brokers without MQTT 5 decline it with a reason code, close the connection, or ignore the CONNECT packet.
    except (ConnectionEnded, ResponseTimeout) as error:
        reason = error.reason if isinstance(error, ConnectionEnded) else None
        if reason is not None and reason.value != _UNSUPPORTED_VERSION:
            raise
    # The first try may have used up the time, so the second gets the same again.
    attempt.allow(timeout_s)
    fallback = offer(MQTTProtocolVersion.MQTTv311)
    if reason is not None:
        return fallback
    # The first offer may have met an outage that has just ended. The broker responds now, so less time suffices.
    attempt.allow(timeout_s / 4)
    try:
        connection = offer(MQTTProtocolVersion.MQTTv5)
    except (ExchangeFailed, OSError):
        fallback.is_fallback_in_doubt = True
        return fallback
    fallback.close()
    # If the broker had lost the session, the fallback has created the one that is present now.
    connection.session_present &= fallback.session_present
    return connection


def probe_version_5(server: Server, attempt: Attempt, session: Session | None) -> None:
    """Connect with MQTT 5, and disconnect again. Blocks. Raises ExchangeFailed and OSError if that fails."""
    session = session or Session(new_client_id(), persistent=False)
    _connect(server, attempt, session, ceil(attempt.left_s()), MQTTProtocolVersion.MQTTv5).close()


def _connect(
    server: Server, attempt: Attempt, session: Session, keepalive_s: int, version: MQTTProtocolVersion
) -> Connection:
    # In paho 2.1, the keepalive is also the timeout of the TLS handshake.
    reasons: list[ReasonCode] = []
    connection = Connection(version, attempt, session)
    connection.connect_timeout = attempt.left_s()

    def on_connect(
        _client: Client, _data: object, flags: ConnectFlags, reason: ReasonCode, limits: Properties | None
    ) -> None:
        connection.session_present = flags.session_present
        connection.broker_limits = limits
        reasons.append(reason)

    connection.on_connect = on_connect
    if server.user:
        connection.username_pw_set(server.user, server.password or None)
    if server.tls:
        connection.tls_set_context(verifying_context())
    if session.persistent and version == MQTTProtocolVersion.MQTTv5:
        properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
        properties.SessionExpiryInterval = _NEVER_EXPIRES
        properties.ReceiveMaximum = RECEIVE_MAXIMUM
        connection.connect(server.host, server.port, keepalive_s, clean_start=False, properties=properties)
    else:
        connection.connect(server.host, server.port, keepalive_s)
    try:
        connection.read_until(lambda: bool(reasons), "check that it runs, and the scheme and the port")
    except BaseException:
        connection.close()
        raise
    if reasons[0].is_failure:
        connection.close()
        raise ConnectionEnded("the broker refused the connection", reasons[0])
    return connection
