"""The records of events that were removed although somebody needed them."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from shoal.base.text import counted
from shoal.model.machine.commands import Append, ProposedEvent, Write
from shoal.store.pipeline.context import StoreContext
from shoal.types import ANY_VERSION

LOSSES: Final = "$retention"
"""The stream of these records."""
LOST: Final = "unsettled-events-removed"
OVERRIDDEN: Final = "holds-overridden"
SKIPPED: Final = "parked-events-skipped"

KeptBy = Literal["policies", "projections", "snapshots"]
_WORDS: Final[dict[KeptBy, str]] = {
    "policies": "shoal's built-in policies have removed {} that your own policies keep",
    "projections": "retention has removed {} that a followed projection had not applied",
    "snapshots": "retention has removed {} that a snapshot needed, so its state no longer loads",
}


class Overridden(msgspec.Struct):
    """A record in `LOSSES`: a nearly full disk has cost `events` events that others than subscriptions needed."""

    kept_by: KeptBy
    events: int
    stream_id: str
    """One of their streams."""

    def after(self, earlier: Overridden | None) -> Overridden:
        """Return this record with the events of an `earlier` one added."""
        return Overridden(self.kept_by, self.events + (earlier.events if earlier else 0), self.stream_id)

    def __str__(self) -> str:
        what = _WORDS[self.kept_by].format(counted(self.events, "old event"))
        return f"the disk is nearly full, so {what}, as in {self.stream_id!r}"


class Skipped(msgspec.Struct):
    """A record in `LOSSES`: an operator has given up parked events of an output, so its target will never get them."""

    subscription: str
    events: int


async def record(context: StoreContext, event_type: str, facts: object) -> None:
    """Append a record to `LOSSES`, which works on a full disk too."""
    data = msgspec.json.encode(facts)
    event = ProposedEvent(context.ids.take(1)[0], own_id=False, event_type=event_type, data=data)
    await context.submit(Append(context.name, [Write(LOSSES, ANY_VERSION, [event])]), LOSSES, len(data))
