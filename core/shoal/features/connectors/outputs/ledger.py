"""An output's list of the receipts that other stores have saved for it, and how far each of them can be trusted."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from shoal.model.receipts import MAX_ASKED, Progress

_STEM: Final = 8
"""The names that an output has within one history begin with this many equal digits."""


class Entry(NamedTuple):
    """A receipt of this round or a later one proves nothing beyond `limit`, which is None while the round lasts."""

    receipt_id: str
    round: int
    limit: int | None = None


class Ledger(msgspec.Struct, frozen=True):
    """`sender` is the output's random name at its targets, and `history` is that of its own store.

    Another history or selection of events gets another name, because a position then means something else.
    `ahead` has the positions of receipts that cover events which this store may have lost in its own restore.
    """

    sender: str = ""
    history: str = ""
    round: int = 0
    entries: tuple[Entry, ...] = ()
    ahead: dict[str, int] = {}

    def compared_with(self, receipts: Mapping[str, Progress]) -> Ledger:
        """Note which of the target's receipts reach beyond a former history of this store."""
        ahead = {
            name: each.position
            for name, each in receipts.items()
            if f".{self.sender[:_STEM]}" not in name and self.held({name: each}, 0) != each.position
        }
        return replace(self, ahead=ahead)

    def after_gap(self, random_name: str) -> Ledger:
        """Take another name, so that the former receipt stays before the gap, which this store's backup may fill."""
        return replace(self, sender=self.sender[:_STEM] + random_name[_STEM:]) if self.entries else self

    def noted(self, receipt_ids: Iterable[str]) -> Ledger:
        """Add the receipts that the target has just saved."""
        entries = dict.fromkeys([*self.entries, *(Entry(each, self.round) for each in receipt_ids)])
        return replace(self, entries=(*entries,)[-MAX_ASKED:])

    def next_round(self, reached: int, retried: int | None = None) -> Ledger:
        """End the round at the position that the output has `reached`.

        `retried` is the first event that is about to be unparked. Earlier receipts have passed over it.
        """
        entries = []
        for each in self.entries:
            limit = reached if each.limit is None else each.limit
            entries.append(each._replace(limit=limit if retried is None else min(limit, retried - 1)))
        return replace(self, round=self.round + 1, entries=(*entries,))

    def held(self, receipts: Mapping[str, Progress], reached: int) -> int | None:
        """Return the position through which a target with `receipts` needs nothing, or None if it has none."""
        return max(
            (
                min(found.position, reached if each.limit is None else each.limit)
                for each in self.entries
                if (found := receipts.get(each.receipt_id)) and found.round >= each.round
            ),
            default=None,
        )
