"""Recognises the names in a selector that were probably meant as something else, such as a pattern."""

from __future__ import annotations

from typing import Final

from shoal.model.encoding.values import exact_value
from shoal.model.machine.commands import Definition

# This maps the first four characters of other event stores' built-in streams to what shoal has instead.
_OF_OTHER_STORES: Final = {
    "$all": "all (--all)",
    "$ce-": "event_pattern (--pattern) with a pattern such as 'order-*'",
    "$et-": "event_type (--type)",
}


def names_in(definition: Definition) -> list[str]:
    """Return the stream, the pattern, the types or the alternative tags that a selector lists."""
    selector = exact_value(definition.selector, None)
    return [selector] if isinstance(selector, str) else selector if isinstance(selector, list) else []


def selector_mistake(kind: str, name: str) -> str | None:
    """Explain why a selector of the type `kind` selects nothing by `name`, unless that very name exists."""
    if kind in {"stream", "event_pattern"} and (instead := _OF_OTHER_STORES.get(name[:4])):
        return f"shoal has no stream {name!r}: subscribe by {instead}"
    if kind == "stream" and "*" in name:
        return f"no stream is named exactly {name!r}: for a pattern, subscribe by event_pattern (--pattern)"
    if kind == "event_type" and "*" in name:
        return (
            f"no type is named exactly {name!r}: list the types, or subscribe by event_pattern (--pattern), which "
            "matches streams, or by all (--all)"
        )
    return None
