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
    # The scheme does not say who reads a webhook. Composing a dummy message shows whether the URL is a chat service's.
    sample = Notification("", "test", "", "", "", "", "", "", "")
    return MAX_CHARACTERS if compose(url, sample).is_for_people else 0


def combine(waiting: Sequence[Notification], room: int, when: _When = lambda _: "") -> Notification:
    """Return one notification for all, whose text has at most `room` characters. Those of an alarm must be in order.

    `when` returns what to append to a notification's line.
    """
    if len(waiting) == 1:
        only = waiting[0]
        end = when(waiting[0])
        return replace(only, message=only.message + end, text=shorten(only.text, room - len(end)) + end)
    groups = _by_subject(waiting)
    # Firing subjects come first, so the heading shows an alarm as firing if any of its subjects is.
    states: dict[str, str] = {}
    for group in groups:
        states.setdefault(group[-1].alarm, group[-1].state)
    heading = "; ".join(
        f"[{state}] {', '.join(alarm for alarm, each in states.items() if each == state)}"
        for state in dict.fromkeys(states.values())
    )
    heading = one_line(f"{heading}: {len(waiting):,} notifications")
    message = _lines(groups, room - len(heading) - 1, when)
    return replace(
        groups[0][-1],
        # The id depends only on those of the parts, so a message that is sent again has the same one.
        id=str(uuid5(NAMESPACE_OID, " ".join(each.id for each in waiting))),
        subject="",
        message=message,
        time=max(each.time for each in waiting),
        description="These notifications were waiting together.",
        text=f"{heading}\n{message}",
        repeat=all(each.repeat for each in waiting),
    )


def _by_subject(waiting: Sequence[Notification]) -> list[list[Notification]]:
    """Group the notifications by alarm and subject. Subjects that still fire come first.

    The alarms are interleaved round-robin, so that an alarm with many subjects cannot push the others out of a message.
    """
    groups: dict[tuple[str, str], list[Notification]] = {}
    for each in waiting:
        groups.setdefault((each.alarm, each.subject), []).append(each)
    counts: Counter[tuple[str, str]] = Counter()
    order = {}
    for key, (*_, latest) in groups.items():
        counts[latest.alarm, latest.state] += 1
        order[key] = latest.state != "firing", counts[latest.alarm, latest.state]
    return [groups[key] for key in sorted(groups, key=order.__getitem__)]


def _lines(groups: Sequence[Sequence[Notification]], room: int, when: _When) -> str:
    """Return the lines of a message, within `room` characters."""
    # The first form that fits is used: all notifications in full, all without their remedies, or only the latest one of
    # as many subjects as possible, shortened and followed by a count of the rest.
    brief = [[_without_remedy(each) for each in group] for group in groups]
    for form in (groups, brief):
        if len(whole := "\n".join(each.text + when(each) for group in form for each in group)) <= room:
            return whole
    total = sum(map(len, groups))
    latest = [group[-1] for group in brief]
    room -= len(_MORE.format(total))
    firsts = {each.alarm: each for each in reversed(latest)}  # each alarm gets a line before any gets two
    kept: dict[Notification, str] = {}
    for each in sorted(latest, key=lambda each: each is not firsts[each.alarm]):
        # Each line gets an equal share of the remaining room, less its ending and its line break.
        share = room // (len(latest) - len(kept)) - len(end := when(each)) - 1
        line = _shortened(each, max(_SHORTEST_LINE, share)) + end
        if (room := room - len(line) - 1) < 0:
            break
        kept[each] = line
    lines = [kept[each] for each in latest if each in kept]
    return "\n".join([*lines, _MORE.format(total - len(lines))] if total > len(lines) else lines)


def _without_remedy(notification: Notification) -> Notification:
    return replace(notification, text=notification.text.removesuffix(one_line(notification.remedy)))


def _shortened(notification: Notification, characters: int) -> str:
    """Shorten the text, but keep the part of the id that tells its stream from others with the same title."""
    text = notification.text
    line = shorten(notification.text, characters)
    # That part follows the title in parentheses, as in "Temperature (barn)". It differs from other parentheses in that
    # it occurs in the subject, which is the stream's id.
    for part in (found[0] for found in re.finditer(r" \([^()]+\)", text)):
        if part[2:-1] in notification.subject and part not in line:
            return shorten(text.replace(part, ""), max(_SHORTEST_LINE // 2, characters - len(part))) + part
    return line
