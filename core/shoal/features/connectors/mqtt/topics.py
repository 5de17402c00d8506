"""Validates and matches MQTT topic filters. Also validates the templates for stream ids and event types."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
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
        # In MQTT, a filter that begins with a wildcard does not match the broker's own topics, which begin with $.
        patterns.append(rf"(?!\$){pattern}" if text[0] in "+#" else pattern)
    # Without filters, the pattern is `(?!)`, which matches nothing.
    return re.compile("|".join(patterns) or "(?!)", re.DOTALL)


def without_covered(filters: Iterable[str]) -> list[str]:
    """Leave out each filter whose topics all match one of the other filters."""
    kept: list[str] = []
    for text in filters:
        if not any(covers(other, text) for other in kept):
            kept = [*(other for other in kept if not covers(text, other)), text]
    return kept


def has_wildcard(text: str) -> bool:
    """Return whether a filter stands for more than one topic."""
    return "+" in text or "#" in text


def combined(filters: Sequence[str]) -> list[str]:
    """Do as `without_covered` does, but fast if few of many filters have wildcards."""
    wide = without_covered(filter(has_wildcard, filters))
    covered = pattern_of(wide).fullmatch
    return [*wide, *dict.fromkeys(each for each in filters if not has_wildcard(each) and not covered(each))]


def overlapping(filters: Sequence[str]) -> list[str]:
    """Return the filters that share a topic with another. A broker may send such a message once for each filter."""
    return [text for text in filters if any(other != text and _overlap(text, other) for other in filters)]


def covers(wide: str, narrow: str) -> bool:
    """Return whether every topic of the filter `narrow` matches the filter `wide`."""
    if wide.startswith("$") != narrow.startswith("$"):
        return False
    for outer, inner in zip_longest(wide.split("/"), narrow.split("/")):
        if outer == "#":
            return True
        if inner in (None, "#") or outer not in (inner, "+"):
            return False
    return True


def _overlap(first: str, second: str) -> bool:
    if first.startswith("$") != second.startswith("$"):
        return False
    for pair in zip_longest(first.split("/"), second.split("/")):
        if "#" in pair:
            return True
        if None in pair or (pair[0] != pair[1] and "+" not in pair):
            return False
    return True
