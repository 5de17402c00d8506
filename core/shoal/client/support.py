"""Finds out whether a node refused a request because its release lacks something.

A node states what it supports in the header `Shoal-Supports` of its refusal. The statement thus comes from the node
that refused, which may be the leader behind the node that was asked. Releases before 0.4.0 neither send nor forward
the header, so they are recognised by the text of their errors, which can no longer change.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from shoal.errors import ShoalError
from shoal.model.capabilities import Capability


def _has_no_route(error: ShoalError) -> bool:
    return error.detail.startswith("nothing is at")


_REFUSALS_OF_RELEASES: Final[Mapping[Capability, Callable[[ShoalError], bool]]] = {
    "alarm-filters": lambda error: "unknown field" in error.detail,
    "archives": lambda error: "unknown field `archive`" in error.detail,
    "calendar-series": lambda error: _has_no_route(error) or "is not a parameter" in error.detail,
    "causation": _has_no_route,
    "connectors": _has_no_route,
    "exact-aggregates": lambda error: error.facts.get("pointer") == "exact",
    "full-queries": lambda error: "is not a parameter" in error.detail or "unknown field" in error.detail,
    "problem-alarms": lambda error: "'problem'" in error.detail,
    "roll-ups": lambda error: "unknown field `roll_up" in error.detail,
    "selector-changes": lambda error: "unknown field `selector`" in error.detail,
    "skip-known": lambda error: (
        error.facts.get("pointer") == "skip_known" and "is not a parameter" in error.detail
    ),
    "stream-waits": lambda error: "unknown field `stream_id`" in error.detail,
    "time-mean": lambda error: "is not a parameter" in error.detail,
}


def lacks(error: ShoalError, capability: Capability) -> bool:
    """Return whether the node that refused a request lacks `capability`. Ask only if the request needs it."""
    if error.node_supports is not None:
        return capability not in error.node_supports
    return _REFUSALS_OF_RELEASES[capability](error)
