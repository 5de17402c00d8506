"""The data about alarms that clients and targets receive. It contains no secrets."""

from __future__ import annotations

import msgspec

from shoal.alarms.rules import AlarmCondition
from shoal.alarms.state import Notice


class Firing(msgspec.Struct, frozen=True):
    """A stream, node or subscription for which an alarm fires, since when (RFC 3339), and what made it fire."""

    subject: str
    since: str
    message: str


class More(msgspec.Struct, frozen=True):
    """How many subjects fire beyond those that are listed. `message` reads `and 3 more: ...`, and names the latest."""

    count: int
    message: str


class Alarm(msgspec.Struct, frozen=True):
    """An alarm. Secrets in `notify` are shown as `***`. `delivery_error` says why targets cannot be notified.

    `warning` says why the alarm may fail to fire, for example because it has seen no value. In a list, a condition
    with `equals`, or a silent one with `types`, is in `full_condition`, and `condition` lacks that field, which older
    clients would refuse.
    """

    name: str
    condition: AlarmCondition
    for_ms: int
    notify: list[str]
    description: str
    firing: list[Firing]
    delivery_error: str | None
    warning: str | None = None
    more: More | None = None
    full_condition: AlarmCondition | None = None


class AlarmList(msgspec.Struct, frozen=True):
    """All alarms, sorted by name."""

    alarms: list[Alarm]


class TargetResult(msgspec.Struct, frozen=True):
    """A target with its secrets hidden, and why it did not receive the notification; null if it did."""

    target: str
    error: str | None


class AlarmTest(msgspec.Struct, frozen=True):
    """The results of a test notification."""

    results: list[TargetResult]


class Notification(Notice, frozen=True):
    """What a target receives. `text` is a summary in one line."""

    store: str
    alarm: str
    description: str
    text: str
