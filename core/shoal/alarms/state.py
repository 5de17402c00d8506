"""What is stored of alarms: their rules, what fires, and the notifications that wait for delivery."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from shoal.alarms.rules import AlarmRule
from shoal.alarms.targets import hide_secrets

MAX_WAITING: Final = 200
"""How many notifications of one alarm wait. Beyond that, the oldest are dropped."""

Status = Literal["firing", "over", "test"]


class Notice(msgspec.Struct, frozen=True):
    """The part of a notification that is stored. Its `id` is the same in every attempt, and for every target."""

    id: str
    state: Status
    subject: str
    message: str
    time: str


class Incident(msgspec.Struct, frozen=True):
    """Since when and why a subject fires. For `version`, see Observation."""

    since: str
    message: str
    version: int | None


class AlarmState(msgspec.Struct):
    """One alarm. Events up to `position` have been judged.

    `waiting` says for each target of the rule how many notices at the end of `outbox` it has not got yet.
    """

    rule: AlarmRule
    position: int
    waiting: list[int]
    outbox: list[Notice] = []
    firing: dict[str, Incident] = {}

    def record(self, notice: Notice, version: int | None = None) -> None:
        """Record that a subject fires or is over, and queue the notice for every target."""
        if notice.state == "firing":
            self.firing[notice.subject] = Incident(notice.time, notice.message, version)
        else:
            del self.firing[notice.subject]
        self.outbox.append(notice)
        self.waiting = [min(count + 1, MAX_WAITING) for count in self.waiting]
        self._trim()

    def waiting_for(self, target: int) -> list[Notice]:
        """The notices that the target with this index has not got, oldest first."""
        return self.outbox[len(self.outbox) - self.waiting[target] :]

    def delivered(self, target: int, notice: Notice) -> None:
        """Record a delivery. The notice may have been dropped while it was being sent."""
        if self.waiting_for(target)[:1] == [notice]:
            self.waiting[target] -= 1
            self._trim()

    def with_rule(self, rule: AlarmRule) -> AlarmState:
        """A copy with another rule. Targets that stay keep what waits for them."""
        before = dict(zip(self.rule.notify, self.waiting, strict=True))
        # A target is still the same if its password is corrected, or is given again after a restore.
        replaced = {hide_secrets(url): count for url, count in before.items() if url not in rule.notify}
        waiting = [before.get(url, replaced.get(hide_secrets(url), 0)) for url in rule.notify]
        return AlarmState(rule, self.position, waiting, [*self.outbox], {**self.firing})

    def _trim(self) -> None:
        del self.outbox[: len(self.outbox) - max(self.waiting, default=0)]


def encode(alarms: Mapping[str, AlarmState]) -> tuple[bytes, bytes]:
    """The alarms with their secrets hidden, and the whole URLs of their targets."""
    public = {
        name: replace(alarm, rule=replace(alarm.rule, notify=tuple(map(hide_secrets, alarm.rule.notify))))
        for name, alarm in alarms.items()
    }
    urls = {name: alarm.rule.notify for name, alarm in alarms.items()}
    return msgspec.json.encode(public), msgspec.json.encode(urls)


def decode(content: bytes | None, secrets: bytes | None) -> dict[str, AlarmState]:
    """The reverse of `encode`. Without `secrets`, as after a restore, the targets stay in their hidden form."""
    if content is None:
        return {}
    alarms = msgspec.json.decode(content, type=dict[str, AlarmState])
    for name, urls in msgspec.json.decode(secrets or b"{}", type=dict[str, tuple[str, ...]]).items():
        alarms[name].rule = replace(alarms[name].rule, notify=urls)
    return alarms
