"""Sends one batch to a target, and finds the events in it that the target refuses."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Final, NamedTuple

from shoal.base.silence import unless_silent
from shoal.features.connectors.outputs.target import Refused, Suspect
from shoal.types import Event

Send = Callable[[Sequence[Event]], Awaitable[Mapping[int, str]]]
"""A function that works like `Target.send`."""


class BatchOutdated(Exception):
    """An event of the batch was removed from the store, so the output must read the batch again."""


IS_OUTDATED: Final = ContextVar[Callable[[], bool]]("is_outdated", default=lambda: False)
"""The output's test of whether its current batch has a removed event."""


def begin_attempt() -> None:
    """Call this whenever events from memory are about to be sent, so that no erased one is. Raises BatchOutdated."""
    if IS_OUTDATED.get()():
        raise BatchOutdated


class Outcome(NamedTuple):
    """`refused` maps the position of each refused event to the reason.

    `doubt` is the first of those reasons that may be the target's fault instead of the event's.
    """

    refused: Mapping[int, str]
    doubt: str | None = None


async def deliver(send: Send, events: Sequence[Event], silence_s: float, *, bisects: bool = True) -> Outcome:
    """Send the events. If the target refuses the whole batch, bisect the batch to find the offending events.

    Unless it `bisects`, all events then count as refused.
    Raises TimeoutError if nothing moves for `silence_s`, and BatchOutdated if an event has been removed meanwhile.
    """
    if not events:
        return Outcome({})
    begin_attempt()
    doubt = None
    try:
        async with unless_silent(silence_s):
            return Outcome(await send(events))
    # `Suspect` is a refusal by a rule of the target's own. If it names events, all the others were delivered.
    except Suspect as error:
        if error.refused:
            return Outcome(error.refused, str(error))
        reason = doubt = str(error)
    except Refused as error:
        reason = str(error)
    if bisects and (half := _middle(events)):
        first = await deliver(send, events[:half], silence_s)
        second = await deliver(send, events[half:], silence_s)
        return Outcome({**first.refused, **second.refused}, first.doubt or second.doubt)
    return Outcome({each.position: reason for each in events}, doubt)


def _middle(events: Sequence[Event]) -> int:
    """Return where to divide a batch: between two appends, unless it has only one."""
    half = len(events) // 2
    ends = (at for at in range(1, len(events)) if events[at - 1].epoch_us != events[at].epoch_us)
    return min(ends, key=lambda at: abs(at - half), default=half)
