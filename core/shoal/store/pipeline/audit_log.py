"""Logs the commands that destroy events or progress, with what it takes to undo them. No line has an event's data."""

from __future__ import annotations

import logging
from collections import Counter
from typing import Final, Literal

import msgspec

from shoal.base.text import counted
from shoal.model.machine.commands import (
    DeleteStream,
    DeleteSubscription,
    DropStore,
    RemoveRetention,
    ResetSubscription,
    SetRetention,
)
from shoal.model.machine.head import Head
from shoal.model.machine.machine import StoreState, View
from shoal.model.machine.retention_policies import with_roll_up
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.store.common.loop import Loop, Timer
from shoal.system.log_rate_limit import AUDIT_LOGGER
from shoal.types import RetentionPolicy

LINES_PER_MINUTE: Final = 10
"""Programs may delete and scavenge all day. Beyond this many lines, those share a summary."""
NAMED_STREAMS: Final = 10
_MINUTE_S: Final = 60.0

Audited = DeleteStream | SetRetention | RemoveRetention | ResetSubscription | DeleteSubscription
Subject = Head | RetentionPolicy | SubscriptionState | StoreState | None

_log = logging.getLogger(AUDIT_LOGGER)


def subject_of(command: Audited, state: StoreState, view: View) -> Subject:
    """Return the present state of what the command changes."""
    if isinstance(command, DeleteStream):
        return view.head(command.stream_id)
    if isinstance(command, ResetSubscription | DeleteSubscription):
        return view.subscription(command.name)
    name = _policy_name(command)
    found = (with_roll_up(each, state.roll_up_ms.get(name)) for each in state.policies if each.name == name)
    return next(found, None)


def _policy_name(command: SetRetention | RemoveRetention) -> str:
    return command.policy.name if isinstance(command, SetRetention) else command.name


def _described(command: Audited | DropStore, before: Subject, after: Subject) -> str:
    if isinstance(command, DeleteStream):
        events = "no readable events"
        if isinstance(before, Head) and before.live:
            events = f"versions {before.visible_from} to {before.version}"
        return f"deleted stream {command.stream_id!r}{' permanently' if command.hard else ''}, with {events}"
    if isinstance(command, SetRetention | RemoveRetention):
        return f"changed retention policy {_policy_name(command)!r} from {_shown(before)} to {_shown(after)}"
    if isinstance(command, ResetSubscription):
        return f"reset subscription {command.name!r} from {_shown(before)} to {_shown(after)}"
    if isinstance(command, DropStore):
        return f"dropped the store at {_shown(before)}"
    return f"deleted subscription {command.name!r} at {_shown(before)}"


def _shown(subject: Subject) -> str:
    if subject is None:
        return "none"
    if isinstance(subject, SubscriptionState):
        return f"checkpoint {subject.checkpoint}"
    if isinstance(subject, StoreState):
        return f"position {subject.position}"
    fields = msgspec.structs.asdict(subject).items()
    return f"({', '.join(f'{key}={value!r}' for key, value in fields if key != 'name' and value)})"


class AuditLog:
    """The audit log of one node. Use it only on the event loop."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._minute_ends_s = float("-inf")
        self._lines = 0
        self._left_out = Counter[str]()
        self._named: dict[tuple[str, str], None] = {}
        self._summary: Timer | None = None

    def decided(self, command: Audited | DropStore, before: Subject, after: Subject) -> None:
        """Log a command, unless it has changed nothing."""
        if before == after:
            return
        what = _described(command, before, after)
        if isinstance(command, DeleteStream) and not command.hard:
            self._frequent("soft delete", command.store, command.stream_id, what)
        else:
            _log.info("store %s: %s", command.store, what)

    def scavenged(self, store: str, stream_id: str, removed: str) -> None:
        """Log what a scavenge has `removed`."""
        self._frequent("scavenge", store, stream_id, f"scavenged stream {stream_id!r}, removing {removed}")

    def _frequent(
        self, kind: Literal["soft delete", "scavenge"], store: str, stream_id: str, what: str
    ) -> None:
        if (now_s := self._loop.time()) >= self._minute_ends_s:
            self.summarise()
            self._minute_ends_s = now_s + _MINUTE_S
            self._lines = 0
        if self._lines < LINES_PER_MINUTE:
            self._lines += 1
            _log.info("store %s: %s", store, what)
            return
        self._left_out[kind] += 1
        if len(self._named) < NAMED_STREAMS:
            self._named[store, stream_id] = None
        if self._summary is None:
            self._summary = self._loop.call_later(self._minute_ends_s - now_s, self.summarise)

    def summarise(self) -> None:
        """Log the summary of this minute, if there is one. Call this before the node stops."""
        if self._summary is None:
            return
        self._summary.cancel()
        self._summary = None
        amounts = " and ".join(counted(count, f"more {kind}") for kind, count in self._left_out.items())
        streams = ", ".join(f"{stream_id!r} in {store}" for store, stream_id in self._named)
        _log.info("%s in the last minute, beginning with %s", amounts, streams)
        self._left_out.clear()
        self._named.clear()
