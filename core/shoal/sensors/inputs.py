"""What the connectors tell the alarms about the input through which a sensor reports."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from shoal.types import Event


class Uptime(NamedTuple):
    """How long an input has been connected in all, now and when it was last interrupted, if it ever was.

    `disconnected` names what is not connected at the moment, such as `input home` or `Zigbee2MQTT (zigbee2mqtt)`.
    For a sensor behind a bridge, the time in which the bridge counts as offline is an interruption too.
    """

    total_ms: int
    interrupted_ms: int | None
    disconnected: str | None


class Inputs(NamedTuple):
    """`uptime` takes a store's name and an event, and returns None unless one of its inputs stores such events."""

    uptime: Callable[[str, Event], Awaitable[Uptime | None]]
