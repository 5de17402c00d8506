"""Publishes a notification as JSON to an MQTT broker, with QoS 1. It blocks."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from contextlib import closing
from math import ceil
from typing import cast

import msgspec
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode
from paho.mqtt.reasoncodes import ReasonCode

from shoal.alarms.attempt import Attempt, NotDelivered
from shoal.alarms.targets import Topic
from shoal.alarms.views import Notification


class _ClosingSocket(ssl.SSLSocket):
    """Closes itself if the handshake fails, because paho leaves it open."""

    def do_handshake(self, block: bool = False) -> None:  # noqa: FBT001, FBT002 - as in the base class
        try:
            super().do_handshake(block)
        except OSError:
            self.close()
            raise


class _LimitedClient(Client):
    """Reads within the limits of an attempt. By itself, paho accepts packets of 256 MB."""

    attempt: Attempt

    def _sock_recv(self, bufsize: int) -> bytes:
        return self.attempt.receive(cast("socket.socket", self.socket()), bufsize)

    def read_until(self, done: Callable[[], bool]) -> None:
        while not done():
            if self.loop_read() != MQTTErrorCode.MQTT_ERR_SUCCESS and not done():
                raise NotDelivered("the connection to the broker was lost: check the scheme and the port")


def publish(target: Topic, notification: Notification, attempt: Attempt) -> None:
    """Succeeds when the broker has acknowledged the message. Raises NotDelivered, OSError."""
    server = target.server
    answers: list[ReasonCode] = []
    client = _LimitedClient(CallbackAPIVersion.VERSION2, reconnect_on_failure=False)
    client.attempt = attempt
    client.connect_timeout = attempt.left_s()
    client.on_connect = lambda _client, _data, _flags, reason, _properties: answers.append(reason)
    if server.user:
        client.username_pw_set(server.user, server.password or None)
    if server.tls:
        tls = ssl.create_default_context()
        tls.sslsocket_class = _ClosingSocket
        client.tls_set_context(tls)
    client.connect(
        server.host, server.port, keepalive=ceil(attempt.left_s())
    )  # which also limits the TLS handshake
    with closing(cast("socket.socket", client.socket())):
        client.read_until(lambda: bool(answers))
        if answers[0].is_failure:
            raise NotDelivered(f"the broker refused the connection: {str(answers[0]).lower()}")
        client.read_until(client.publish(target.name, msgspec.json.encode(notification), qos=1).is_published)
        client.disconnect()
