"""Works out when the manual allows each event to be parked.

An event is parked at a consumer's request, after its last retry, or in an ordered subscription behind a parked event
of its stream. It stays parked until it is replayed, skipped or removed, or until the event behind which it was parked
is replayed or skipped.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from tests.support.promises.history import NEVER, Call, History, Ref
from tests.support.promises.lives import FORGETTING, INTERRUPTING, Handout, Life, first


class Spell(NamedTuple):
    """An event may be parked from `start` to `end`.

    A replay or a skip that begins after `settled` ends the spell. By `released`, that has also ended the spells which
    this one has caused. The removal of the event ends only its own.
    """

    start: float
    settled: float
    end: float
    released: float


class Parking:
    """The spells of all events of a history."""

    def __init__(self, history: History, lives: dict[Ref, Life]) -> None:
        self._history = history
        self._releases = [call for call in history.of("replay", "discard") if call.error is None]
        self._spells: dict[Ref, set[Spell]] = {}
        blocking: dict[str, set[Spell]] = defaultdict(set)
        for event, life in lives.items():
            causes = [(start, settled, NEVER) for start, settled in self._own_causes(life)]
            if history.options.ordered:
                ahead = {each for each in blocking[event.stream] if each.end > life.append.began}
                blocking[event.stream] = ahead
                causes += [(each.start, self._last_effect(each), each.released) for each in ahead]
            spells = {self._spell(life, *cause) for cause in causes}
            self._spells[event] = {each for each in spells if each.start < each.end}
            blocking[event.stream] |= self._spells[event]

    def allows(self, event: Ref, start: float, end: float) -> bool:
        """Return whether the event may be parked at any moment between two ticks."""
        return any(each.start < end and start < each.end for each in self._spells[event])

    def _own_causes(self, life: Life) -> Iterator[tuple[float, float]]:
        """Yield the earliest and the latest tick of each occasion on which the event itself may have been parked."""
        history = self._history
        for handout in life.handouts:
            if answer := handout.tried("park"):
                yield answer.began, self._stored_by(answer)
            if (failure := self._may_fail(handout)) < NEVER and self._is_exhausted(life, failure):
                answer = handout.did("retry")
                # The store may notice a failure without an answer only much later, when a consumer asks for the event.
                yield (
                    failure,
                    self._stored_by(answer) if answer else self._noticed_by(life, handout.pull.ended),
                )
        # Replays keep their fresh retries only in the leader's memory, and a new leader suspects what was in flight.
        for call in history.of(*INTERRUPTING):
            if life.append.began < call.began and self._is_exhausted(life, call.ended):
                yield call.began, self._noticed_by(life, call.ended)

    def _stored_by(self, answer: Call) -> float:
        return NEVER if answer.error else answer.ended

    def _may_fail(self, handout: Handout) -> float:
        """Return the first tick at which a delivery may count as failed."""
        answer = handout.did("ack", "skip", "retry", "park")
        over_by = min(handout.revoked_by, NEVER if answer is None else answer.ended)
        silent = [handout.may_time_out, *(call.began for call in self._history.of(*FORGETTING))]
        rejection = handout.tried("retry", "park")
        return first(
            [
                *(at for at in silent if handout.pull.began < at < over_by),
                *([rejection.began] if rejection else []),
            ]
        )

    def _is_exhausted(self, life: Life, tick: float) -> bool:
        """Return whether the event may have failed more often than `max_retries` by `tick`."""
        history = self._history
        fresh = max((call.began for call in self._replays_of(life) if call.ended < tick), default=-1)
        handouts = [each for each in life.handouts if each.pull.began < tick]
        if fresh >= 0 and any(
            fresh < call.ended and call.began <= tick for call in history.of(*INTERRUPTING)
        ):
            return len(handouts) > history.options.max_retries
        # An event can be listed as parked while a consumer has it. That delivery may fail after the replay.
        failures = sum(
            max(each.pull.ended, at := self._may_fail(each)) > fresh and at <= tick for each in handouts
        )
        return failures > history.options.max_retries

    def _replays_of(self, life: Life) -> Iterator[Call]:
        """Yield the replays that certainly found the event parked."""
        for call in self._releases:
            if call.kind == "replay" and self._covers(call, life):
                known = max((at for at in self._known_parked(life) if at < call.began), default=NEVER)
                if known < NEVER and not any(known < each.pull.ended < call.began for each in life.handouts):
                    yield call

    def _known_parked(self, life: Life) -> Iterator[float]:
        yield from (call.ended for call in self._history.of("parked") if life.event in call.result.parked)
        yield from (answer.ended for each in life.handouts if (answer := each.did("park")))

    def _noticed_by(self, life: Life, tick: float) -> float:
        """Return when a failure after `tick` has had its effect, since the event was listed or delivered again."""
        listed = (call for call in self._history.of("parked") if life.event in call.result.parked)
        calls = (*listed, *(each.pull for each in life.handouts))
        return first([life.gone_by, *(call.ended for call in calls if call.began > tick)])

    @staticmethod
    def _covers(release: Call, life: Life) -> bool:
        return release["event"] is None or (release["event"] == life.event and release.result == 1)

    def _spell(self, life: Life, start: float, settled: float, cause_released: float) -> Spell:
        ends = (call.ended for call in self._releases if call.began > settled and self._covers(call, life))
        released = first([cause_released, *ends])
        return Spell(start, settled, min(released, life.gone_by), released)

    def _last_effect(self, spell: Spell) -> float:
        """Return the tick after which a replay of all events must release those that are parked behind `spell`."""
        return min(spell.settled, spell.end)
