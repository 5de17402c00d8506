"""Hands an output's batches to its target, and tells another shoal with each request how complete its copy is."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from shoal.features.connectors.connector import Activity
from shoal.features.connectors.definitions import OutputDefinition
from shoal.features.connectors.outputs.delivery import deliver
from shoal.features.connectors.outputs.place import Place
from shoal.features.connectors.outputs.target import KeepsReceipts, SkipsRepeats, Target
from shoal.model.rows import POSITION, STREAM_ID, Row
from shoal.store.subscriptions.output_feed import OutputFeed
from shoal.types import Event

_SPLIT: Final = (
    "the target has got an append in parts, so a query there may have seen only a part. The append exceeded the "
    "target's limits, had a refused event, or was too large for the link"
)
_position_of: Final = attrgetter("position")


class Delivered(NamedTuple):
    """What became of a batch. `refused` and `doubt` are those of an `Outcome`.

    `accepted` has the positions that the target has stored or `skipped`.
    """

    refused: Mapping[int, str]
    doubt: str | None
    accepted: set[int]
    skipped: int


class Courier:
    """Serves one connection. `keeper` is the target, if that is another shoal."""

    def __init__(
        self, target: Target, place: Place, definition: OutputDefinition, activity: Activity, silence_s: float
    ) -> None:
        self._target = target
        self._place = place
        self._definition = definition
        self._activity = activity
        self._silence_s = silence_s
        self.keeper = target if isinstance(target, KeepsReceipts) else None
        self._skipper = target if isinstance(target, SkipsRepeats) else None

    async def state_tally(self, feed: OutputFeed, *, is_idle: bool = False) -> bool:
        """Give the connection the present tally, and return whether that has changed. Raises Unavailable."""
        has_changed, feed.parked_changed = feed.parked_changed, False
        if (account := self._place.account) is None or (keeper := self.keeper) is None:
            return False
        # The feed does not hear of parked events that are removed.
        await account.recount(parked=has_changed or bool(is_idle and keeper.tally and keeper.tally.parked))
        before, keeper.tally = keeper.tally, account.stated(account.book.tally)
        return keeper.tally != before

    async def deliver(
        self, rows: Sequence[Row], sent_ahead: set[int], *, is_partial: bool = False, bisects: bool = True
    ) -> Delivered:
        """Send the events that the target has not got yet. `is_partial` says that the rows end within an append."""
        account = self._place.account
        keeper = self.keeper
        events = [Event.of_row(row) for row in self._new_among(rows) if row[POSITION] not in sent_ahead]
        if prefix := self._definition.prefix:
            for event in events:
                event.stream_id = prefix + event.stream_id

        async def send(part: Sequence[Event]) -> Mapping[int, str]:
            last = part[-1]
            following = bisect_right(events, last.position, key=_position_of)
            is_split = events[following].epoch_us == last.epoch_us if following < len(events) else is_partial
            # Only a batch that gets a receipt advances the output.
            if account and keeper and keeper.ledger:
                keeper.tally = account.stated(account.through(rows, last.position, is_partial=is_split))
            refusals = await self._target.send(part)
            if account and keeper and keeper.tally:
                account.confirmed(keeper.tally)
            if is_split:
                self._note_split()
            return refusals

        refused, doubt = await deliver(send, events, self._silence_s, bisects=bisects)
        if refused:
            torn = {each.epoch_us for each in events if each.position in refused}
            if any(each.epoch_us in torn and each.position not in refused for each in events):
                self._note_split()
        skipped = 0
        if self._skipper is not None:
            skipped, self._skipper.skipped = self._skipper.skipped, 0
        reasons = {position: self._activity.safe(reason) for position, reason in refused.items()}
        return Delivered(reasons, doubt, {*map(_position_of, events)} - refused.keys(), skipped)

    def _new_among(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Leave out the events that the target has got while the output had other streams."""
        for offered in self._place.saved.offered:
            if rows and rows[0][POSITION] <= offered.through:
                selects = offered.choice.selects()
                span = range(offered.after + 1, offered.through + 1)
                rows = [row for row in rows if not (row[POSITION] in span and selects(row[STREAM_ID]))]
        return rows

    def _note_split(self) -> None:
        if self._definition.keeps_appends:
            self._place.warnings.add(_SPLIT)
