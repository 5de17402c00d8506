"""What the manual promises about events that are not processed: none is skipped in silence."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from tests.support.promises.facts import Facts, Finding, Violation, awaits
from tests.support.promises.history import NEVER, Call
from tests.support.promises.lives import Handout, Life


def at_rest(facts: Facts, life: Life) -> Iterator[Finding]:
    """Once a consumer can get nothing more, each event is finished, removed or parked."""
    for call in facts.history.of("parked"):
        if not call["at_rest"] or life.append.ended > call.began or life.event in call.result.parked:
            continue
        if life.is_due_until(call.ended):
            yield "skipped", "still exists, but is neither processed nor parked", call


def protection(facts: Facts, life: Life) -> Iterator[Finding]:
    """Only force removes an event that is not finished, unless the subscription's own time limit has passed.

    A delete also takes an event that a consumer has.
    """
    if not life.removals or any(call["force"] for call in life.removals) or life.may_be_gone < facts.reset:
        return
    may_be_released = life.may_be_finished
    if (limit_ms := facts.options.retention_hold_max_ms) is not None:
        may_be_released = min(may_be_released, facts.history.after(life.append.began, limit_ms))
    may_be_leased = any(
        each.pull.began < call.ended and call.began < min(each.revoked_by, _given_back_by(each))
        for call in life.removals
        if call.kind == "delete"
        for each in life.handouts
    )
    if life.gone_by < may_be_released and not may_be_leased:
        yield "protection", "is removed without force while it is due or parked", life.removals[-1]


def _given_back_by(handout: Handout) -> float:
    return answer.ended if (answer := handout.did("retry", "park")) else NEVER


def protection_of_states(facts: Facts, life: Life) -> Iterator[Finding]:
    """Only force or a delete removes an event that a projection has not applied, or that follows a class's snapshot."""
    for call in life.removals:
        if call.kind == "shorten" and not call["force"] and (holders := _holders(facts, life, call)):
            yield "protection", f"is removed without force although {holders} need it", call


def _holders(facts: Facts, life: Life, call: Call) -> list[str]:
    """Return the projection and the classes that need an event. No driver lets their calls overlap a removal."""
    event = life.event
    earlier = (each for each in facts.history.of("hold") if each.ended < call.began)
    latest = {each["holder"]: each for each in earlier if each["stream"] in (None, event.stream)}
    last_gone = max((each.event.position for each in life.earlier if each.gone_by < call.began), default=0)
    # A snapshot is of no use once an event after it is gone.
    usable = (each for each in latest.values() if each["stream"] is None or each["after"] >= last_gone)
    return [each["holder"] for each in usable if each["after"] < event.position]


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
        is_needed = _holders(facts, kept, call) or not all(
            _is_settled(facts, life, call) for life in up_to_it
        )
        is_free = call["force"] or not is_needed
        if is_free and call.ended < kept.may_be_gone:
            yield Violation("kept", f"{kept.event} stays although nothing protects it", call, kept.event)


def _is_settled(facts: Facts, life: Life, call: Call) -> bool:
    """Return whether the event is durably acknowledged or skipped before a call."""
    answers = filter(None, (each.did("ack", "skip") for each in life.handouts))
    settled_by = min([life.discarded_by, *(each.ended for each in answers)])
    return facts.options.ack_durability == "durable" and settled_by < call.began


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
