"""What the connectors tell the alarms about the input through which a sensor reports."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from shoal.model.series.series import FieldPath
from shoal.types import Event


class Uptime(NamedTuple):
    """How long an input has been connected in all, now and when it was last interrupted, if it ever was.

    `route` names what a sensor reports through, nearest first, such as a bridge and then `input home`.
    `disconnected` is the one of these that is to blame if nothing can arrive at the moment.
    For a sensor behind a bridge, the time in which the bridge counts as offline is an interruption too.
    """

    total_ms: int
    interrupted_ms: int | None
    disconnected: str | None
    route: tuple[str, ...]


class Parting(NamedTuple):
    """An input, such as `input home`, and the stream template with which it would part a stream's sensors, if any."""

    input: str
    template: str | None


class Inputs(NamedTuple):
    """Both functions take a store's name and an event, and return None unless one of its inputs stores such events."""

    uptime: Callable[[str, Event], Awaitable[Uptime | None]]
    parting: Callable[[str, Event, Sequence[FieldPath]], Awaitable[Parting | None]]
