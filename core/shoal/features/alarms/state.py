"""The stored state of an alarm: its rule, what it is firing for, and its undelivered notifications."""

from __future__ import annotations

from itertools import product
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from shoal.features.alarms.rules import AlarmRule
from shoal.outbound.urls import hide_secrets

MAX_WAITING: Final = 200
"""The maximum number of undelivered notifications per alarm. Beyond that, the oldest are dropped."""

MAX_PAST: Final = 100
"""The maximum number of ended incidents that an alarm keeps. Beyond that, the oldest are dropped."""

Status = Literal["firing", "over", "test"]


class Notice(msgspec.Struct, frozen=True):
    """The stored part of an alarm notification. Its `id` stays the same across retries and recipients."""

    id: str
    state: Status
    subject: str
    message: str
    time: str


class Incident(msgspec.Struct, frozen=True):
    """When and why an alarm began to fire for one stream, node or subscription.

    If the alarm fired because a stream stopped receiving events, `version` is that stream's version.
    """

    since: str
    message: str
    version: int | None


class PastIncident(msgspec.Struct, frozen=True):
    """A period in which an alarm fired for a stream, node or subscription. The times are in RFC 3339."""

    subject: str
    since: str
    until: str


class AlarmState(msgspec.Struct, omit_defaults=True):
    """The stored state of one alarm.

    - `position`: the position of the last event that was evaluated.
    - `waiting[i]`: how many of the newest notices in `outbox` have not been delivered to target i.
    - `pending`: when the condition began (microseconds since 1970), for each subject that is not firing yet.
    - `groups[i]`: for each notice that target i may have been sent, by its id, the number of the message that has it.
      Earlier releases ignore it.
    - `overflow`: how many subjects exceeded `MAX_FIRING`, as reported in the last notification.
    - `past`: the latest incidents that have ended, oldest first.
    - `announced`: the streams of a value alarm that have had a description. Earlier releases ignore it.
    - `silent`: the time of the last reading of each sensor that it has reported as silent. They ignore that too.

    `pending`, `overflow` and `past` are stored only at feature level 3 or higher.
    """

    rule: AlarmRule
    position: int
    waiting: list[int]
    outbox: list[Notice] = []
    firing: dict[str, Incident] = {}
    pending: dict[str, int] = {}
    groups: dict[int, dict[str, int]] = {}
    overflow: int = 0
    past: tuple[PastIncident, ...] = ()
    announced: tuple[str, ...] = ()
    silent: dict[str, int] = {}

    @property
    def targets(self) -> tuple[str, ...]:
        """The URLs that are notified."""
        return self.rule.notify

    def record(self, notice: Notice, version: int | None = None) -> None:
        """Record that the alarm started or stopped firing for a subject, such as a stream or a node.

        The notification is also queued for each of the alarm's destinations.
        """
        if notice.state == "firing":
            self.firing[notice.subject] = Incident(notice.time, notice.message, version)
        else:
            ended = PastIncident(notice.subject, self.firing.pop(notice.subject).since, notice.time)
            self.past = (*self.past, ended)[-MAX_PAST:]
        self.queue(notice)

    def queue(self, notice: Notice) -> None:
        """Queue a notification for each of the alarm's destinations."""
        self.outbox.append(notice)
        self.waiting = [min(count + 1, MAX_WAITING) for count in self.waiting]
        self._trim()

    def waiting_for(self, target: int) -> list[Notice]:
        """Return the notices that the target at index `target` has not received, oldest first."""
        return self.outbox[len(self.outbox) - self.waiting[target] :]

    def delivered(self, target: int, notice: Notice) -> None:
        """Record that notification target number `target` received `notice`.

        Does nothing if the notice was removed from the queue while it was being sent.
        """
        if self.waiting_for(target)[:1] == [notice]:
            self.waiting[target] -= 1
            self._trim()

    def forget_values(self, subject: str) -> None:
        """Remove what the undelivered notifications quote from a stream that was deleted permanently."""
        self.outbox[:] = [
            replace(each, message=f"{subject} was deleted") if each.subject == subject else each
            for each in self.outbox
        ]

    def with_rule(self, rule: AlarmRule) -> AlarmState:
        """Return a copy of this state that uses `rule`.

        A notification URL that is in both the old and the new rule keeps its queued notifications.
        """
        before = dict(zip(self.rule.notify, self.waiting, strict=True))
        # Compare URLs without their secrets, so that a URL keeps its queued notifications when its password changes.
        replaced = {hide_secrets(url): count for url, count in before.items() if url not in rule.notify}
        waiting = [before.get(url, replaced.get(hide_secrets(url), 0)) for url in rule.notify]
        return replace(
            self,
            rule=rule,
            waiting=waiting,
            groups={
                rule.notify.index(url): {**numbers}
                for target, numbers in self.groups.items()
                if (url := self.rule.notify[target]) in rule.notify
            },
            outbox=[*self.outbox],
            firing={**self.firing},
            pending={**self.pending},
        )

    def _trim(self) -> None:
        del self.outbox[: len(self.outbox) - max(self.waiting, default=0)]
        self.groups = {
            target: kept
            for target, numbers in self.groups.items()
            if (
                kept := {each.id: numbers[each.id] for each in self.waiting_for(target) if each.id in numbers}
            )
        }


def upgrade_losses(store: str, alarms: dict[str, AlarmState]) -> None:
    """Continue the incidents of earlier releases, in which a lost sensor had a subject for each of its alarms."""
    kind = f"warning: alarm-sensor-lost {store}/"
    for problems, (name, watching) in product(alarms.values(), alarms.items()):
        for subject, incident in [*problems.firing.items()]:
            if subject.startswith(prefix := f"{kind}{name} ") and incident.message.startswith(
                f"alarm {name} "
            ):
                stream_id = subject.removeprefix(prefix)
                problems.firing[kind + stream_id] = problems.firing.pop(subject)
                watching.silent.setdefault(stream_id, 0)


def encode(alarm: AlarmState, *, level_2: bool) -> tuple[bytes, bytes]:
    """Encode an alarm as two JSON documents: its state with secrets hidden, and its URLs in full."""
    urls = (*alarm.rule.notify, alarm.rule.heartbeat) if alarm.rule.heartbeat else alarm.rule.notify
    public = replace(alarm, rule=_with_urls(alarm.rule, tuple(map(hide_secrets, urls))))
    if level_2:
        public = replace(public, pending={}, overflow=0, past=())
    return msgspec.json.encode(public), msgspec.json.encode(urls)


def decode(content: bytes, secrets: bytes | None) -> AlarmState:
    """Decode the output of `encode`. If `secrets` is None, as after a restore, the URLs stay redacted."""
    alarm = msgspec.json.decode(content, type=AlarmState)
    if secrets is not None:
        alarm.rule = _with_urls(alarm.rule, msgspec.json.decode(secrets, type=tuple[str, ...]))
    return alarm


def _with_urls(rule: AlarmRule, urls: tuple[str, ...]) -> AlarmRule:
    return (
        replace(rule, notify=urls[:-1], heartbeat=urls[-1]) if rule.heartbeat else replace(rule, notify=urls)
    )
