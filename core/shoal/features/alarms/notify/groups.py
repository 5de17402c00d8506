"""Combines the notifications that wait for a person into one message. This module does no I/O."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final
from uuid import NAMESPACE_OID, uuid5

from msgspec.structs import replace

from shoal.features.alarms.notify.chat_services import MAX_CHARACTERS, compose, shorten
from shoal.features.alarms.views import Notification, one_line

NAMES_CHARACTERS: Final = 600
"""The room for the names of alarms in one message. Further alarms go into the next."""
_MAIL_CHARACTERS: Final = 100_000
_SHORTEST_LINE: Final = 70
_MORE: Final = "and {:,} more: see the page, or `shoal alarm list`"


def room_for(url: str) -> int:
    """Return how long a message to this URL may be, or 0 if a program reads it, which gets no groups."""
    scheme = url.partition(":")[0].lower()
    if scheme.startswith("smtp"):
        return _MAIL_CHARACTERS
    sample = Notification("", "test", "", "", "", "", "", "", "")
    return MAX_CHARACTERS if scheme.startswith("http") and compose(url, sample).is_for_people else 0


def combine(waiting: Sequence[Notification], room: int) -> Notification:
    """Return one notification for all, whose text has at most `room` characters. Those of an alarm must be in order."""
    if len(waiting) == 1:
        return waiting[0]
    stories = _by_subject(waiting)
    states: dict[str, str] = {}
    for story in stories:
        states.setdefault(story[-1].alarm, story[-1].state)
    heading = "; ".join(
        f"[{state}] {', '.join(alarm for alarm, each in states.items() if each == state)}"
        for state in dict.fromkeys(states.values())
    )
    heading = one_line(f"{heading}: {len(waiting):,} notifications")
    message = _lines(stories, room - len(heading) - 1)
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


def _lines(stories: Sequence[Sequence[Notification]], room: int) -> str:
    """List all notifications if they fit, and otherwise the latest of as many subjects as possible."""
    if len(whole := "\n".join(each.text for story in stories for each in story)) <= room:
        return whole
    total = sum(map(len, stories))
    room -= len(_MORE.format(total))
    lines: list[str] = []
    for story in stories:
        line = _shortened(story[-1], max(_SHORTEST_LINE, room // (len(stories) - len(lines)) - 1))
        if (room := room - len(line) - 1) < 0:
            break
        lines.append(line)
    return "\n".join([*lines, _MORE.format(total - len(lines))] if total > len(lines) else lines)


def _shortened(notification: Notification, characters: int) -> str:
    """Shorten the text, but keep the part of the id that tells its stream from others with the same title."""
    text, line = notification.text, shorten(notification.text, characters)
    for part in (found[0] for found in re.finditer(r" \([^()]+\)", text)):
        if part[2:-1] in notification.subject and part not in line:
            return shorten(text.replace(part, ""), max(_SHORTEST_LINE // 2, characters - len(part))) + part
    return line
