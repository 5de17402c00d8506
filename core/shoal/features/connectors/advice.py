"""Warns of definitions that are valid, but probably not what the user meant."""

from __future__ import annotations

from msgspec.structs import asdict

from shoal.features.connectors.definitions import Definition, InputDefinition, option_with_list


def lets_publishers_choose(stream_template: str | None) -> bool:
    """Return whether a message decides how its stream's id begins, so that it can reach the streams of others."""
    return (
        stream_template is not None
        and stream_template.startswith("{")
        and not stream_template.startswith("{name}")
    )


def warnings_about(definition: Definition) -> list[str]:
    """Return a warning for each wildcard of the wrong kind. These characters are legal in topics and stream ids."""
    if isinstance(definition, InputDefinition):
        warnings = [
            f"* is no wildcard in {topic!r}: write + for one level, or # for all the rest"
            for topic in (*definition.topics, *definition.exclude)
            if "*" in topic
        ]
        if not definition.split and option_with_list(asdict(definition)):
            warnings.append(
                "an earlier release has set it, so the * in its field is a key: to split a list, set the input again"
            )
        return warnings
    if {"+", "#"} & set((definition.stream_pattern or "").split("/")):
        return ["a pattern of streams has no wildcards + and #: write * to match any text"]
    return []
