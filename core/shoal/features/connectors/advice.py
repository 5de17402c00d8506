"""Warns of definitions that are valid, but probably not what the user meant."""

from __future__ import annotations

from shoal.features.connectors.definitions import Definition, InputDefinition


def warnings_about(definition: Definition) -> list[str]:
    """Return a warning for each wildcard of the wrong kind. These characters are legal in topics and stream ids."""
    if isinstance(definition, InputDefinition):
        return [
            f"* is no wildcard in {topic!r}: write + for one level, or # for all the rest"
            for topic in (*definition.topics, *definition.exclude)
            if "*" in topic
        ]
    if {"+", "#"} & set((definition.stream_pattern or "").split("/")):
        return ["a pattern of streams has no wildcards + and #: write * to match any text"]
    return []
