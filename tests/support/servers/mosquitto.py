"""A Mosquitto broker for one test. All calls block."""

from __future__ import annotations

import shutil
import socket
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import pytest
from paho.mqtt.client import CallbackAPIVersion, Client

from shoal_host.local.cluster_layout import free_ports
from tests.support.servers.process import ServerProcess

PROGRAM = shutil.which("mosquitto") or shutil.which("/usr/sbin/mosquitto")


class Mosquitto(ServerProcess):
    """A broker that allows anonymous clients. `start` takes further lines of configuration."""

    def __init__(self) -> None:
        if PROGRAM is None:
            pytest.skip("MQTT IS NOT TESTED: install Debian's mosquitto")
        super().__init__("mosquitto")
        (self.port,) = free_ports(1)
        self.url = f"mqtt://127.0.0.1:{self.port}"

    def start(self, *settings: str, first: str = "") -> None:
        """Start the broker, after killing it if it is running. `first` is a line that must precede the listener."""
        self.kill()
        lines = [f"listener {self.port} 127.0.0.1", "allow_anonymous true", "max_queued_messages 100000"]
        (self.directory / "conf").write_text(
            "\n".join([first, *lines, "set_tcp_nodelay true", *settings, ""])
        )
        self.launch([PROGRAM, "-c", "conf"], self._listens)

    def _listens(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    @contextmanager
    def _client(self) -> Iterator[Client]:
        client = Client(CallbackAPIVersion.VERSION2)
        client.connect("127.0.0.1", self.port)
        client.loop_start()
        try:
            yield client
        finally:
            client.disconnect()
            client.loop_stop()

    def publish(self, topic: str, payload: str | bytes, qos: int = 1, *, retain: bool = False) -> None:
        """Publish one message, and wait until the broker has it."""
        self.publish_all([(topic, payload)], qos, retain=retain)

    def publish_all(
        self, messages: Iterable[tuple[str, str | bytes]], qos: int = 1, *, retain: bool = False
    ) -> None:
        """Publish topics with their payloads in order, and wait until the broker has them."""
        with self._client() as client:
            for topic, payload in messages:
                sent = client.publish(topic, payload, qos, retain)
                if sent.mid % 100 == 0:
                    sent.wait_for_publish(60)
            sent.wait_for_publish(60)

    @contextmanager
    def listening(self, topic_filter: str) -> Iterator[list[tuple[str, bytes]]]:
        """Subscribe, and collect topics and payloads in a list."""
        received, subscribed = [], threading.Event()
        with self._client() as client:
            client.on_message = lambda _client, _data, message: received.append(
                (message.topic, message.payload)
            )
            client.on_subscribe = lambda *_: subscribed.set()
            client.subscribe(topic_filter, 1)
            assert subscribed.wait(60)
            yield received
