"""What the manual promises about events that are not processed: none is skipped in silence."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from tests.support.promises.facts import Facts, Finding, Violation, awaits
from tests.support.promises.history import NEVER, Call
from tests.support.promises.lives import Life

DEFAULT_HOLD_MS: Final = 30 * 86_400_000


def at_rest(facts: Facts, life: Life) -> Iterator[Finding]:
    """Once a consumer can get nothing more, each event is finished, removed, or parked for a reason."""
    for call in facts.history.of("parked"):
        if not call["at_rest"] or life.append.ended > call.began:
            continue
        if life.event in call.result.replaying:
            yield "stuck", "is listed as being replayed, but is not delivered", call
        elif life.event in call.result.parked:
            if not facts.parking.allows(life.event, call.began, call.ended):
                yield "parked", "is parked although it has retries left, and nothing blocks it", call
        elif life.is_due_until(call.ended):
            yield "skipped", "still exists, but is neither processed nor parked", call


def protection(facts: Facts, life: Life) -> Iterator[Finding]:
    """Only a delete or a forced scavenge removes an event that is due, until the hold has expired."""
    is_forced = any(call.kind == "delete" or call["force"] for call in life.removals)
    if not life.removals or is_forced or life.may_be_gone < facts.reset:
        return
    hold_ms = facts.options.retention_hold_max_ms or DEFAULT_HOLD_MS
    may_be_released = min(life.may_be_finished, facts.history.after(life.append.began, hold_ms))
    if life.gone_by < may_be_released and not facts.parking.allows(
        life.event, life.may_be_gone, life.gone_by
    ):
        yield "protection", "is removed without force while it is due", life.removals[-1]


def end_of_protection(facts: Facts) -> Iterator[Violation]:
    """A scavenge removes what it is asked to if it is forced, or if nothing up to there is still due."""
    for call in facts.history.of("shorten"):
        if call.error or "by" in call.given:  # A policy may wait until more events can go.
            continue
        known = [life for life in facts.lives.values() if life.append.ended < call.began]
        wanted = [life for life in known if life.event.stream == call["stream"]][: -call["keep"]]
        if (kept := next((life for life in wanted if life.event.version >= call.result), None)) is None:
            continue
        up_to_it = (life for life in facts.lives.values() if life.event.position <= kept.event.position)
        is_free = call["force"] or all(_is_settled(facts, life, call) for life in up_to_it)
        if is_free and call.ended < kept.may_be_gone:
            yield Violation("kept", f"{kept.event} stays although nothing protects it", call, kept.event)


def _is_settled(facts: Facts, life: Life, call: Call) -> bool:
    """Return whether the event is durably acknowledged, skipped or parked for the whole of a call."""
    answers = filter(None, (each.did("ack", "skip", "park") for each in life.handouts))
    return facts.options.ack_durability == "durable" and any(
        each.ended < call.began
        and not (each["action"] == "park" and facts.happens(("replay",), each.began, call.ended))
        for each in answers
    )


def losses(facts: Facts) -> Iterator[Violation]:
    """`$retention` counts each event that was removed and never finished, and none that was not needed.

    An event in flight is counted as soon as it is given back, and not only when a consumer asks for it again.
    """
    *earlier, last = facts.history.of("losses")
    for call in (*(each for each in earlier if each.given.get("given_back")), last):
        yield from _losses_in(facts, call)


def _losses_in(facts: Facts, call: Call) -> Iterator[Violation]:
    removed = [life for life in facts.lives.values() if life.removals]
    unfinished = (life for life in removed if life.may_be_finished == NEVER)
    lost = [
        life.event for life in unfinished if facts.reset < life.may_be_gone and not _is_hidden(facts, life)
    ]
    records = call.result[max((each["earlier_losses"] for each in facts.history.of("reset")), default=0) :]
    recorded = sum(record.events for record in records)
    for stream, count in Counter(event.stream for event in lost).items():
        named = sum(record.events for record in records if stream in record.streams)
        if named < count:
            events = [event for event in lost if event.stream == stream]
            yield Violation("loss", f"{events} are lost, but {named} are recorded", call, events[0])
    if recorded < len(lost):
        yield Violation("loss", f"{len(lost)} events are lost, but {recorded} are recorded", call, lost[0])
    # Removals that overlap may each record the same event.
    most = sum(len(life.removals) for life in removed if _may_be_lost(facts, life))
    if recorded > most:
        yield Violation(
            "false loss", f"at most {most} events are lost, but {recorded} are recorded", call, None
        )


def _is_hidden(facts: Facts, life: Life) -> bool:
    """Return whether the leader may have lost its memory while a consumer held the removed event."""
    return any(
        facts.happens(("failover",), life.may_be_gone, each.revoked_by)
        for each in life.handouts
        if each.pull.began < life.gone_by
        and not ((answer := each.did("retry", "park")) and answer.ended < life.may_be_gone)
    )


def _may_be_lost(facts: Facts, life: Life) -> bool:
    """Return false if the removed event was finished before, or was held meanwhile and then finished in time."""
    answers = (each.did("ack", "skip") for each in life.handouts if each.pull.ended < life.may_be_gone)
    is_spared = any(answer and not facts.may_be_forgotten(answer, NEVER) for answer in answers)
    return not is_spared and life.may_be_gone < life.discarded_by


def caught_up(facts: Facts, life: Life) -> Iterator[Finding]:
    """`wait_for` and the statistics report no more progress than there is."""
    for call in facts.history.of("wait"):
        if awaits(call, life) and life.is_due_until(call.ended):
            yield "caught up", "is unprocessed, but wait_for returns", call
    for call in facts.history.of("stats"):
        if not _shows_work(call) and life.append.ended < call.began and life.is_due_until(call.ended):
            yield "caught up", "is unprocessed, but there is no lag and nothing is parked", call


def _shows_work(stats: Call) -> bool:
    return bool(stats.result["lag"] or stats.result.get("parked"))


def nothing_left(facts: Facts) -> Iterator[Violation]:
    """In the end, `wait_for` and the statistics report no work unless something is parked."""
    listing, stats, wait = (facts.history.of(kind)[-1] for kind in ("parked", "stats", "wait"))
    if not any(listing.result) and (wait.error or any(stats.result.values())):
        yield Violation("behind", "nothing is delivered or parked, but work is reported", wait, None)
