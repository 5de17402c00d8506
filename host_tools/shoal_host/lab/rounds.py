"""What the lab records about its ordered subscriptions.

A *round* is the life of one such subscription, which has streams of its own. Only a subscription's first ten losses are
sure to be recorded, so the lab begins a new round before a full disk has caused that many.
"""

from __future__ import annotations

from typing import Final

import msgspec

SURE_RECORDS: Final = 10
"""How many losses of a subscription get a record each. A crash can lose the records of later ones."""


class HandlerCall(msgspec.Struct, frozen=True, omit_defaults=True):
    """One call of the consumer's handler, which has processed the event unless it `failed`.

    If an earlier event was unprocessed, `first_version` is where the stream began during the call.
    """

    version: int
    failed: bool = False
    first_version: int = 0
    at_us: int = 0


class StreamHistory(msgspec.Struct):
    """What happened to one stream of a round.

    - `appended`: the number of events. All of them were acknowledged.
    - `calls`: the calls of the handler, in their order.
    - `first_version`: where the stream began at the end of the round.
    """

    appended: int = 0
    calls: list[HandlerCall] = []
    first_version: int = 0


class RoundRecord(msgspec.Struct, tag_field="line", tag="round"):
    """One round, with its streams by id.

    - `seen_parked`: the events that the operator found parked, each counted once.
    - `replays`: the replays that found parked events.
    - `scavenged`: the events that scavenges have reported as removed.
    - `held`: the scavenges that the subscription held back.
    - `parked`, `lag`: what the subscription had left after the last replay.
    """

    subscription: str
    streams: dict[str, StreamHistory]
    begin_us: int = 0
    end_us: int = 0
    seen_parked: int = 0
    replays: int = 0
    scavenged: int = 0
    held: int = 0
    parked: int = 0
    lag: int = 0


class LossRecord(msgspec.Struct, frozen=True, tag_field="line", tag="loss"):
    """An event `unsettled-events-removed` of the stream `$retention`, with the fields that the manual describes."""

    subscription: str
    stream_id: str
    first_version: int = 0
    last_version: int = -1
    parked: int = 0
    events: int = 0

    @property
    def total(self) -> int:
        """The number of lost events."""
        return self.events or self.last_version + 1 - self.first_version + self.parked
