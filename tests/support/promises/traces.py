"""Explains a broken promise by the few calls that concern it."""

from __future__ import annotations

from typing import Final

from tests.support.promises.facts import Violation
from tests.support.promises.history import Call, History, Leased, Ref

LINES: Final = 25
LINE_CHARS: Final = 160
OBSERVATIONS: Final = ("parked", "failing", "figures", "stats", "wait", "read", "tail", "losses")
"""Calls that change nothing. A trace has such a call only if it shows the violation."""


def explain(history: History, violation: Violation) -> str:
    """Return the promise, and the last calls before it was broken, each with the ticks of its beginning and end."""
    calls = [
        call
        for call in history.calls
        if call is violation.call or (call.began < violation.call.ended and _matters(call, violation.event))
    ]
    lines = [f"  {call.began:>5}-{call.ended:<5} {call}"[:LINE_CHARS] for call in calls[-LINES:]]
    return "\n".join([f"{violation.promise}: {violation.details}", *lines])


def _matters(call: Call, event: Ref | None) -> bool:
    if call.kind in OBSERVATIONS or (call.kind in ("pull", "append") and not call.result):
        return False
    streams = _streams([call.result, *call.given.values()]) or {call.given.get("stream")} - {None}
    return event is None or not streams or event.stream in streams


def _streams(value: object) -> set[str]:
    """Return the streams of the events in an argument or a result."""
    if isinstance(value, Ref):
        return {value.stream}
    if isinstance(value, Leased | list | tuple):
        return set().union(*map(_streams, value))
    return set()
