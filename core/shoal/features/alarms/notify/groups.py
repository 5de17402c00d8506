"""Combines the notifications that wait for a person into one message. This module does no I/O."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final
from uuid import NAMESPACE_OID, uuid5

from msgspec.structs import replace

from shoal.features.alarms.notify.chat_services import MAX_CHARACTERS, compose, shorten
from shoal.features.alarms.notify.targets import scheme_of
from shoal.features.alarms.views import Notification, one_line

NAMES_CHARACTERS: Final = 600
"""The room for the names of alarms in one message. Further alarms go into the next."""
_SHORTEST_LINE: Final = 70
_MORE: Final = "and {:,} more: see the page, or `shoal alarm list`"
_When = Callable[[Notification], str]


def room_for(url: str) -> int:
    """Return how long a message to this URL may be, or 0 if a program reads it, which gets no groups."""
    if (room := scheme_of(url).room) is not None:
        return room
    sample = Notification("", "test", "", "", "", "", "", "", "")
    return MAX_CHARACTERS if compose(url, sample).is_for_people else 0


def combine(waiting: Sequence[Notification], room: int, when: _When = lambda _: "") -> Notification:
    """Return one notification for all, whose text has at most `room` characters. Those of an alarm must be in order.

    `when` returns what to append to a notification's line.
    """
    if len(waiting) == 1:
        only, end = waiting[0], when(waiting[0])
        return replace(only, message=only.message + end, text=shorten(only.text, room - len(end)) + end)
    stories = _by_subject(waiting)
    states: dict[str, str] = {}
    for story in stories:
        states.setdefault(story[-1].alarm, story[-1].state)
    heading = "; ".join(
        f"[{state}] {', '.join(alarm for alarm, each in states.items() if each == state)}"
        for state in dict.fromkeys(states.values())
    )
    heading = one_line(f"{heading}: {len(waiting):,} notifications")
    message = _lines(stories, room - len(heading) - 1, when)
    return replace(
        stories[0][-1],
        id=str(uuid5(NAMESPACE_OID, " ".join(each.id for each in waiting))),
        subject="",
        message=message,
        time=max(each.time for each in waiting),
        description="These notifications were waiting together.",
        text=f"{heading}\n{message}",
    )


def _by_subject(waiting: Sequence[Notification]) -> list[list[Notification]]:
    """Put what still fires first. The alarms take turns, so that one with many subjects displaces no other."""
    stories: dict[tuple[str, str], list[Notification]] = {}
    for each in waiting:
        stories.setdefault((each.alarm, each.subject), []).append(each)
    turns: Counter[tuple[str, str]] = Counter()
    order = {}
    for key, (*_, latest) in stories.items():
        turns[latest.alarm, latest.state] += 1
        order[key] = latest.state != "firing", turns[latest.alarm, latest.state]
    return [stories[key] for key in sorted(stories, key=order.__getitem__)]


def _lines(stories: Sequence[Sequence[Notification]], room: int, when: _When) -> str:
    """List all notifications if they fit, at least without advice, and otherwise the latest of many subjects."""
    brief = [[_without_advice(each) for each in story] for story in stories]
    for form in (stories, brief):
        if len(whole := "\n".join(each.text + when(each) for story in form for each in story)) <= room:
            return whole
    total, latest = sum(map(len, stories)), [story[-1] for story in brief]
    room -= len(_MORE.format(total))
    firsts = {each.alarm: each for each in reversed(latest)}  # each alarm gets a line before any gets two
    kept: dict[Notification, str] = {}
    for each in sorted(latest, key=lambda each: each is not firsts[each.alarm]):
        share = room // (len(latest) - len(kept)) - len(end := when(each)) - 1
        line = _shortened(each, max(_SHORTEST_LINE, share)) + end
        if (room := room - len(line) - 1) < 0:
            break
        kept[each] = line
    lines = [kept[each] for each in latest if each in kept]
    return "\n".join([*lines, _MORE.format(total - len(lines))] if total > len(lines) else lines)


def _without_advice(notification: Notification) -> Notification:
    """Remove the remedy, if this tells of a finding. Only the text is stored, in which it follows a full stop."""
    text, subject = notification.text, notification.subject
    stops = [found.start() + 1 for found in re.finditer(r".\. [^a-z]", text) if found[0] not in subject]
    if not stops or notification.state != "firing" or not subject.startswith(("warning: ", "critical: ")):
        return notification
    # The findings of alarms quote titles, such as "St. Mary", and have remedies of one sentence. Others have more.
    return replace(notification, text=text[: stops[-1 if ": alarm-" in subject else 0]])


def _shortened(notification: Notification, characters: int) -> str:
    """Shorten the text, but keep the part of the id that tells its stream from others with the same title."""
    text, line = notification.text, shorten(notification.text, characters)
    for part in (found[0] for found in re.finditer(r" \([^()]+\)", text)):
        if part[2:-1] in notification.subject and part not in line:
            return shorten(text.replace(part, ""), max(_SHORTEST_LINE // 2, characters - len(part))) + part
    return line
