"""Sends one batch to a target, and finds the events in it that the target refuses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from shoal.base.silence import unless_silent
from shoal.features.connectors.outputs.target import Refused, Suspect, Target, begin_attempt
from shoal.types import Event


class Outcome(NamedTuple):
    """`refused` maps the position of each refused event to the reason.

    `doubt` is the first of those reasons that may be the target's fault instead of the event's.
    """

    refused: Mapping[int, str]
    doubt: str | None = None


async def deliver(target: Target, events: Sequence[Event], silence_s: float) -> Outcome:
    """Send the events. If the target refuses the whole batch, bisect the batch to find the offending events.

    Raises TimeoutError if nothing moves for `silence_s`, and Outdated if an event has been removed meanwhile.
    """
    if not events:
        return Outcome({})
    begin_attempt()
    try:
        async with unless_silent(silence_s):
            return Outcome(await target.send(events))
    # `Suspect` is a refusal by a rule of the target's own. If it names events, all the others were delivered.
    except Suspect as error:
        if error.refused:
            return Outcome(error.refused, str(error))
        outcome = Outcome({events[0].position: str(error)}, str(error))
    except Refused as error:
        outcome = Outcome({events[0].position: str(error)})
    # `outcome` blames the first event, so it is used only if that is the whole batch.
    if half := len(events) // 2:
        first = await deliver(target, events[:half], silence_s)
        second = await deliver(target, events[half:], silence_s)
        return Outcome({**first.refused, **second.refused}, first.doubt or second.doubt)
    return outcome
