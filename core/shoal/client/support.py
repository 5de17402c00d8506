"""Finds out whether a node refused a request because its release lacks something.

A node states what it supports in the header `Shoal-Supports` of its refusal. The statement thus comes from the node
that refused, which may be the leader behind the node that was asked. Releases before 0.4.0 neither send nor forward
the header, so they are recognised by the text of their errors, which can no longer change. No other module reads
the text of a node's error.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from shoal.errors import InvalidRequest, NotFound, ShoalError, Unavailable
from shoal.model.capabilities import Capability


def lacks_route(error: object) -> bool:
    """Return whether the node's release does not have the route that was asked."""
    return isinstance(error, NotFound) and error.detail.startswith("nothing is at")


def lacks_field(error: ShoalError, name: str) -> bool:
    """Return whether the node's release does not know a field of the request's body."""
    return f"unknown field `{name}`" in error.detail


def lacks_fields_in_templates(error: InvalidRequest) -> bool:
    """Return whether the node has refused a stream template, and lists no fields among its placeholders."""
    return error.pointer == "/stream_template" and error.detail.endswith("{8}, {9}")


def lacks_stores(error: ShoalError) -> bool:
    """Return whether the node refused because it is a witness."""
    return isinstance(error, Unavailable) and "is a witness" in error.detail


_REFUSALS_OF_RELEASES: Final[Mapping[Capability, Callable[[ShoalError], bool]]] = {
    "alarm-filters": lambda error: "unknown field" in error.detail,
    "archives": lambda error: lacks_field(error, "archive"),
    "calendar-series": lambda error: lacks_route(error) or "is not a parameter" in error.detail,
    "causation": lacks_route,
    "connectors": lacks_route,
    "exact-aggregates": lambda error: error.facts.get("pointer") == "exact",
    "full-queries": lambda error: "is not a parameter" in error.detail or "unknown field" in error.detail,
    "kept-snapshots": lambda error: error.facts.get("pointer") == "force",
    "problem-alarms": lambda error: "'problem'" in error.detail,
    "roll-ups": lambda error: "unknown field `roll_up" in error.detail,
    "selector-changes": lambda error: lacks_field(error, "selector"),
    "series-offset": lambda error: "is not a parameter" in error.detail,
    "skip-known": lambda error: (
        error.facts.get("pointer") == "skip_known" and "is not a parameter" in error.detail
    ),
    "stream-waits": lambda error: lacks_field(error, "stream_id"),
    "time-mean": lambda error: "is not a parameter" in error.detail,
    "unchanged-alarms": lambda error: "'unchanged'" in error.detail,
}


def lacks(error: ShoalError, capability: Capability) -> bool:
    """Return whether the node that refused a request lacks `capability`. Ask only if the request needs it."""
    if error.node_supports is not None:
        return capability not in error.node_supports
    return _REFUSALS_OF_RELEASES[capability](error)
