"""Validates and matches MQTT topic filters. Also validates the templates for stream ids and event types."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from itertools import zip_longest
from typing import Final

from shoal.errors import InvalidRequest

PLACEHOLDER: Final = re.compile(r"\{([^{}]*)\}")


def check_filter(text: str, pointer: str) -> None:
    """Raise InvalidRequest unless `text` is a valid topic filter."""
    if not text.isprintable() or not re.fullmatch(r"(([^/+#]*|\+)/)*([^/+#]*|\+|#)", text):
        raise InvalidRequest(
            f"{text!r} is not a topic filter: + stands for one whole level, and # for all the remaining levels",
            pointer=pointer,
        )
    if text.startswith("$share/"):
        raise InvalidRequest(
            "shared subscriptions are not supported: only the leader subscribes, so leave out $share/GROUP/",
            pointer=pointer,
        )


def check_template(template: str, names: Collection[str]) -> None:
    """Raise ValueError unless every brace in `template` belongs to a placeholder with one of these names."""
    if {"{", "}"} & {*PLACEHOLDER.sub(lambda found: "" if found[1] in names else "{", template)}:
        raise ValueError(f"a template can contain only {', '.join(f'{{{name}}}' for name in names)}")


def pattern_of(filters: Iterable[str]) -> re.Pattern[str]:
    """Return a pattern whose `fullmatch` accepts the topics that match any of the filters."""
    patterns = []
    for text in filters:
        pattern = "[^/]*".join(map(re.escape, text.removesuffix("#").split("+")))
        if text.endswith("#"):  # a/# also matches a
            pattern = f"{pattern[:-1]}(?:/.*)?" if pattern else ".*"
        patterns.append(rf"(?!\$){pattern}" if text[0] in "+#" else pattern)
    return re.compile("|".join(patterns) or "(?!)", re.DOTALL)


def without_overlaps(filters: Iterable[str]) -> list[str]:
    """Replace filters that can match the same topic with one filter that covers them.

    A broker may send a message once for each matching subscription, and such copies look like new messages.
    """
    result: list[str] = []
    waiting = list(filters)
    while waiting:
        text = waiting.pop(0)
        for other in result:
            if (cover := _cover(text, other)) is not None:
                result.remove(other)
                waiting.append(cover)
                break
        else:
            result.append(text)
    return result


def _cover(first: str, second: str) -> str | None:
    """Return the narrowest MQTT topic filter that covers both filters, or None if no topic matches both."""
    if first.startswith("$") != second.startswith("$"):
        return None
    levels: list[str] = []
    for pair in zip_longest(first.split("/"), second.split("/")):
        if "#" in pair:
            return "/".join([*levels, "#"])
        if None in pair or (pair[0] != pair[1] and "+" not in pair):
            return None
        levels.append(pair[0] if pair[0] == pair[1] else "+")
    return "/".join(levels)
