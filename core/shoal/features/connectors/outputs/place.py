"""Decides where an output continues when it starts, and when its target was restored or replaced.

An output's subscription says what was sent, the target's receipts say what the target still has, and the saved `Ledger`
says how far each receipt can be trusted. The output's task calls `prepare` before each connection, and then `follow`
and, for another shoal, `fence_off`. It saves a new round before it goes back or unparks events.

- A *receipt* is another shoal's record of the position through which it has got the events. It is kept under a random
  *name* of the output.
- A *round* lasts while the output only moves forward. When it ends, its receipts get a *limit*, the position beyond
  which they prove nothing.
- A *run* lasts until the output or its node restarts. Its *fencing token* shuts earlier runs out of the target.

For example, the output has reached 900, and a restored target has a receipt for 700. `follow` ends the round, moves the
subscription back to 700, and warns if events after 700 have been removed here.
"""

# Limits are needed because a receipt can become untrue. If the output has parked event 800, a receipt for 900 passes
# over it. Once 800 is unparked, a target that is restored to that receipt lacks it, so the receipt's limit becomes 799.
# Trusting a receipt too little only sends events again, whereas trusting it too much would leave a gap.
#
# Each round takes a new name, so a target also has receipts under *former names*. In the ledger, `sender` is the
# current name, `entries` lists the known receipts with their limits, and `runs` maps each fencing token to the last
# position that its run can have sent, or to None while the run lasts.

from __future__ import annotations

import logging
import secrets
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from shoal.features.connectors.connector import ConnectorContext
from shoal.features.connectors.definitions import OutputDefinition
from shoal.features.connectors.outputs.account import STREAMS_NAMED, Account
from shoal.features.connectors.outputs.changes import Saved
from shoal.features.connectors.outputs.ledger import Entry
from shoal.features.connectors.outputs.lost_events import LostEvents
from shoal.features.connectors.outputs.target import KeepsReceipts
from shoal.features.connectors.outputs.target_warnings import TargetWarnings
from shoal.model.delivery.stream_choice import StreamChoice
from shoal.model.receipts import Progress, is_behind
from shoal.model.sites.reports import Standing

_MAY_LACK: Final = "the target may lack events that were removed here"
_LOST_AT_BOTH_ENDS: Final = (
    "the target may lack events that this store sent before its own restore, and no longer has. "
    "A later backup of either store may have them"
)

_log = logging.getLogger("shoal.connectors")


class Place:
    """Keeps an output's saved state and its subscription in step. A crash in any method only makes it run again."""

    def __init__(self, definition: OutputDefinition, context: ConnectorContext) -> None:
        self._definition = definition
        self._context = context
        self._name = context.name
        self._progress = context.store.output_progress
        head = context.store.head
        # These fields of `Saved` carry the logic here:
        # - `after` is the position at which the subscription began, and `restart` asks for a new subscription.
        # - `since` is where the output was when it was last told to start "now". `rewound` goes back no further.
        # - `target_id` identifies the target, and changes whenever that may have lost events. None and "" both mean
        #   that the target is not known yet. They differ if it turns out to have no receipt: with None, the output
        #   continues where it is. With "", which a change of address sets, it sends all events again.
        initial = Saved(head if definition.start == "now" else 0, head, restart=True)
        self.saved = msgspec.json.decode(context.saved, type=Saved | None) or initial
        self.warnings = TargetWarnings(self.saved.warnings, context.activity, context.clock)
        self.lost = LostEvents(self._progress, self._name, self.saved.created)
        self.account = Account(definition, context, self.lost) if definition.is_to_shoal else None
        self._given: Mapping[str, Progress] = {}
        """The receipts that the target has last confirmed. If it later has older ones, its disk went back."""
        self.owed: dict[str, Entry] = {}
        """The receipts of former names that the output's task must write again when it has caught up. See `follow`."""
        # `inherited` is the store's head when this node began to lead. No former leader can have sent a later event.
        # The present head would be too high, because clients may have appended since.
        sent = max(self._progress.inherited, self.reached)
        self._ended = {token: sent for token, end in self.saved.ledger.runs.items() if end is None}
        """The fencing token of the run before this one, with the last position that it can have sent."""

    @property
    def is_prepared(self) -> bool:
        """Whether the subscription exists, and fits the saved state."""
        known = self._choice
        return known is not None and self._definition.choice.includes(known)

    @property
    def _choice(self) -> StreamChoice | None:
        """The streams of the subscription, or None if the output needs a new subscription."""
        known = None if self.saved.restart else self._progress.choice(self._name, self.saved.after)
        return known if known is not None and known.includes(self._definition.choice) else None

    @property
    def has_its_hold(self) -> bool:
        """Whether the subscription has the time limit of the output's definition."""
        return self._progress.hold_ms(self._name) == (self._definition.retention_hold_max_ms or None)

    @property
    def awaits_target(self) -> bool:
        """Whether the output has a new address, and only the store there can say where to continue."""
        return bool(self.saved.ledger.entries) and not self.saved.target_id

    @property
    def reached(self) -> int:
        """The position through which the events are sent or parked."""
        return self._progress.reached(self._name)

    async def prepare(self) -> None:
        """Create the subscription that tracks the output's progress if it is missing or outdated, and set its limit."""
        definition = self._definition
        store = self._context.store
        ledger = self.saved.ledger
        if definition.is_to_shoal:
            # The target may send these events back through an output of its own. The prefix lets this store know them.
            await store.copies.expect_echoes(definition.prefix or "")
            ledger = replace(
                ledger, runs={token: self._ended.get(token, end) for token, end in ledger.runs.items()}
            )
            # Another history means that the output is new or this store was restored. Positions beyond `reached` may
            # then stand for other events than were sent, so limit the receipts, and take an unrelated name.
            if ledger.history != store.history:
                ledger = replace(ledger, sender=secrets.token_hex(8), history=store.history)
                ledger = ledger.next_round(self.reached)
        if account := self.account:
            await account.load()
            await account.prepare()
        await self._save(replace(self.saved, restart=self._choice is None, ledger=ledger))
        if self.saved.restart:
            await self._restart()
        elif not self.is_prepared:
            if account:
                await account.begin_count(account.book.tally.sent)
            await self._progress.narrow(self._name, definition.choice)
        if not self.has_its_hold:
            await self._progress.limit_hold(self._name, definition.retention_hold_max_ms or None)

    async def _restart(self) -> None:
        after = self.saved.after
        await self._progress.restart(self._name, self._definition.choice, after)
        # The subscription holds the events from now on, so no removal can follow the check unnoticed.
        self.warnings.forget(_MAY_LACK)
        # For a refill of another shoal, `follow` lets the account do the check.
        if self.account is None or not self.saved.is_refill:
            offered = [each.choice for each in self.saved.offered if each.after <= after < each.through]
            streams = await self._progress.shortened_streams(
                self._name, after, STREAMS_NAMED + 1, but=offered
            )
            self._note_gap(streams)
            if self.account is not None:
                await self.account.begin_count(0, has_gap=bool(streams), is_whole=not offered)
        await self._save(replace(self.saved, restart=False, is_refill=False))

    async def follow(self, target_id: str | None, keeper: KeepsReceipts | None) -> bool:
        """If the target was restored or replaced, go back to what it lacks, and return that this was so."""
        standing = keeper.standing if keeper else None
        has_gone_back = await self._go_back(target_id, keeper.first_receipts if keeper else {}, standing)
        if self.account is not None:
            self._note_gap(
                await self.account.compare(standing, self.saved.after, has_gone_back=has_gone_back)
            )
            await self._save(self.saved)
        return has_gone_back

    async def _go_back(
        self, target_id: str | None, receipts: Mapping[str, Progress], standing: Standing | None
    ) -> bool:
        """Continue from the receipt of a target that has lost events, or else send everything again."""
        ledger = self.saved.ledger.compared_with(receipts)
        # `ahead` has the receipts that cover events which this store has lost in its own restore. If one of them has
        # gone back, the target has lost those events too.
        if any(ledger.ahead.get(name, 0) < position for name, position in self.saved.ledger.ahead.items()):
            self.warnings.add(_LOST_AT_BOTH_ENDS)
        await self._save(replace(self.saved, ledger=ledger))
        # The target needs nothing up to this position. It is None if the target has no receipt that applies.
        held_through = self.saved.ledger.held(receipts, self.reached)
        is_rolled_back = is_behind(receipts, self._given) or bool(
            standing and self.account and self.account.has_sent_beyond(standing, held_through or 0)
        )
        # Nothing was lost if the target has the same id or none at all, and its disk has not gone back.
        if target_id in (None, self.saved.target_id) and not is_rolled_back:
            return False
        # No target was recorded, so this one replaces none.
        if held_through is None and self.saved.target_id is None:
            await self._save(replace(self.saved, target_id=target_id))
            return False
        # The parked events after that position will be sent again, so the earlier receipts must not cover them.
        await self.next_round(await self._progress.first_parked(self._name, held_through or 0))
        # A target with a new id may have lost receipts of former names. This store's backups know only those names, so
        # after a restore from one, the output would not see that the target has the events again. The target is
        # therefore *owed* each receipt whose limit lies beyond what it holds now.
        entries = self.saved.ledger.entries if target_id != self.saved.target_id else ()
        self.owed = {each.receipt_id: each for each in entries if (each.limit or 0) > (held_through or 0)}
        what = (
            "sends all events again" if held_through is None else f"continues after position {held_through}"
        )
        _log.warning("output %r %s: its target was restored, moved or replaced", self._name, what)
        await self._save(replace(self.saved, offered=()))
        if held_through is None:
            await self._save(replace(self.saved.rewound(), target_id=target_id, restart=True, is_refill=True))
            await self.prepare()
        else:
            await self._progress.move(self._name, held_through)
            await self._save(
                replace(self.saved, target_id=target_id, since=min(self.saved.since, held_through))
            )
        self._given = {}
        return True

    async def fence_off(self, keeper: KeepsReceipts) -> None:
        """Become the only run that writes under the output's name. Raises Outage."""
        # A node on a copy of this disk has the same name. If it has stored its token first, the target refuses ours.
        ledger = self.saved.ledger.with_fence(keeper.first_receipts, self.reached, secrets.token_hex(8))
        await self._save(replace(self.saved, ledger=ledger))
        await keeper.confirm(*ledger.fence.as_receipt())
        if self.account is not None and keeper.tally is not None:
            await self.account.fenced(keeper.tally)

    async def next_round(self, retried: int | None) -> None:
        """Call this before the output goes back or unparks events. `retried` is the first event that it unparks."""
        if self._definition.is_to_shoal:
            await self._save(replace(self.saved, ledger=self.saved.ledger.next_round(self.reached, retried)))

    async def note(self, receipts: Mapping[str, Progress]) -> None:
        """Save the warnings and the ids of the target's receipts, if any are new."""
        self._given = receipts or self._given
        await self._save(replace(self.saved, ledger=self.saved.ledger.noted(receipts)))

    def _note_gap(self, streams: Sequence[str]) -> None:
        """Warn if any streams have lost events after the position that the output has reached."""
        if streams:
            after = f" after position {self.reached}" if self.reached else ""
            named = ", ".join(map(repr, streams[:STREAMS_NAMED])) + " and others" * (
                len(streams) > STREAMS_NAMED
            )
            self.warnings.add(
                f"{_MAY_LACK}{after}, in {named}. The rest is sent, but no snapshots or roll-ups, so totals there may "
                "be wrong. An archive or a backup may have the events"
            )
            # The owed receipts would claim the removed events, which a restore of this store could otherwise still
            # send.
            self.owed = {}

    async def _save(self, saved: Saved) -> None:
        # `days` maps each warning to the day on which it last applied.
        if (saved := replace(saved, warnings=self.warnings.days)) != self.saved:
            await self._context.save(msgspec.json.encode(saved))
            self.saved = saved
