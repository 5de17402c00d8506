"""Keeps the topics and filters that descriptions name, and finds a topic among them in nearly constant time."""

# A *description* is a device's announcement of its sensors. It names the MQTT topics of their readings, to which the
# input then subscribes. A filter such as `home/+/state` can match any number of topics that the user has never asked
# for, so each such topic must be *admitted*, and a filter admits only `MAX_MATCHES`.

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from shoal.features.connectors.mqtt.discovery.rules import check_topic

MAX_MATCHES: Final = 50
"""The most topics that one filter with wildcards may bring."""


class NamedTopics:
    """A set of filters whose only wildcard is `+`. A filter stays until it is removed as often as it was added."""

    def __init__(self) -> None:
        self._uses: Counter[str] = Counter()
        self._matches: dict[str, set[str]] = {}
        """Maps each filter with a wildcard to the topics that `admit` has counted towards it."""
        # A shape says for each level of a filter whether it is a wildcard. Real homes have one or two shapes.
        self._shapes: Counter[tuple[bool, ...]] = Counter()

    def __contains__(self, text: str) -> bool:
        return text in self._uses

    def __iter__(self) -> Iterator[str]:
        return iter(self._uses)

    @property
    def wildcards(self) -> int:
        """The number of filters that have a wildcard."""
        return len(self._matches)

    def change(self, added: Iterable[str], removed: Iterable[str]) -> bool:
        """Add and remove filters, and return whether the set has changed."""
        changed = False
        for text in added:
            self._uses[text] += 1
            if self._uses[text] == 1:
                changed = True
                if "+" in text:
                    self._matches[text] = set()
                    self._shapes[_shape(text)] += 1
        for text in removed:
            self._uses[text] -= 1
            if not self._uses[text]:
                changed = True
                del self._uses[text]
                if self._matches.pop(text, None) is not None:
                    self._shapes -= Counter([_shape(text)])
        return changed

    def covering(self, topic: str) -> list[str]:
        """Return the other filters that match all that `topic` matches."""
        # Of each shape, only one filter can match: the topic with `+` at the shape's wildcard levels. Looking that one
        # up saves testing every filter.
        levels = topic.split("/")
        candidates = (
            "/".join("+" if is_wild else level for is_wild, level in zip(shape, levels, strict=True))
            for shape in self._shapes
            if len(shape) == len(levels)
        )
        return [each for each in candidates if each != topic and each in self._matches]

    def admit(self, topic: str) -> None:
        """Count a topic towards a filter that matches it.

        Raises ValueError if the topic is too long, or if every such filter already has `MAX_MATCHES` topics.
        """
        # Only a topic that is new, and that is wanted solely because of a wildcard, needs to be counted.
        if topic in self._uses or self.has_admitted(topic) or not (filters := self.covering(topic)):
            return
        check_topic(topic)
        matches = min((self._matches[each] for each in filters), key=len)
        if len(matches) >= MAX_MATCHES:
            raise ValueError(
                f"a description's topic {filters[0]!r} matches more than {MAX_MATCHES} topics: "
                "add it to the input's topics if you want them all"
            )
        matches.add(topic)

    def has_admitted(self, topic: str) -> bool:
        """Whether `admit` has counted the topic towards a filter that is still there."""
        return any(topic in self._matches[each] for each in self.covering(topic))


def _shape(text: str) -> tuple[bool, ...]:
    return tuple(level == "+" for level in text.split("/"))
