"""What the manual promises about handing events out, and about the answers of consumers."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations, pairwise

from shoal.errors import LeaseExpired
from tests.support.promises.facts import Facts, Finding, Violation, awaits
from tests.support.promises.history import NEVER, Call
from tests.support.promises.lives import FINISHING, INTERRUPTING, Handout, Life, earlier_handouts, first


def order(facts: Facts, life: Life) -> Iterator[Finding]:
    """In an ordered subscription, a consumer gets an event only with or after the earlier ones of its stream."""
    for handout in life.handouts if facts.options.ordered else ():
        for earlier in life.earlier:
            if earlier.is_due_until(handout.pull.ended) and not _is_ahead(earlier, handout):
                yield "order", f"is handed out before {earlier.event}", handout.pull


def _is_ahead(earlier: Life, handout: Handout) -> bool:
    """Return whether the consumer of `handout` may have the `earlier` event in front of it."""
    pull = handout.pull
    before = [each for each in earlier.handouts if each.pull.ended <= pull.ended]
    if not before or (last := before[-1]).consumer != handout.consumer:
        return False
    if last.pull is pull:
        return bool(pull.result.index(last.leased) < pull.result.index(handout.leased))
    failure = last.did("retry", "park")
    return pull.began < min(last.revoked_by, failure.ended if failure else NEVER)


def one_holder(facts: Facts, life: Life) -> Iterator[Finding]:
    """Nobody gets an event that is held. Where streams are kept together, one consumer holds a stream."""
    for held, again in pairwise(life.handouts):
        if again.pull.ended < held.may_end and again.pull.ended < again.may_end:
            yield "one holder", f"is handed out while {held.consumer} holds it", again.pull
    if not facts.options.ordered and facts.options.strategy != "by_stream":
        return
    for handout in life.handouts:
        for other in earlier_handouts(life):
            both_from = max(handout.pull.ended, other.pull.ended)
            both_until = min(handout.may_end, other.may_end, facts.lives[other.leased.event].may_be_gone)
            if handout.consumer != other.consumer and both_from < both_until:
                yield "one holder", f"and {other.leased.event} are held by two consumers", handout.pull


def attempts(facts: Facts, life: Life) -> Iterator[Finding]:
    """No two deliveries have the same lease, and under one leader a later one has a higher attempt."""
    for one, other in combinations(life.handouts, 2):
        is_later = one.pull.ended < other.pull.began
        is_same_leader = not facts.happens(INTERRUPTING, one.pull.began, other.pull.ended)
        if one.leased.lease == other.leased.lease:
            yield "attempts", "has the same lease twice", other.pull
        elif is_later and is_same_leader and other.leased.attempt <= one.leased.attempt:
            yield "attempts", f"has attempt {other.leased.attempt} after {one.leased.attempt}", other.pull


def answers(facts: Facts, life: Life) -> Iterator[Finding]:
    """A valid lease is accepted. So is a late acknowledgement, unless another consumer has got the event."""
    for handout in life.handouts:
        extensions = [call for call in facts.history.of("extend") if call["event"] == handout.leased]
        for call in extensions:
            if call.error and call.ended < handout.may_end:
                yield "refused", "has a valid lease, which is not extended", call
        answer = handout.answer
        # One invalid lease is reason enough to refuse a whole batch.
        if answer is None or answer.error is not LeaseExpired or len(answer["events"]) > 1:
            continue
        if answer.ended < handout.may_be_revoked:
            yield "refused", "has a valid lease, which is refused", answer
        elif answer["action"] == "ack" and _is_only_late(facts, life, handout, answer):
            yield "refused", "went to no other consumer, but its late acknowledgement is refused", answer


def _is_only_late(facts: Facts, life: Life, handout: Handout, answer: Call) -> bool:
    """Return whether nothing but time has passed between a delivery and its answer."""
    began = handout.pull.began
    others = (each.pull for each in life.handouts if each is not handout)
    return not (
        any(began < pull.ended and pull.began < answer.ended for pull in others)
        or facts.happens(INTERRUPTING, began, answer.ended)
        or facts.parking.allows(life.event, began, answer.ended)
        or min(handout.revoked_by, life.may_be_gone) < answer.ended
    )


def outdated_leases(facts: Facts, life: Life) -> Iterator[Finding]:
    """While another consumer holds the event, an earlier lease can be neither answered nor extended."""
    for old, new in combinations(life.handouts, 2):
        extensions = [call for call in facts.history.of("extend") if call["event"] == old.leased]
        # An acknowledgement by position names no lease.
        for call in filter(None, [old.tried("ack", "skip", "retry", "park"), *extensions]):
            is_taken = old.consumer != new.consumer and old.pull.ended < new.pull.began
            is_held = new.pull.ended < call.began and call.ended < min(new.may_end, life.may_be_gone)
            if is_taken and is_held and not call.error and not _may_be_finished_before(facts, life, call):
                yield (
                    "outdated",
                    f"is held by {new.consumer}, but the lease of {old.consumer} is accepted",
                    call,
                )


def _may_be_finished_before(facts: Facts, life: Life, call: Call) -> bool:
    """Return whether another call may have finished the event. Then any lease passes for the repeat of a request."""
    others = (each.tried(*FINISHING) for each in life.handouts if each.answer is not call)
    return first(each.began for each in others if each) < call.ended or facts.happens(
        ("discard",), life.append.began, call.ended
    )


def no_repeat(facts: Facts, life: Life) -> Iterator[Finding]:
    """What is durably acknowledged or skipped, or removed, is not handed out."""
    answers = [
        each.answer
        for each in life.handouts
        if each.answer and each.tried("ack", "skip") and not each.answer.error
        if each.did("ack", "skip") or _is_only_late(facts, life, each, each.answer)
    ]
    waits = [call for call in facts.history.of("wait") if awaits(call, life)]
    for pull in (each.pull for each in life.handouts):
        durable = [each for each in answers if not facts.may_be_forgotten(each, pull.ended)]
        if first([life.discarded_by, *(call.ended for call in (*durable, *waits))]) < pull.began:
            yield "repeat", "is handed out although it was finished", pull
        if life.gone_by < pull.began:
            yield "removed", "is handed out although it was removed", pull


def stays_parked(facts: Facts, life: Life) -> Iterator[Finding]:
    """After a request to park it or after its last retry, an event comes again only through a replay."""
    failures: list[Call] = []
    for handout, again in pairwise(life.handouts):
        failures += filter(None, [handout.did("retry", "park")])
        failures = [
            each
            for each in failures
            if not facts.happens(("replay",), each.began, again.pull.ended)
            and not facts.may_be_forgotten(each, again.pull.ended)
            # The retries of an event that is listed as being replayed are counted only in the leader's memory.
            and (each["action"] == "park" or not facts.happens(INTERRUPTING, each.began, again.pull.ended))
        ]
        if len(failures) > facts.options.max_retries or any(each["action"] == "park" for each in failures):
            yield "not parked", "is handed out although it should be parked", again.pull


def limit_in_flight(facts: Facts) -> Iterator[Violation]:
    """A pull adds nothing beyond `max_in_flight`."""
    handouts = [(each, life) for life in facts.lives.values() for each in life.handouts]
    spans = [(each.pull.ended, min(each.may_end, life.may_be_gone)) for each, life in handouts]
    for pull in (call for call in facts.history.of("pull") if call.result):
        held = sum(start <= pull.ended < end for start, end in spans)
        if held > facts.options.max_in_flight:
            yield Violation("in flight", f"{held} events are held", pull, None)


def leases_end(facts: Facts) -> Iterator[Violation]:
    """An event is no longer in flight once it is answered or given back, as when an earlier one of its stream fails."""
    handouts = [each for life in facts.lives.values() for each in life.handouts]
    for call in facts.history.of("stats"):
        if facts.happens(("pull",), call.began, call.ended):
            continue  # The pull may have leased events that it never returns.
        held = sum(each.pull.ended < call.began and not _has_ended(facts, each, call) for each in handouts)
        if (counted := call.result.get("in_flight", 0)) > held:
            yield Violation(
                "lease", f"{counted} events are in flight, but at most {held} are held", call, None
            )


def _has_ended(facts: Facts, handout: Handout, call: Call) -> bool:
    answer = handout.did("ack", "skip", "retry", "park")
    if answer and answer.ended < call.began and not facts.may_be_forgotten(answer, call.ended):
        return True
    # A lease that has timed out comes back to life when its consumer responds again.
    return handout.revoked_by < min(call.began, handout.may_time_out)
