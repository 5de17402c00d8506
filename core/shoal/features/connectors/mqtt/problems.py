"""Counts the messages that an input leaves out, and keeps the problems that its status shows."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from shoal.features.connectors.connector import ConnectorContext
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.mqtt.payloads import REMARKS
from shoal.features.connectors.views import Counts, Refusal

# A problem's kind is told from its texts: a lost session has the subject `_SESSION`, a warning has a reason that begins
# with `_STORED`, and any other is a lost message. The last `_KEPT` of each kind are kept.
_SESSION: Final = "its session"
_STORED: Final = "stored"
_KEPT: Final = 10
_QUIET_MS: Final = 60_000

_log = logging.getLogger("shoal.connectors")


def _kind(refusal: Refusal) -> str:
    if refusal.subject == _SESSION:
        return _SESSION
    return _STORED if refusal.reason.startswith(_STORED) else "lost"


class Problems:
    """Keeps the latest lost sessions, lost messages, warnings and remarks. One kind never displaces another."""

    def __init__(self, context: ConnectorContext) -> None:
        self._context = context
        saved = msgspec.json.decode(context.saved, type=Counts | None) or Counts()
        self.skipped = saved.skipped
        self._lost = self._saved_lost = saved.lost
        self._refusals = saved.refusals
        self._unsaved = False
        self._warned_ms: list[int] = []
        self._remarks: dict[str, dict[bytes, None]] = {each: {} for each in REMARKS}
        """The latest topics of each remark. They are not saved, because cameras would cause writes for ever."""

    @property
    def counts(self) -> Counts:
        """The counts of skipped and lost messages, and the latest problems."""
        return Counts(skipped=self.skipped, lost=self._lost, refusals=self._refusals)

    @property
    def remarks(self) -> list[Refusal]:
        """The topics whose latest messages charts and alarms cannot read."""
        return [self._refusal(topic, how) for how, topics in self._remarks.items() for topic in topics]

    @property
    def unsaved_losses(self) -> dict[str, Counts]:
        """Maps the input's id to `counts` if a message was lost since the last `save`, and is empty otherwise."""
        return {self._context.id: self.counts} if self._lost > self._saved_lost else {}

    def resume(self, losses: Mapping[str, Counts]) -> None:
        """Count exactly the losses of the stored batches, given the `unsaved_losses` that the last one has."""
        # The broker repeats the messages of a batch that was not stored, so those are counted again.
        self._lost = self._saved_lost
        if (counts := losses.get(self._context.id)) and counts.lost > self._lost:
            self._lost = counts.lost
            self._refusals = counts.refusals
            self._unsaved = True

    def lose(self, message: Message, reason: str) -> None:
        """Record that a message could not be stored, unless it is the replay of one whose loss is listed."""
        refusal = msgspec.structs.replace(self._refusal(message.topic, reason), excludable=True)
        # With `shows_retain`, a new message of QoS 1 can look like a replay.
        is_replay = message.replayed and not (message.shows_retain and message.packet_id)
        if not (is_replay and refusal in self._refusals):
            self._add(refusal)
            self._lost += 1
            self._unsaved = True

    def warn(self, topic: bytes, how: str) -> None:
        """Record that a message was stored in an unexpected way. `how` begins with "stored"."""
        refusal = self._refusal(topic, how)
        now_ms = self._context.clock.monotonic_ms()
        if self._add(refusal):
            # Many topics can take turns in the list, so limit the log lines and the writes.
            self._warned_ms = [each for each in self._warned_ms if now_ms - each < _QUIET_MS]
            if len(self._warned_ms) < _KEPT:
                self._warned_ms.append(now_ms)
                self._unsaved = True
                _log.warning(
                    "%s, topic %s: %s", self._context.activity.label, refusal.subject, refusal.reason
                )

    def remark(self, topic: bytes, how: str | None) -> None:
        """Record which of the `REMARKS` applies to a topic's latest message, or with None, that none does."""
        for each, topics in self._remarks.items():
            if each != how:
                topics.pop(topic, None)
            elif topic not in topics:
                topics[topic] = None
                if len(topics) > _KEPT:
                    del topics[next(iter(topics))]

    def withdraw(self, topic: bytes, how: str) -> None:
        """Remove a warning that no longer applies."""
        if self._refusals and (refusal := self._refusal(topic, how)) in self._refusals:
            self._refusals = [each for each in self._refusals if each != refusal]
            self._unsaved = True

    def withdraw_all(self, words: str, *, but: Iterable[str]) -> None:
        """Remove the warnings that contain `words` from all topics, except for the warnings in `but`."""
        kept = {*map(self._context.activity.safe, but)}
        self._refusals = [each for each in self._refusals if words not in each.reason or each.reason in kept]

    def lose_session(self, reason: str) -> None:
        """Record that the broker no longer has the input's session."""
        self._add(Refusal(_SESSION, reason))
        self._unsaved = True
        _log.warning("%s: %s", self._context.activity.label, reason)

    async def save(self) -> None:
        """Save new problems, so that the next leader shows them too. Raises Unavailable."""
        if self._unsaved:
            await self._context.save(msgspec.json.encode(self.counts))
            self._saved_lost = self._lost
            self._unsaved = False

    def _refusal(self, topic: bytes, reason: str) -> Refusal:
        safe = self._context.activity.safe
        return Refusal(safe(topic.decode(errors="backslashreplace")), safe(reason))

    def _add(self, new: Refusal) -> bool:
        """Add a problem, and return whether its subject is new. A topic keeps only its latest problem of a kind."""
        kind = _kind(new)
        same = [each for each in self._refusals if _kind(each) == kind]
        others = [each for each in same if kind == _SESSION or each.subject != new.subject]
        self._refusals = [each for each in self._refusals if _kind(each) != kind] + [*others, new][-_KEPT:]
        return len(others) == len(same)
