"""Runs, updates and saves the alarms of one store, for as long as this node leads in one Raft term."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, MutableSet
from functools import partial
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from shoal.base.clock import Clock
from shoal.base.findings import Finding
from shoal.base.futures import cancel_and_wait
from shoal.errors import InvalidRequest, NotFound
from shoal.features.alarms.fields import FieldCache
from shoal.features.alarms.rules import (
    AlarmRule,
    ProblemCondition,
    ValueCondition,
    check_heartbeat,
    check_level,
    check_rule,
)
from shoal.features.alarms.state import AlarmState, decode, encode, upgrade_losses
from shoal.features.alarms.views import Alarm, AlarmList
from shoal.model.encoding.names import ALARM_COLLECTION
from shoal.model.machine.feature_levels import SEPARATE_ALARMS
from shoal.store.documents import CollectionWriter, Item, PrivateCollection
from shoal.store.leader_work import Outages
from shoal.store.local import LocalStore

if TYPE_CHECKING:
    from shoal.features.alarms.notify.outbox import SharedQueues
    from shoal.features.alarms.probes import Members
    from shoal.features.alarms.running_alarm import RunningAlarm

MAX_ALARMS: Final = 50


async def stored_rules(store: LocalStore) -> dict[str, AlarmRule]:
    """Read the rules of a store's alarms from this node's own database."""
    items = await PrivateCollection(store.private_document, ALARM_COLLECTION, SEPARATE_ALARMS).load()
    return {name: decode(*item).rule for name, item in items.items()}


class StoreAlarms:
    """The running alarms of a store. Call `start` first. `on_failure` is called if an alarm's tasks fail."""

    def __init__(
        self,
        store: LocalStore,
        members: Members,
        clock: Clock,
        on_failure: Callable[[BaseException], None],
        outages: Outages | None = None,
    ) -> None:
        self._store = store
        self._collection = PrivateCollection(store.private_document, ALARM_COLLECTION, SEPARATE_ALARMS)
        self._fields = FieldCache()
        self._members = members
        self._clock = clock
        self._outages = outages
        self._queues: SharedQueues = WeakValueDictionary()
        self._on_failure = on_failure
        self._alarms: dict[str, RunningAlarm] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._writer = CollectionWriter(self._collection, self._item)
        self._closed = False

    @property
    def current(self) -> bool:
        """Whether the store still exists, and this node has been the leader ever since it loaded the alarms."""
        return self._collection.writable

    async def start(self) -> None:
        """Load the alarms, and start to evaluate them. Raises Unavailable."""
        states = {name: decode(*item) for name, item in (await self._collection.load()).items()}
        upgrade_losses(self._store.name, states)
        for name, state in states.items():
            self._start(name, state)

    async def close(self) -> None:
        """Stop evaluating and delivering."""
        self._closed = True
        await cancel_and_wait(*self._tasks.values())  # `_ended` reports errors

    def findings(self) -> Iterator[Finding]:
        """Yield the findings of all alarms. A sensor that several of them have lost is reported once."""
        found = (each for name in sorted(self._alarms) for each in self._alarms[name].findings())
        yield from {
            each.subject if each.kind == "alarm-sensor-lost" else (each.what,): each for each in found
        }.values()

    def rules(self) -> dict[str, AlarmRule]:
        """Return the rules by name, with their secrets."""
        return {name: alarm.state.rule for name, alarm in self._alarms.items()}

    def report(self, subject: str, message: str, told: MutableSet[str]) -> None:
        """Notify through each `problem` alarm that has a target which is not in `told`, and add its targets."""
        for alarm in sorted(self._alarms.values(), key=lambda each: -len(each.state.rule.notify)):
            rule = alarm.state.rule
            if isinstance(rule.condition, ProblemCondition) and not {*rule.notify} <= told:
                alarm.report(subject, message)
                told |= {*rule.notify}

    async def save(self) -> None:
        """Save the alarms that have changed. Raises Unavailable."""
        await self._writer.save_changes()

    def list(self) -> AlarmList:
        """Return all alarms."""
        return AlarmList([self._alarms[name].view().listed() for name in sorted(self._alarms)])

    def get(self, name: str) -> RunningAlarm:
        """The alarm with this name. Raises NotFound."""
        if name not in self._alarms:
            raise NotFound(f"there is no alarm {name!r}", alarm=name)
        return self._alarms[name]

    async def set(self, name: str, rule: AlarmRule) -> Alarm:
        """Create or replace an alarm. Raises InvalidRequest, Unavailable."""
        await self._writer.save_changes()
        async with self._writer.lock:
            former = self._alarms.get(name)
            rule = check_rule(rule, () if former is None else former.state.rule.notify, self._store.limits)
            check_level(rule.condition, self._store.feature_level)
            rule = check_heartbeat(rule, former.state.rule if former else None, self._store.feature_level)
            if former is None:
                if len(self._alarms) >= MAX_ALARMS:
                    raise InvalidRequest(
                        f"a store can have at most {MAX_ALARMS} alarms: remove one first", pointer="name"
                    )
                await self._replace(name, AlarmState(rule, self._store.head, [0] * len(rule.notify)))
            elif rule != former.state.rule:
                await self._replace(name, former.state_with(rule))
            alarm = self._alarms[name]
        await alarm.until_checked()
        return alarm.view()

    async def remove(self, name: str) -> None:
        """Remove an alarm with its undelivered notifications. Raises NotFound, Unavailable."""
        await self._writer.save_changes()
        async with self._writer.lock:
            await self._replace(self.get(name).name, None)

    async def _replace(self, name: str, state: AlarmState | None) -> None:
        """Save an alarm's new state, or delete the alarm if `state` is None. Apply the change only after saving."""
        await self._writer.write({name: None if state is None else self._encode(state)})
        if name in self._alarms:
            self._alarms.pop(name).withdraw()
        if name in self._tasks:
            self._tasks.pop(name).cancel()
        if state is not None:
            self._start(name, state)

    def _start(self, name: str, state: AlarmState) -> None:
        # Imported late, so that a node without alarms never loads these modules.
        from shoal.features.alarms.probes import Sources
        from shoal.features.alarms.running_alarm import AlarmContext, RunningAlarm

        context = AlarmContext(
            Sources(self._store, self._members, self._clock, self._fields, self._outages, self._is_reporting),
            partial(self._writer.changed, name),
            self._writer.save_changes,
            lambda: self._collection.separate,
            self._queues,
        )
        alarm = self._alarms[name] = RunningAlarm(name, state, context)
        conditions = (each.state.rule.condition for each in self._alarms.values())
        self._fields.watch(each.field for each in conditions if isinstance(each, ValueCondition))
        if not self._closed:
            self._tasks[name] = asyncio.create_task(alarm.run())
            self._tasks[name].add_done_callback(self._ended)

    def _is_reporting(self, stream_id: str) -> bool:
        return any(each.is_reporting(stream_id) for each in self._alarms.values())

    def _ended(self, task: asyncio.Task[None]) -> None:
        # The tasks of a store that was dropped end with NotFound, which is not a failure.
        if not task.cancelled() and (error := task.exception()) is not None and self.current:
            self._on_failure(error)

    def _item(self, name: str) -> Item | None:
        return self._encode(self._alarms[name].state) if name in self._alarms else None

    def _encode(self, state: AlarmState) -> Item:
        return Item(*encode(state, level_2=not self._collection.separate))
