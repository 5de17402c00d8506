"""What is stored of alarms: their rules, what fires, and the notifications that wait for delivery."""

from __future__ import annotations

from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from shoal.alarms.notify.targets import hide_secrets
from shoal.alarms.rules import AlarmRule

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


class AlarmState(msgspec.Struct, omit_defaults=True):
    """One alarm. Events up to `position` have been evaluated.

    `waiting` counts, for each target of the rule, the notices at the end of `outbox` that it has not received yet.
    `pending` has the subjects that wait for `for_ms`, with the start of each wait in microseconds since 1970.
    `overflow` is the number of subjects beyond the limit that was announced last. These two are stored from feature
    level 3 on.
    """

    rule: AlarmRule
    position: int
    waiting: list[int]
    outbox: list[Notice] = []
    firing: dict[str, Incident] = {}
    pending: dict[str, int] = {}
    overflow: int = 0

    def record(self, notice: Notice, version: int | None = None) -> None:
        """Record that a subject fires or is over, and queue the notice for every target."""
        if notice.state == "firing":
            self.firing[notice.subject] = Incident(notice.time, notice.message, version)
        else:
            del self.firing[notice.subject]
        self.queue(notice)

    def queue(self, notice: Notice) -> None:
        """Queue a notice for every target."""
        self.outbox.append(notice)
        self.waiting = [min(count + 1, MAX_WAITING) for count in self.waiting]
        self._trim()

    def waiting_for(self, target: int) -> list[Notice]:
        """The notices that the target with this index has not received, oldest first."""
        return self.outbox[len(self.outbox) - self.waiting[target] :]

    def delivered(self, target: int, notice: Notice) -> None:
        """Record a delivery. The notice may have been dropped while it was being sent."""
        if self.waiting_for(target)[:1] == [notice]:
            self.waiting[target] -= 1
            self._trim()

    def with_rule(self, rule: AlarmRule) -> AlarmState:
        """A copy with another rule. Targets that remain keep their undelivered notices."""
        before = dict(zip(self.rule.notify, self.waiting, strict=True))
        # A target is still the same if its password is corrected, or is given again after a restore.
        replaced = {hide_secrets(url): count for url, count in before.items() if url not in rule.notify}
        waiting = [before.get(url, replaced.get(hide_secrets(url), 0)) for url in rule.notify]
        return AlarmState(
            rule, self.position, waiting, [*self.outbox], {**self.firing}, {**self.pending}, self.overflow
        )

    def _trim(self) -> None:
        del self.outbox[: len(self.outbox) - max(self.waiting, default=0)]


def encode(alarm: AlarmState, *, level_2: bool) -> tuple[bytes, bytes]:
    """An alarm with its secrets hidden, and the full URLs of its targets."""
    public = replace(alarm, rule=replace(alarm.rule, notify=tuple(map(hide_secrets, alarm.rule.notify))))
    if level_2:
        public = replace(public, pending={}, overflow=0)
    return msgspec.json.encode(public), msgspec.json.encode(alarm.rule.notify)


def decode(content: bytes, secrets: bytes | None) -> AlarmState:
    """The reverse of `encode`. Without `secrets`, as after a restore, the targets stay in their hidden form."""
    alarm = msgspec.json.decode(content, type=AlarmState)
    if secrets is not None:
        alarm.rule = replace(alarm.rule, notify=msgspec.json.decode(secrets, type=tuple[str, ...]))
    return alarm
