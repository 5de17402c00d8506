"""What clients and targets are told about alarms. None of it contains a secret."""

from __future__ import annotations

import msgspec

from shoal.alarms.rules import AlarmCondition
from shoal.alarms.state import Notice


class Firing(msgspec.Struct, frozen=True):
    """A stream, board or subscription for which an alarm fires, since when (RFC 3339), and what made it fire."""

    subject: str
    since: str
    message: str


class Alarm(msgspec.Struct, frozen=True):
    """An alarm. Secrets in `notify` are shown as `***`. `delivery_error` says why targets cannot be notified."""

    name: str
    condition: AlarmCondition
    for_ms: int
    notify: list[str]
    description: str
    firing: list[Firing]
    delivery_error: str | None


class AlarmList(msgspec.Struct, frozen=True):
    """All alarms, sorted by name."""

    alarms: list[Alarm]


class TargetResult(msgspec.Struct, frozen=True):
    """A target with its secrets hidden, and why it did not get the notification; null if it did."""

    target: str
    error: str | None


class AlarmTest(msgspec.Struct, frozen=True):
    """What became of a test notification."""

    results: list[TargetResult]


class Notification(Notice, frozen=True):
    """What a target gets. `text` says it all in one line."""

    store: str
    alarm: str
    description: str
    text: str
