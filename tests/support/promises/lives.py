"""Sorts a history by event: when each was appended, handed out, answered and removed."""

# Calls overlap and some fail, so most facts come in two strengths. A name with `may` is the earliest tick at which
# something can have happened, and one with `by` is the tick at which it has certainly happened.

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from shoal.errors import EventsNeeded, InvalidRequest, LeaseExpired
from shoal.types import ENDLESS_RETRIES
from tests.support.promises.history import NEVER, Call, History, Leased, Ref

FINISHING: Final = ("ack", "skip", "through")
FORGETTING: Final = ("failover", "failed write")
"""After these, the store may lack what was only in the leader's memory."""
INTERRUPTING: Final = ("restart", *FORGETTING)
"""These may end every lease. A `restart` is orderly."""


def first(ticks: Iterable[float]) -> float:
    """Return the earliest of some ticks, or NEVER."""
    return min(ticks, default=NEVER)


@dataclass(eq=False)
class Handout:
    """One delivery of an event. The drivers answer each at most once."""

    leased: Leased
    pull: Call
    answer: Call | None = None
    may_time_out: float = NEVER
    may_be_revoked: float = NEVER
    """When the lease may have ended for any reason but its own answer."""
    revoked_by: float = NEVER
    """When the consumer has certainly given the event back, by failing at an earlier one or by leaving."""

    @property
    def consumer(self) -> str:
        """The name of the consumer that pulled."""
        return str(self.pull["consumer"])

    @property
    def may_end(self) -> float:
        """The tick until which the consumer certainly holds the event."""
        return min(self.may_be_revoked, NEVER if self.answer is None else self.answer.began)

    def tried(self, *actions: str) -> Call | None:
        """Return the answer, if it has one of these actions and was not refused. It may have failed otherwise."""
        answer = self.answer
        if answer is None or answer.error in (LeaseExpired, InvalidRequest):
            return None
        return answer if answer["action"] in actions else None

    def did(self, *actions: str) -> Call | None:
        """Return the answer, if it has one of these actions and succeeded while the lease was certainly valid."""
        answer = self.tried(*actions)
        return answer if answer and not answer.error and answer.ended < self.may_be_revoked else None


@dataclass(eq=False)
class Life:
    """All that the calls show of one event."""

    event: Ref
    append: Call
    earlier: list[Life]
    """The earlier events of its stream."""
    handouts: list[Handout] = field(default_factory=list)
    may_be_finished: float = NEVER
    """When it may have been acknowledged or skipped."""
    discards: list[Call] = field(default_factory=list)
    """The calls of the operator that may have skipped it."""
    discarded_by: float = NEVER
    removals: list[Call] = field(default_factory=list)
    """The calls of which one has removed it. There are none if it exists to the end."""
    gone_by: float = NEVER

    @property
    def may_be_gone(self) -> float:
        """The tick until which the event certainly exists."""
        return first(call.began for call in self.removals)

    def is_due_until(self, tick: float) -> bool:
        """Return whether the event has certainly been neither finished nor removed before `tick`."""
        return tick < self.may_be_finished and tick < self.may_be_gone


def lives_of(history: History) -> dict[Ref, Life]:
    """Return the lives of all appended events, in the order of their positions."""
    lives: dict[Ref, Life] = {}
    streams: dict[str, list[Life]] = defaultdict(list)
    appended = {event: call for call in history.of("append") for event in call.result or ()}
    for event in sorted(appended, key=lambda each: each.position):
        lives[event] = Life(event, appended[event], [*streams[event.stream]])
        streams[event.stream].append(lives[event])
    _add_handouts(history, lives)
    _add_discards(history, lives)
    reads = [(call, {*call.result}) for call in history.of("read")]
    for life in lives.values():
        _add_removals(
            history, life, [each for each in reads if each[0]["stream"] in (None, life.event.stream)]
        )
        for handout in life.handouts:
            _add_end_of_lease(history, life, handout)
    return lives


def _add_handouts(history: History, lives: dict[Ref, Life]) -> None:
    answers = {leased: call for call in history.of("answer") for leased in call["events"]}
    for pull in sorted(history.of("pull"), key=lambda call: call.ended):
        for leased in pull.result or ():
            life = lives[leased.event]
            handout = Handout(leased, pull, answers.get(leased))
            life.handouts.append(handout)
            if answer := handout.tried(*FINISHING):
                life.may_be_finished = min(life.may_be_finished, answer.began)


def _add_discards(history: History, lives: dict[Ref, Life]) -> None:
    for call in history.of("discard"):
        if call["event"] is not None:
            named = [call["event"]]
        else:
            named = _last_before(history, "parked", call).result.parked
            if history.options.max_retries == ENDLESS_RETRIES:
                named = named + _last_before(history, "failing", call).result
        # The call returns only a number. If that is not the expected one, it may have skipped other events.
        is_exact = call.result == len(named)
        if call.result == 0:
            continue
        for event in named if is_exact or call["event"] else lives:
            life = lives[event]
            if life.append.began < call.ended:
                life.discards.append(call)
                life.may_be_finished = min(life.may_be_finished, call.began)
                life.discarded_by = min(life.discarded_by, call.ended if is_exact else NEVER)


def _last_before(history: History, kind: str, call: Call) -> Call:
    return [each for each in history.of(kind) if each.ended < call.began][-1]


def _add_removals(history: History, life: Life, reads: list[tuple[Call, set[Ref]]]) -> None:
    event = life.event
    seen = max([life.append.began, *(call.began for call, events in reads if event in events)])
    calls = [call for call in history.of("delete", "shorten") if call["stream"] == event.stream]
    calls = [call for call in calls if call.error is not EventsNeeded]
    gone_by = first(call.ended for call in calls if _proves_removal(call, life))
    missed_by = first(
        call.ended
        for call, events in reads
        if call.began > max(seen, life.append.ended) and event not in events
    )
    life.gone_by = min(gone_by, missed_by)
    if life.gone_by < NEVER:
        life.removals = [
            call
            for call in calls
            if seen < call.ended
            and call.began < life.gone_by
            and (call.result is None or event.version < call.result)
        ]


def _proves_removal(call: Call, life: Life) -> bool:
    if call.kind == "delete":
        return life.append.ended < call.began
    return call.result is not None and life.event.version < call.result


def _add_end_of_lease(history: History, life: Life, handout: Handout) -> None:
    options = history.options
    pull = handout.pull
    handout.may_time_out = history.after(pull.began, min(options.ack_timeout_ms, options.consumer_timeout_ms))
    leaves = [call for call in history.of("leave") if call["consumer"] == handout.consumer]
    endings = [call for call in (*leaves, *history.of(*INTERRUPTING)) if call.ended > pull.began]
    handout.may_be_revoked = first([handout.may_time_out, *(call.began for call in endings)])
    handout.revoked_by = first(call.ended for call in leaves if call.began > pull.ended)
    # A skip ends the lease of its event. The consumer may yet fail at it, and would then drop the stream's later ones.
    for skipped in (life, *(each for each in life.earlier if each.handouts and options.ordered)):
        skips = (call.began for call in skipped.discards if call.ended > pull.began)
        handout.may_be_revoked = first([handout.may_be_revoked, *skips])
    if not options.ordered:
        return
    # A failed event holds back the rest of its stream, so its failure ends the leases of the later events too.
    for before in earlier_handouts(life):
        if (failure := before.tried("retry", "park")) and failure.ended > pull.began:
            handout.may_be_revoked = min(handout.may_be_revoked, failure.began)
            if before.did("retry", "park") and failure.began > pull.ended:
                handout.revoked_by = min(handout.revoked_by, failure.ended)
        answered_by = answer.ended if (answer := before.did("ack", "skip", "retry", "park")) else NEVER
        # A lease begins at some moment of its pull, so it times out between two ticks.
        timed_out_by = history.after(int(before.pull.ended), options.ack_timeout_ms)
        if (
            before.consumer == handout.consumer
            and pull.began < timed_out_by
            and before.may_time_out < answered_by
        ):
            handout.may_be_revoked = min(handout.may_be_revoked, max(pull.began, before.may_time_out))


def earlier_handouts(life: Life) -> Iterator[Handout]:
    """Yield the deliveries of the earlier events of the same stream."""
    return (handout for earlier in life.earlier for handout in earlier.handouts)
