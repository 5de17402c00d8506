"""What the manual promises while events keep failing: other streams go on, and the figures tell the truth."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tests.support.promises.facts import Facts, Finding, Violation
from tests.support.promises.history import Call
from tests.support.promises.lives import FINISHING, Life

TRIES: Final = 3
"""After two failures an event keeps failing, so only its third delivery shows that such an event is retried."""


def progress(facts: Facts, life: Life) -> Iterator[Finding]:
    """During an outage of one stream, that stream is retried and the others are finished, unless they are parked."""
    for outage in facts.history.of("outage"):
        is_due = life.append.ended < outage.began and life.is_due_until(outage.ended)
        if not is_due or life.event in outage.result.listed:
            continue
        if life.event.stream != outage["stream"]:
            yield "starved", f"is not delivered while the stream {outage['stream']} fails", outage
            continue
        in_line = [*life.earlier, life] if facts.options.ordered else [life]
        pulls = {one.pull.began for each in in_line for one in each.handouts if one.pull.began < outage.ended}
        if len(pulls) < TRIES or max(pulls) < outage.began:
            yield "not retried", "is passed by new events again and again", outage


def lag(facts: Facts) -> Iterator[Violation]:
    """The lag counts the unprocessed events that are not parked, and the parked ones are counted as they are listed."""
    for call in facts.history.of("figures"):
        figures = call.result
        lives = [each for each in facts.lives.values() if each.append.ended < call.began]
        lives = [each for each in lives if each.event not in figures.listed]
        least = sum(each.is_due_until(call.ended) for each in lives)
        most = sum(not _is_over(facts, each, call) for each in lives)
        if not least <= figures.lag <= most or figures.parked != len(figures.listed):
            yield Violation("lag", f"{least} to {most} events are due", call, None)


def _is_over(facts: Facts, life: Life, call: Call) -> bool:
    """Return whether the event is certainly finished or removed before a call."""
    answers = filter(None, (each.did(*FINISHING) for each in life.handouts))
    stored = (each.ended for each in answers if not facts.may_be_forgotten(each, call.ended))
    return min(life.discarded_by, life.gone_by, *stored) < call.began


def only_for_the_owner(facts: Facts, life: Life) -> Iterator[Finding]:
    """At any moment, the list of parked events has only those that need the owner, and each for a reason."""
    for call in facts.history.of("parked"):
        if life.event in call.result.replaying:
            yield "listed", "is listed as parked although the node will deliver it", call
        elif life.event in call.result.parked and not facts.parking.allows(
            life.event, call.began, call.ended
        ):
            yield "parked", "is parked although it has retries left, and nothing blocks it", call
