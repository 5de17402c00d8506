"""An output's account of what it has sent to another shoal, which it reports there with each request.

For example, the output has sent 12 events. The target is restored, and its record of the site says 2. The output goes
back, and finds only 4 of the other 10, because finished orders were deleted. So it reports 6 as lost.

Two numbers can be compared only within one *count*. The output begins another whenever it could count the same range of
positions differently: after a loss, a change of its streams, or a time in which an earlier release has sent.
"""

from __future__ import annotations

import secrets
from bisect import bisect_right
from collections.abc import Sequence
from operator import itemgetter
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from shoal.features.connectors.connector import ConnectorContext
from shoal.features.connectors.definitions import OutputDefinition
from shoal.features.connectors.outputs.lost_events import LostEvents
from shoal.model.rows import EPOCH_US, POSITION, Row
from shoal.model.sites.reports import Report, Standing, Tally

STREAMS_NAMED: Final = 3
_position_of: Final = itemgetter(POSITION)


class Mark(NamedTuple):
    """The output had sent this many events through this position."""

    position: int
    sent: int


class Book(msgspec.Struct, frozen=True, omit_defaults=True):
    """The account as it is saved, together with each step of the output's progress."""

    output_id: str
    prefix: str
    history: str
    tally: Tally
    """Its `lost` has only the events that the output has missed when it compared the counts."""
    since: Mark | None = None
    """Where the count began. It is None if the count leaves out events that the target got before."""
    confirmed: Tally = Tally("")
    """The last tally that the target is known to have recorded."""
    checkpoint: int | None = None
    """The checkpoint with which the book was saved. If the output is further, it has sent without counting."""
    branch: str = ""
    missing_after_us: int | None = None
    is_behind: bool = False
    """Whether the target has events of this site that this store lacks. An operator dismisses that."""


class Account:
    """Keeps the book of one output. Call `load` first. All coroutines may raise Unavailable."""

    def __init__(self, definition: OutputDefinition, context: ConnectorContext, lost: LostEvents) -> None:
        self._definition = definition
        self._context = context
        self._name = context.name
        self._progress = context.store.output_progress
        self._lost = lost
        self._parked = 0
        self._is_loaded = False
        self.book = Book(context.id, definition.prefix or "", context.store.history, Tally(""))

    async def load(self) -> None:
        """Read the saved book, unless that was done. That of a former output or prefix is left out."""
        if not self._is_loaded:
            saved = msgspec.json.decode(
                await self._progress.saved_book(self._name) or b"null", type=Book | None
            )
            is_own = saved is not None and (saved.output_id, saved.prefix) == (
                self.book.output_id,
                self.book.prefix,
            )
            if saved is not None and is_own and not self._is_loaded:
                self.book = saved
            self._is_loaded = True

    async def prepare(self) -> None:
        """Notice if this store was restored, or if the output has advanced without the book."""
        book = self.book
        if (history := self._context.store.history) != book.history:
            self.book = replace(self._missing_after(book.tally.epoch_us), history=history, branch="")
        elif book.checkpoint is not None and book.checkpoint >= self._progress.reached(self._name):
            return
        await self.begin_count(book.tally.sent)

    async def begin_count(
        self, sent: int, *, lost: int = 0, has_gap: bool = False, is_whole: bool = True
    ) -> None:
        """Begin another count at the output's checkpoint, and add what was found to be missing.

        The count is not whole if the output has gone back past events that it has sent, and may have removed since.
        """
        position = self._progress.reached(self._name)
        epoch_us = await self._progress.recorded_us(position) or 0
        former = self.book.tally
        tally = Tally(
            secrets.token_hex(4), position, epoch_us, sent, 0, former.lost + lost, former.gaps + has_gap
        )
        await self._save(replace(self.book, tally=tally, since=Mark(position, sent) if is_whole else None))

    def introduction(self, *, continues: bool) -> Report:
        """Return the report with which a connection begins."""
        store = self._context.store
        book = self.book
        return Report(
            book.prefix,
            origin=[store.history, *store.lineage][-1],
            history=store.history,
            branch=book.branch,
            output=self._name,
            output_id=book.output_id,
            merges=bool(self._definition.merge),
            continues=continues,
            has_corrected_times=self._progress.has_corrected_times,
            missing_after_us=book.missing_after_us,
            run=secrets.token_hex(4),
        )

    async def recount(self, *, parked: bool) -> None:
        """Bring the number of lost events up to date, and if asked that of the parked ones."""
        if parked:
            self._parked = await self._progress.parked_count(self._name)
        await self._lost.recount()

    def stated(self, tally: Tally) -> Tally:
        """Return a tally as the target gets it."""
        return replace(tally, parked=self._parked, lost=tally.lost + self._lost.missed)

    def through(self, rows: Sequence[Row], position: int, *, is_partial: bool) -> Tally:
        """Return the tally that is true once the target has a batch through the row at `position`."""
        tally = self.book.tally
        if position <= tally.position:
            return tally
        end = bisect_right(rows, position, key=_position_of)
        sent = tally.sent + end - bisect_right(rows, tally.position, key=_position_of)
        return replace(
            tally, position=position, epoch_us=rows[end - 1][EPOCH_US], sent=sent, is_partial=is_partial
        )

    def confirmed(self, tally: Tally) -> None:
        """Note that the target has recorded this tally."""
        self.book = replace(self.book, confirmed=tally)

    async def fenced(self, tally: Tally) -> None:
        """Like `confirmed`, for a connection's first tally. That may begin a count, and no batch may follow it."""
        if tally != self.book.confirmed:
            await self._save(replace(self.book, confirmed=tally))

    def count(self, rows: Sequence[Row], *, is_partial: bool) -> None:
        """Count a batch that was sent. The feed saves that with the output's progress."""
        self.book = replace(self.book, tally=self.through(rows, rows[-1][POSITION], is_partial=is_partial))

    def encoded(self, checkpoint: int) -> bytes:
        """Return the book to be saved with this checkpoint."""
        self.book = replace(self.book, checkpoint=checkpoint)
        return msgspec.json.encode(self.book)

    async def learn(self, standing: Standing) -> bool:
        """Notice if the target has events that this store lacks. Return whether the output must connect again."""
        # The history id is the same, so this disk went back in time, or is a copy. A new branch tells the target.
        if standing.tally is not None and await self._lacks(standing.tally):
            book = self._missing_after(self.book.tally.epoch_us)
            self.book = replace(book, branch=secrets.token_hex(4), is_behind=True)
            await self.begin_count(book.tally.sent)
            return True
        # Only a first connection asks this, because an operator may have dismissed the finding since.
        if standing.tally is None and standing.missing_after_us is not None:
            is_behind = self.book.is_behind or (
                standing.former is not None and await self._lacks(standing.former)
            )
            await self._save(replace(self._missing_after(standing.missing_after_us), is_behind=is_behind))
        return False

    def has_sent_beyond(self, standing: Standing, held_through: int) -> bool:
        """Return whether both the target's record and its receipts lack events that the output has sent."""
        confirmed = self.book.confirmed
        recorded = standing.tally or Tally("")
        if recorded.count_id == confirmed.count_id:
            return max(held_through, recorded.position) < confirmed.position
        # The record may be of the present count although the response was lost. Any other count is an earlier one.
        return recorded.count_id != self.book.tally.count_id and held_through < confirmed.position

    async def compare(self, standing: Standing | None, start: int, *, has_gone_back: bool) -> list[str]:
        """Count what the target lacks and will not get. Call this once the output knows where it continues.

        `start` is the position before the output's first event. If something was lost, return a few of its streams.
        """
        tally = self.book.tally
        known = self._comparable(standing)
        if known is not None and known.sent >= tally.sent:
            # The target is ahead if its last response was lost. The output must not count those events twice.
            if known.position > tally.position:
                self.book = replace(
                    self.book, tally=replace(known, parked=0, lost=tally.lost, gaps=tally.gaps)
                )
            return []
        if tally.position > self._progress.reached(self._name) or (has_gone_back and self.book.since is None):
            return await self._after_going_back(known, start)
        if standing is None or known is not None:
            return []
        # The target has no record of this count. If it knows a former output, this one may begin beyond its end.
        former = standing.tally if standing.output_id != self.book.output_id else None
        if former is None or former.position >= start:
            await self.begin_count(tally.sent, is_whole=self.book.since is not None)
            return []
        lost = await self._progress.count_between(self._name, former.position, start)
        streams = await self._shortened(former.position)
        await self.begin_count(tally.sent, lost=lost, has_gap=bool(streams))
        return streams

    async def dismiss(self) -> None:
        """End the finding that this store is behind the target."""
        await self._save(replace(self.book, is_behind=False))

    async def _after_going_back(self, known: Tally | None, start: int) -> list[str]:
        tally = self.book.tally
        since = self.book.since
        reached = self._progress.reached(self._name)
        base = None
        if known is not None and known.position <= reached:
            base = Mark(known.position, known.sent)
        elif since is not None and since.position <= reached <= max(start, since.position):
            base = since
        if base is None:
            streams = await self._shortened(reached)
            await self.begin_count(known.sent if known else 0, has_gap=bool(streams))
            return streams
        found = await self._progress.count_between(self._name, max(base.position, start), tally.position)
        if (missing := tally.sent - base.sent - found) <= 0:
            epoch_us = await self._progress.recorded_us(base.position) or 0
            rewound = replace(
                tally, position=base.position, epoch_us=epoch_us, sent=base.sent, is_partial=False
            )
            await self._save(replace(self.book, tally=rewound))
            return []
        streams = await self._shortened(base.position)
        # An erasure leaves no positions, so each erased event may be one of the missing ones.
        is_explained = not streams and base.position >= start
        lost = 0 if is_explained else max(0, missing - await self._progress.erased_events(self._name))
        await self.begin_count(base.sent, lost=lost, has_gap=bool(streams) and not lost)
        return streams

    def _comparable(self, standing: Standing | None) -> Tally | None:
        known = standing.tally if standing else None
        return known if known is not None and known.count_id == self.book.tally.count_id else None

    async def _lacks(self, tally: Tally) -> bool:
        """Return whether the last event of a tally was never in this store."""
        recorded_us = await self._progress.recorded_us(tally.position)
        is_other = bool(tally.epoch_us) and recorded_us not in {None, tally.epoch_us}
        return is_other or tally.position > self._context.store.head

    async def _shortened(self, after: int) -> list[str]:
        return await self._progress.shortened_streams(self._name, after, STREAMS_NAMED + 1, or_deleted=True)

    def _missing_after(self, time_us: int) -> Book:
        earlier_us = self.book.missing_after_us
        return replace(
            self.book, missing_after_us=time_us if earlier_us is None else min(earlier_us, time_us)
        )

    async def _save(self, book: Book) -> None:
        self.book = book
        await self._progress.save_book(self._name, self.encoded(self._progress.reached(self._name)))
