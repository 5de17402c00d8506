"""Follows what Zigbee2MQTT's bridges say about themselves, because no sensor behind a dead one can report.

A bridge publishes below its *base* topic, and says `online` or `offline` on `BASE/bridge/state`. It counts as offline
once an `offline` has stood for a while, and until an `online`, an empty state or a new reading from behind it arrives.

A new `offline` must stand for `OFFLINE_MS`. One that the broker *replays* from its retained messages may be out of
date, so its wait depends on what was last known about the bridge, which `Bridges.waits` records:

- `KNOWN_OFFLINE_MS`, if it had already said `offline`.
- `STALE_OFFLINE_MS`, if it had come back without replacing the retained message.
- `OFFLINE_MS` otherwise.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from shoal.base.findings import Finding
from shoal.features.connectors.connector import ConnectorContext
from shoal.features.connectors.mqtt.discovery.rules import is_noise
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.mqtt.topics import covers
from shoal.outbound.urls import Server
from shoal.sensors.inputs import Uptime

OFFLINE_MS: Final = 20_000
"""How long an `offline` must stand before it counts, so that a brief restart is no interruption."""
KNOWN_OFFLINE_MS: Final = 10_000
"""This wait is short, so that a new leader finds a dead bridge again before the alarms call its problem solved."""
STALE_OFFLINE_MS: Final = 3_600_000
"""The wait after a replay of an `offline` that readings have contradicted. A quiet home reports about hourly."""
MAX_BRIDGES: Final = 32

_USUAL_BASE: Final = "zigbee2mqtt"
_MAX_UNLISTED: Final = 1_000
_TOPIC: Final = re.compile(rb"((?:[^/]{1,100}/)?[^/]{1,100})/bridge/(state|devices)")
_STATE: Final = re.compile(rb'(?:^|"state"\s*:\s*")(online|offline)\b')


@dataclass
class _Bridge:
    """Times are the input's uptime, so a bridge is not blamed for the time in which nobody could hear it."""

    due_ms: int | None = None
    """From when it counts as offline."""
    was_offline: bool = False
    """Whether it was offline when the input last ran. Its finding then continues for `OFFLINE_MS` without new proof."""
    back_ms: int = 0
    """When it last returned after it had counted as offline, or 0 if it never has."""
    missed_ms: int = 0
    """How long it has counted as offline in all, without an outage that still lasts."""


class Bridges:
    """The bridges that one input hears, by their base topic.

    `waits` says for each how long a replayed `offline` must stand. Save it, and give it to `add` on the next leader.
    """

    def __init__(self, context: ConnectorContext, server: Server, exclude: Iterable[str]) -> None:
        self._context = context
        self._activity = context.activity
        self._server = server
        self._exclude = exclude
        self._bridges: dict[str, _Bridge] = {}
        self._unlisted: set[str] = set()
        """The base topics that have said `offline`, but are not known to belong to Zigbee2MQTT yet."""
        self.waits: dict[str, int] = {}

    def add(self, base: str, wait_ms: int = OFFLINE_MS) -> None:
        """Watch a bridge, unless the input excludes all its topics."""
        has_room = len(self._bridges) < MAX_BRIDGES or base == _USUAL_BASE
        if (
            has_room
            and base not in self.waits
            and not any(covers(each, f"{base}/#") for each in self._exclude)
        ):
            self._bridges[base] = _Bridge(was_offline=wait_ms == KNOWN_OFFLINE_MS)
            self.waits[base] = wait_ms
            if base in self._unlisted:
                self._went(base, wait_ms)

    def hear(self, message: Message) -> None:
        """Take in any message, in the order of arrival."""
        if bridge_topic := _TOPIC.fullmatch(message.topic):
            base = bridge_topic[1].decode(errors="replace")
            # Other programs have a `bridge/state` too.
            if base == _USUAL_BASE or (
                bridge_topic[2] == b"devices" and b'"friendly_name"' in message.payload
            ):
                self.add(base)
            if bridge_topic[2] == b"state" and (
                (state := _STATE.search(message.payload)) or not message.size
            ):
                self._said(base, message, offline=state is not None and state[1] == b"offline")
        elif self._bridges and message.size and not (message.replayed or message.dup):
            topic = message.topic.decode(errors="replace")
            base = self.base_of(topic)
            # A new reading from behind a bridge contradicts the bridge's `offline`. Commands, logs and the like are
            # *noise*, and prove nothing. `is_noise` gets the topic as it would be below the usual base.
            if base and self._bridges[base].due_ms and not is_noise(_USUAL_BASE + topic.removeprefix(base)):
                self._came_back(base, STALE_OFFLINE_MS)

    def _said(self, base: str, message: Message, *, offline: bool) -> None:
        if base not in self._bridges:  # Its list of devices may follow.
            keep = offline and len(self._unlisted) < _MAX_UNLISTED
            (self._unlisted.add if keep else self._unlisted.discard)(base)
        elif not offline:
            # An `online` that is not retained may leave an old `offline` at the broker. Only with `shows_retain` does a
            # new message keep its publisher's flag, so that this can be seen.
            self._came_back(
                base, STALE_OFFLINE_MS if message.shows_retain and not message.retained else OFFLINE_MS
            )
        elif not (message.replayed and self._bridges[base].due_ms):
            self._went(base, self.waits[base] if message.replayed else OFFLINE_MS)

    def _went(self, base: str, wait_ms: int) -> None:
        """Note an `offline`, which counts after `wait_ms`, unless an earlier one counts sooner."""
        bridge = self._bridges[base]
        due_ms = self._activity.uptime_ms() + wait_ms
        bridge.due_ms = min(bridge.due_ms or due_ms, due_ms)
        self.waits[base] = wait_ms if wait_ms == STALE_OFFLINE_MS else KNOWN_OFFLINE_MS

    def _came_back(self, base: str, wait_ms: int) -> None:
        """Note that a bridge works. `wait_ms` is how long a replayed `offline` must stand from now on."""
        bridge = self._bridges[base]
        now_ms = self._activity.uptime_ms()
        if bridge.due_ms is not None and bridge.due_ms <= now_ms:
            bridge.back_ms = now_ms
            bridge.missed_ms = bridge.missed_ms + now_ms - bridge.due_ms
        bridge.due_ms = None
        bridge.was_offline = False
        self.waits[base] = wait_ms

    def base_of(self, topic: str) -> str:
        """Return the base topic of the bridge that a topic belongs to, or ""."""
        return max((each for each in self._bridges if topic.startswith(f"{each}/")), key=len, default="")

    def offline(self) -> list[str]:
        """Return the bridges that count as offline. There are none while the input itself does not work."""
        now_ms = self._activity.uptime_ms()
        return [
            base
            for base, each in self._bridges.items()
            if (each.due_ms and each.due_ms <= now_ms) or (each.was_offline and now_ms < OFFLINE_MS)
            if self._activity.state != "failing"
        ]

    def name(self, base: str) -> str:
        """Return what messages call a bridge."""
        return f"Zigbee2MQTT ({self._activity.safe(base)})"

    def _subject(self, base: str) -> str:
        return f"{self.name(base)} at {self._server.host}:{self._server.port}"

    def uptime(self, topic: str, of_input: Uptime) -> Uptime:
        """Take the outages of a topic's bridge out of the input's uptime."""
        if (bridge := self._bridges.get(base := self.base_of(topic))) is None:
            return of_input
        # `interrupted_ms` is the uptime at the last interruption. `route` names what a sensor reports through, and
        # `disconnected` the one of these that is down. While the bridge is offline, the uptime stands still.
        total_ms, interrupted_ms, disconnected, route = of_input
        if bridge.due_ms is not None and bridge.due_ms <= total_ms:
            total_ms = interrupted_ms = bridge.due_ms - bridge.missed_ms
            disconnected = disconnected or self._subject(base)
        elif bridge.back_ms:
            total_ms -= bridge.missed_ms
            interrupted_ms = max(interrupted_ms or 0, bridge.back_ms) - bridge.missed_ms
        return Uptime(total_ms, interrupted_ms, disconnected, (self._subject(base), *route))

    def finding(self, base: str) -> Finding:
        """Report a bridge as offline, in the same way for all inputs that have the broker's address."""
        host = self._server.host
        port = self._server.port
        topic = self._activity.safe(f"{base}/bridge/state")
        emptying = shlex.join(("mosquitto_pub", "-h", host, "-p", str(port), "-t", topic, "-r", "-n"))
        remedy = (
            f"Check its log and its adapter, and restart it. If it is retired, empty its state: `{emptying}`"
        )
        subject = self._subject(base)
        what = f"{subject} is offline, so its sensors cannot report"
        return Finding("connector-failing", "warning", what, remedy, subject).in_store(
            self._context.store.name
        )
