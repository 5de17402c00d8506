"""One alarm on the leader: a task that judges it, and a task for each target that delivers its notifications."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import NamedTuple
from uuid import uuid4

import msgspec

from shoal.alarms.judging import Observation
from shoal.alarms.outbox import Outbox, Source
from shoal.alarms.probes import Boards, Sources, make_probe
from shoal.alarms.rules import AlarmRule, describe
from shoal.alarms.state import MAX_WAITING, AlarmState, Notice, Status
from shoal.alarms.targets import hide_secrets
from shoal.alarms.views import Alarm, AlarmTest, Firing, Notification
from shoal.base.clock import Clock
from shoal.errors import NotFound, ShoalError
from shoal.store.local import LocalStore
from shoal.types import timestamp

_log = logging.getLogger("shoal.alarms")


class Surroundings(NamedTuple):
    """What an alarm works with. `changed` says that its state has changed, and `save` makes all changes durable."""

    store: LocalStore
    boards: Boards
    clock: Clock
    changed: Callable[[], None]
    save: Callable[[], Awaitable[None]]


class RunningAlarm:
    """An alarm with one rule. A change of the rule makes a new one."""

    def __init__(self, name: str, state: AlarmState, surroundings: Surroundings) -> None:
        self.name = name
        self.state = state
        self._store, self._boards, self._clock, self._changed, self._save = surroundings
        self._outbox = Outbox(Source(name, state, self._notification, self._changed, self._save))

    def view(self) -> Alarm:
        """The alarm as clients see it."""
        rule = self.state.rule
        targets = [hide_secrets(url) for url in rule.notify]
        firing = [Firing(name, each.since, each.message) for name, each in sorted(self.state.firing.items())]
        return Alarm(
            self.name, rule.condition, rule.for_ms, targets, describe(rule), firing, self._outbox.error
        )

    def state_with(self, rule: AlarmRule) -> AlarmState:
        """The state from which another rule continues. What fired under another condition is over."""
        state = self.state.with_rule(rule)
        if rule.condition != self.state.rule.condition:
            state.position = self._store.head
            for subject in self.state.firing:
                state.record(self._notice("over", subject, "the condition of the alarm was changed"))
        return state

    async def test(self) -> AlarmTest:
        """Send a test notification to all targets, once."""
        return await self._outbox.test(self._notice("test", "", "this is a test"))

    async def run(self) -> None:
        """Judge and deliver until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_judging())
            tasks.create_task(self._outbox.run())

    async def _keep_judging(self) -> None:
        probe = make_probe(self.state, Sources(self._store, self._boards, self._clock))
        failing = False
        while True:
            try:
                await probe.look()
                self.state.position = probe.position  # no change worth a write: it is saved with the next one
                for change in probe.judge.changes(self._clock.monotonic_ms()):
                    self._record(change)
                await self._save()
            except NotFound:  # the store was dropped
                raise
            except (ShoalError, OSError) as error:  # must not stop the other alarms
                if not failing:
                    _log.warning("alarm %r cannot be judged, and keeps trying: %s", self.name, error)
                failing = True
            else:
                failing = False
            await asyncio.sleep(probe.interval_s)

    def _record(self, change: Observation) -> None:
        notice = self._notice("firing" if change.holds else "over", change.subject, change.message)
        _log.info("%s", self._notification(notice).text)
        if MAX_WAITING in self.state.waiting:
            _log.warning("alarm %r drops its oldest undelivered notification: check its targets", self.name)
        self.state.record(notice, change.version)
        self._changed()
        self._outbox.wake()

    def _notice(self, status: Status, subject: str, message: str) -> Notice:
        return Notice(str(uuid4()), status, subject, message, timestamp(self._clock.wall().epoch_us))

    def _notification(self, notice: Notice) -> Notification:
        text = f"[{notice.state}] {self.name}: {notice.message}"
        return Notification(
            **msgspec.structs.asdict(notice),
            store=self._store.name,
            alarm=self.name,
            description=describe(self.state.rule),
            text="".join(character if character.isprintable() else " " for character in text),
        )
