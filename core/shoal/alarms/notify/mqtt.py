"""Publishes a notification as JSON with QoS 1, using MQTT 5 or else 3.1.1. All calls block."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable
from contextlib import closing
from math import ceil
from typing import Final, cast

import msgspec
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.reasoncodes import ReasonCode

from shoal.alarms.notify.attempt import Attempt, NotDelivered, Outcome, TooLate, verifying_context
from shoal.alarms.notify.targets import Server, Topic
from shoal.alarms.views import Notification

_UNSUPPORTED_VERSION: Final = 0x84
_ABOUT_THE_MESSAGE: Final = ("Packet too large", "Payload format invalid")
_CLOSED_ON_PUBLISH: Final = "check that this user may publish to the topic, and check the broker's size limit"


class ConnectionEnded(NotDelivered):
    """The broker refused or closed the connection. `reason` is the MQTT reason code, if the broker sent one."""

    def __init__(self, message: str, reason: ReasonCode | None = None) -> None:
        super().__init__(message if reason is None else f"{message}: {str(reason).lower()}")
        self.reason = reason


class Connection(Client):
    """An MQTT client that enforces the limits of an `Attempt`. Plain paho accepts packets of up to 256 MB."""

    def __init__(self, version: MQTTProtocolVersion, attempt: Attempt) -> None:
        # Brokers must accept client ids of up to 23 letters and digits. The id is random, because a broker disconnects
        # a client when another client connects with the same id.
        client_id = f"shoal{secrets.token_hex(9)}"
        super().__init__(CallbackAPIVersion.VERSION2, client_id, protocol=version, reconnect_on_failure=False)
        self._attempt = attempt
        self._disconnect_reasons: list[ReasonCode] = []
        self.on_disconnect = lambda _client, _data, flags, reason, _properties: (
            self._disconnect_reasons.extend(
                [reason] if flags.is_disconnect_packet_from_server and reason.is_failure else []
            )
        )

    def read_until(self, done: Callable[[], bool], hint: str) -> None:
        """Read packets until `done()`. Raises NotDelivered, with `hint` if the broker disconnects without a reason."""
        while not done():
            try:
                connected = self.loop_read() == MQTTErrorCode.MQTT_ERR_SUCCESS
            except (LookupError, ValueError):  # paho 2.1 raises these for a packet that it cannot decode
                connected = False
            if self._disconnect_reasons and not done():
                raise ConnectionEnded("the broker closed the connection", self._disconnect_reasons[0])
            if not connected and not done():
                raise ConnectionEnded(f"the connection to the broker was lost: {hint}")

    def close(self) -> None:
        """Disconnect without waiting for the broker."""
        if (connection := self.socket()) is not None:
            self.disconnect()
            connection.close()

    def _sock_recv(self, bufsize: int) -> bytes:
        return self._attempt.receive(cast("socket.socket", self.socket()), bufsize)


def connect(server: Server, attempt: Attempt) -> Connection:
    """Connect to the broker and return the connection, which the caller must close.

    Raises NotDelivered, OSError.
    """
    timeout_s = attempt.left_s()
    try:
        return _connect(server, MQTTProtocolVersion.MQTTv5, attempt)
    except ConnectionEnded as error:  # many brokers without MQTT 5 close the connection without a reason code
        if error.reason is not None and error.reason.value != _UNSUPPORTED_VERSION:
            raise
    except TooLate:  # some brokers without MQTT 5 ignore the CONNECT packet that they cannot parse
        pass
    attempt.allow(timeout_s)
    return _connect(server, MQTTProtocolVersion.MQTTv311, attempt)


def _connect(server: Server, version: MQTTProtocolVersion, attempt: Attempt) -> Connection:
    reasons: list[ReasonCode] = []
    connection = Connection(version, attempt)
    connection.connect_timeout = attempt.left_s()
    connection.on_connect = lambda _client, _data, _flags, reason, _properties: reasons.append(reason)
    if server.user:
        connection.username_pw_set(server.user, server.password or None)
    if server.tls:
        connection.tls_set_context(verifying_context())
    # In paho 2.1, the keepalive is also the timeout of the TLS handshake.
    connection.connect(server.host, server.port, keepalive=ceil(attempt.left_s()))
    try:
        connection.read_until(lambda: bool(reasons), "check the scheme and the port")
    except BaseException:
        connection.close()
        raise
    if reasons[0].is_failure:
        connection.close()
        raise ConnectionEnded("the broker refused the connection", reasons[0])
    return connection


def publish(target: Topic, notification: Notification, attempt: Attempt) -> Outcome:
    """Publish a notification, and wait for the broker's acknowledgement. Raises NotDelivered, OSError."""
    reasons: list[ReasonCode] = []
    with closing(connect(target.server, attempt)) as connection:
        connection.on_publish = lambda _client, _data, _id, reason, _properties: reasons.append(reason)
        connection.publish(target.name, msgspec.json.encode(notification), qos=1)
        try:
            connection.read_until(lambda: bool(reasons), _CLOSED_ON_PUBLISH)
        except ConnectionEnded as error:
            if error.reason is None:
                raise
            reasons.append(error.reason)
    if not reasons[0].is_failure:
        return Outcome("delivered")
    name = str(reasons[0])
    problem = f"the broker refused the message for this topic: {name.lower()}"
    return Outcome("refused" if name in _ABOUT_THE_MESSAGE else "failed", problem)
