"""Probes: each checks one alarm's condition, and reports the streams, nodes or subscriptions that meet it.

The probes that read events are in `event_probes`.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from itertools import chain
from typing import Final, Generic, NamedTuple, Protocol, TypeVar

from shoal.base.clock import Clock
from shoal.base.findings import Finding
from shoal.errors import InvalidRequest, NotFound
from shoal.features.alarms.evaluation import Evaluator, Observation, short
from shoal.features.alarms.fields import FieldCache
from shoal.features.alarms.rules import AwayCondition, DiskCondition, LagCondition, ProblemCondition
from shoal.features.alarms.state import AlarmState
from shoal.model.machine.subscriptions import OUTPUT_PREFIX
from shoal.sensors.inputs import Uptime
from shoal.store.leader_work import Outages
from shoal.store.local import LocalStore
from shoal.types import Event

C = TypeVar("C")

REDISCOVERY_MS: Final = 20_000
"""How long a node that has begun to lead gets to find a known problem again, before the problem counts as over."""
_PROBLEM_CHARACTERS: Final = 1_500
_IGNORED_KINDS: Final = ("alarm-firing", "no-cluster", "no-quorum", "no-leader")
"""Alarms notify by themselves. And since a leader runs them, a member that knows of none has only just started."""


class Members(Protocol):
    """The members of the cluster, including the leader, as the leader sees them."""

    def responding(self) -> Mapping[str, bool]:
        """Map each member's node id to whether the member responds."""

    async def disk_percent(self, node_id: str) -> float | None:
        """Return the percentage of a member's disk that is used, or None if the member does not respond."""

    async def findings(self, node_id: str) -> Sequence[Finding] | None:
        """Return the findings of a member, or None if the member does not respond."""

    async def can_write(self) -> bool:
        """Return whether appends would be accepted, as far as that shows without a write."""

    async def input_uptime(self, store: str, event: Event) -> Uptime | None:
        """Return the uptime of the leader's input that stores such events, if there is one."""


class Sources(NamedTuple):
    """The data sources of probes."""

    store: LocalStore
    members: Members
    clock: Clock
    fields: FieldCache
    outages: Outages | None = None


class Probe(ABC, Generic[C]):
    """Measures the values that one alarm depends on, and passes them to `evaluator`.

    `position` is the position of the last event that the probe has processed.
    """

    interval_s = 1.0
    scanning = False
    """Whether the probe is still scanning the alarm's subjects, and so has not checked all of them yet."""

    def __init__(self, condition: C, state: AlarmState, sources: Sources) -> None:
        self._condition = condition
        self._store, self._members, self._clock = sources.store, sources.members, sources.clock
        self._fields, self._outages = sources.fields, sources.outages
        self._now_ms = self._clock.monotonic_ms
        self.position = state.position
        self.warning: str | None = None
        """Set if the alarm's condition cannot be checked as intended, for example because no event has its field."""
        self._stored_since_us = dict(state.pending)
        self._stored_since_ms = self._stored_waits()
        self.evaluator = Evaluator(state.rule.for_ms, state.firing, self._stored_since_ms, state.overflow)

    @property
    def waiting_since_ms(self) -> dict[str, int]:
        """Map each alarm subject that is pending to the time when it began to meet the alarm's condition.

        A subject is pending while it meets the condition but the alarm has not fired for it yet.
        """
        return self.evaluator.waiting_since_ms

    def backdate(self, first_check_ms: int) -> None:
        """Restore from saved timestamps how long each alarm condition has held. Call this once the clock is set.

        Only conditions that have held since the alarm's first check, at `first_check_ms`, are affected.
        """
        for name, since_ms in self._stored_waits().items():
            self.evaluator.backdate(name, since_ms, first_check_ms)

    def _stored_waits(self) -> dict[str, int]:
        now_ms, now_us = self._now_ms(), self._clock.wall().epoch_us
        return {
            name: now_ms - max(0, now_us - at_us) // 1_000 for name, at_us in self._stored_since_us.items()
        }

    @abstractmethod
    async def poll(self) -> None:
        """Pass new observations to the evaluator. Raises ShoalError if the store cannot be read."""

    def _observe_now(self, subject: str, predicate: str, *, holds: bool) -> None:
        self.evaluator.observe(Observation(subject, holds, f"{short(subject)} {predicate}", self._now_ms()))

    def _clear_all_but(self, subjects: Collection[str], predicate: str) -> None:
        for subject in self.evaluator.holding:
            if subject not in subjects:
                self._observe_now(subject, predicate, holds=False)


class AwayProbe(Probe[AwayCondition]):
    """Checks for cluster members that do not respond to the leader."""

    async def poll(self) -> None:
        members = self._members.responding()
        self.warning = None if len(members) > 1 else "cannot fire: there is no other member to watch"
        for node_id, responds in members.items():
            self._observe_now(
                node_id, "responds again" if responds else "does not respond", holds=not responds
            )
        self._clear_all_but(members, "has left the cluster")


class DiskProbe(Probe[DiskCondition]):
    """Asks each member how full its disk is, and this node whether its data is damaged.

    The other members need not be asked about damage, because they stop and repair themselves.
    """

    interval_s = 10.0

    async def poll(self) -> None:
        members = self._members.responding()
        used = await asyncio.gather(*map(self._members.disk_percent, members))
        missing = [node_id for node_id, percent in zip(members, used, strict=True) if percent is None]
        self.warning = f"could not check the disk of {', '.join(missing)}" if missing else None
        damage = self._store.node_damage()
        for node_id, percent in zip(members, used, strict=True):
            if node_id in damage:
                self._observe_now(node_id, f"needs `shoal salvage`, because {damage[node_id]}", holds=True)
            elif percent is not None:
                self._observe_now(
                    node_id, f"uses {percent:.1f} % of its disk", holds=percent > self._condition.above
                )
        self._clear_all_but(members, "has left the cluster")


class ProblemProbe(Probe[ProblemCondition]):
    """Asks each member for its findings.

    A subject has the finding's level and not its words. So a warning that becomes critical notifies again, and a
    changing number does not.
    """

    interval_s = 5.0

    def __init__(self, condition: ProblemCondition, state: AlarmState, sources: Sources) -> None:
        super().__init__(condition, state, sources)
        self._inherited = set(state.firing)
        self._began_ms = self._now_ms()

    async def poll(self) -> None:
        members = self._members.responding()
        reports = await asyncio.gather(*map(self._members.findings, members))
        missing = [node_id for node_id, found in zip(members, reports, strict=True) if found is None]
        self.warning = f"could not check {', '.join(missing)}" if missing else None
        unknown = tuple(f" on {node_id}" for node_id in missing)
        lasting = {subject for subject in self.evaluator.holding if subject.endswith(unknown)}
        levels = {"critical", "warning"} if self._condition.warnings else {"critical"}
        for each in chain(*filter(None, reports)):
            if each.level in levels and each.kind not in _IGNORED_KINDS:
                node_id = each.data.get("node")
                name = " ".join(filter(None, (each.cause, node_id and f"on {node_id}")))
                subject, message = f"{each.level}: {name}", f"{node_id}: {each}" if node_id else str(each)
                self.evaluator.observe(
                    Observation(
                        subject, holds=True, message=message[:_PROBLEM_CHARACTERS], at_ms=self._now_ms()
                    )
                )
                lasting |= {subject, f"warning: {name}"}  # a warning that has got worse is not over
        self._inherited -= lasting
        if self._now_ms() - self._began_ms < REDISCOVERY_MS:
            lasting |= self._inherited
        self._clear_all_but(lasting, "is no longer found")


class LagProbe(Probe[LagCondition]):
    """Checks the lag of the named subscription. If no subscription has that name, checks the output with that name."""

    async def poll(self) -> None:
        name = self._condition.subscription
        subscriptions = self._store.subscriptions
        try:
            stats = await subscriptions.stats(
                name if await subscriptions.exists(name) else OUTPUT_PREFIX + name
            )
        except (NotFound, InvalidRequest):
            # InvalidRequest means that adding OUTPUT_PREFIX made the name too long.
            self.warning = f"there is no subscription {short(name)}"
            self._observe_now(name, "does not exist as a subscription", holds=True)
        else:
            self.warning = None
            counted, above = stats.lag - stats.uncounted, self._condition.above
            # The exact lag is unknown, but lies between `counted` and `stats.lag`. Report only if both bounds are on
            # the same side of the threshold.
            if counted > above or stats.lag <= above:
                self._observe_now(name, f"is {counted:,} events behind", holds=counted > above)
