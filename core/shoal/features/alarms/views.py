"""The data about alarms that is sent to API clients and in notifications. It contains no secrets."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, Literal
from uuid import uuid4

import msgspec

from shoal.base.findings import Finding, Level, command, label
from shoal.features.alarms.rules import (
    AlarmCondition,
    AlarmRule,
    ProblemCondition,
    UnchangedCondition,
    describe,
)
from shoal.observe.locality import about_url
from shoal.outbound.marked_ids import marked_id
from shoal.outbound.views import TargetResult
from shoal.types import timestamp

_SUBJECTS_NAMED: Final = 3

Status = Literal["firing", "over", "test", "lost", "past"]
"""`lost` tells of a sensor that no longer reports, and `past` of an incident that was over when its readings came."""


class Notice(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored part of an alarm notification. Its `id` stays the same across retries and recipients.

    `repeat` says that the incident has been notified before. `remedy` is the end of `message` that says what to do.
    """

    id: str
    state: Status
    subject: str
    message: str
    time: str
    repeat: bool = False
    remedy: str = ""


class PastIncident(msgspec.Struct, frozen=True):
    """A period in which an alarm fired for a stream, node or subscription. The times are in RFC 3339."""

    subject: str
    since: str
    until: str


class FiringPart(msgspec.Struct, frozen=True):
    """One detector or sensor of a stream for which an alarm fires. A mute can name its `part`."""

    part: str
    message: str
    muted_until: str | msgspec.UnsetType = msgspec.UNSET


class Firing(msgspec.Struct, frozen=True):
    """A stream, node or subscription for which an alarm fires, with the start time (RFC 3339) and the cause.

    `latest` describes the subject as it is now, if that differs from `message`. `muted_until` appears while a mute
    holds back its notifications. `parts` has the firing detectors or sensors of a stream.
    """

    subject: str
    since: str
    message: str
    latest: str | msgspec.UnsetType = msgspec.UNSET
    muted_until: str | msgspec.UnsetType = msgspec.UNSET
    parts: list[FiringPart] | msgspec.UnsetType = msgspec.UNSET


class Mute(msgspec.Struct, frozen=True):
    """A mute of one subject or its `part`, or of the whole alarm if `subject` is null. `until` is in RFC 3339."""

    subject: str | None
    until: str
    part: str | msgspec.UnsetType = msgspec.UNSET


class More(msgspec.Struct, frozen=True):
    """Summarises the subjects (such as streams) that do not fit in an alarm's `firing` list.

    `message` has the form `and 3 more: ...`, and names the most recent of them.
    """

    count: int
    message: str


class Sensors(msgspec.Struct, frozen=True, omit_defaults=True):
    """How many streams have the field of a value alarm, and the titles and qualifiers of the first 100 by their ids."""

    count: int
    # A title is a sensor's name for people. A qualifier tells it apart from other sensors with the same title.
    titles: dict[str, str]
    qualifiers: dict[str, str] = {}
    # These are the watched fields of the streams that have several detectors.
    detectors: dict[str, list[str]] = {}


class Alarm(msgspec.Struct, frozen=True):
    """An alarm. Secrets in `notify` and `heartbeat` are shown as `***`.

    `notify` has the alarm's own targets. If it has none, `default_targets` has those of the store, if there are any.

    `delivery_error` says why notifications cannot be delivered. `warning` says why the alarm may fail to fire, for
    example because it has seen no value. `past` lists the latest incidents that have ended, oldest first.

    Only a leader of release 0.10.0 fills in `full_condition`, `problem` or `unchanged`, and only in a list. That field
    then has the true condition, and `condition` a stand-in.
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
    past: tuple[PastIncident, ...] = ()
    problem: ProblemCondition | msgspec.UnsetType = msgspec.UNSET
    heartbeat: str | msgspec.UnsetType = msgspec.UNSET
    sensors: Sensors | msgspec.UnsetType = msgspec.UNSET
    default_targets: list[str] | msgspec.UnsetType = msgspec.UNSET
    remind_ms: int | msgspec.UnsetType = msgspec.UNSET
    mutes: list[Mute] | msgspec.UnsetType = msgspec.UNSET
    unchanged: UnchangedCondition | msgspec.UnsetType = msgspec.UNSET

    def complete(self) -> Alarm:
        """Return the alarm with its true `condition`, also if a leader of release 0.10.0 has listed it."""
        condition = self.problem or self.unchanged or self.full_condition or self.condition
        unset = dict.fromkeys(("problem", "unchanged"), msgspec.UNSET)
        return msgspec.structs.replace(self, condition=condition, full_condition=None, **unset)


class AlarmList(msgspec.Struct, frozen=True):
    """All alarms, sorted by name."""

    alarms: list[Alarm]


class DefaultTargets(msgspec.Struct, frozen=True):
    """A store's default targets with their secrets as `***`, and the alarms without targets of their own.

    `created` names the `problem` alarm that setting the targets has just created.
    """

    notify: list[str]
    alarms: list[str]
    created: str | None = None


class AlarmTest(msgspec.Struct, frozen=True):
    """The results of a test notification."""

    results: list[TargetResult]


class Notification(msgspec.Struct, frozen=True):
    """A `Notice` as it is sent to a target. `text` is a summary, in one line unless it combines several notices."""

    id: str
    state: Status
    subject: str
    message: str
    time: str
    store: str
    alarm: str
    description: str
    text: str
    repeat: bool = False
    remedy: str = ""

    def body(self) -> dict[str, Any]:
        """Return the fields that programs get. `message` has the remedy already, and ntfy limits a body's size."""
        return {name: value for name, value in msgspec.structs.asdict(self).items() if name != "remedy"}


def notice_of(store: str, history: str, now_us: int, status: Status, subject: str, message: str) -> Notice:
    """Return a notice with a new id."""
    # The id includes a hash of the store, which can thus recognise its own notification if that comes back to it.
    return Notice(marked_id(str(uuid4()), store, history), status, subject, message, timestamp(now_us))


def notification_of(notice: Notice, store: str, alarm: str, rule: AlarmRule) -> Notification:
    """Return a notice as it is sent."""
    text = one_line(f"[{notice.state}] {alarm}: {notice.message}")
    return Notification(
        **msgspec.structs.asdict(notice), store=store, alarm=alarm, description=describe(rule), text=text
    )


def one_line(text: str) -> str:
    """Replace line breaks and control characters, with which a stream's name could pose as another notification."""
    return "".join(character if character.isprintable() else " " for character in text)


def of_alarm(store: str, alarm: Mapping[str, Any], *, misses_values: bool) -> Iterator[Finding]:
    """Yield the findings about an alarm, given as the API lists it.

    The alarm's `warning` mostly says that it has seen no value yet, which is no fault. That finding therefore has the
    level `info`, unless `misses_values` says that the alarm skips values which it should check.
    """
    name = alarm["name"]
    details = command(store, "alarm", "list")

    def finding(kind: str, level: Level, what: str, remedy: str, subject: str = name) -> Finding:
        return Finding(kind, level, f"{label(store, 'alarm', name)} {what}", remedy, subject).in_store(store)

    # A `problem` alarm only repeats other findings. Release 0.10.0 lists its condition under "problem".
    if alarm["firing"] and (alarm.get("problem") or alarm["condition"])["kind"] != "problem":
        shown = [
            each.get("latest", each["message"]) + (" (muted)" if "muted_until" in each else "")
            for each in alarm["firing"][:_SUBJECTS_NAMED]
        ]
        more = len(alarm["firing"]) - len(shown) + (alarm.get("more") or {"count": 0})["count"]
        what = f"is firing: {'; '.join(shown)}{f'; and {more:,} more' if more else ''}"
        yield finding("alarm-firing", "warning", what, f"remove the cause; {details} shows the rule")
    if alarm["delivery_error"] is not None:
        defaults = alarm.get("default_targets", ())
        # The text has the form `TARGET: reason; TARGET: reason`, and a reason may itself contain a semicolon.
        for error in re.split(r"; (?=the heartbeat |[\w+]+://)", alarm["delivery_error"]):
            target = error.partition(": ")[0]
            how = f" with {command(store, 'alarm', 'notify', 'URL')}" if target in defaults else ""
            remedy = f"correct the target{how}, and try it with {command(store, 'alarm', 'test', name)}"
            found = finding("alarm-undelivered", "warning", f"cannot notify {error}", remedy, target)
            urls = (*alarm.get("notify", ()), *defaults, alarm.get("heartbeat"))
            if (url := target.removeprefix("the heartbeat ")) in urls:
                # This notes which parts of the URL are valid on only one board.
                found = about_url(found, url)
            # Findings are merged only if their cause is stated explicitly. Stating the default cause, which is the kind
            # and the target, lets all alarms with this target share one finding.
            yield found.due_to(found.cause)
    if warning := alarm.get("warning"):
        level: Level = "warning" if misses_values else "info"
        yield finding("alarm-blind", level, f"may not fire: {warning}", f"check its rule with {details}")
