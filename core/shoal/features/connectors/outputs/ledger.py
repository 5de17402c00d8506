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
    A lease is the round of a second receipt. Each run lowers it at random, and the target then refuses former runs.
    `leases` maps those that the target may have to this store's head after their run, or None while that lasts.
    """

    sender: str = ""
    history: str = ""
    round: int = 0
    entries: tuple[Entry, ...] = ()
    ahead: dict[str, int] = {}
    leases: dict[int, int | None] = {}

    def asked(self) -> tuple[str, ...]:
        """Return the ids of the receipts, and then that of the last one's lease, in which the name is reversed."""
        ids = [each.receipt_id for each in self.entries]
        lease = [f"{token}.{name[::-1]}" for token, name in (each.split(".") for each in ids[-1:])]
        return (*dict.fromkeys(ids), *lease)[-MAX_ASKED:]

    def compared_with(self, receipts: Mapping[str, Progress]) -> Ledger:
        """Note which of the target's receipts reach beyond a former history of this store."""
        ahead = {
            name: each.position
            for name, each in receipts.items()
            if f".{self.sender[:_STEM]}" not in name and self.held({name: each}, 0) != each.position
        }
        return replace(self, ahead=ahead)

    def leased(self, receipts: Mapping[str, Progress], reached: int, random_name: str) -> Ledger:
        """Draw a lease for this run. Take another name too, unless `receipts` show that no copy has used this one."""
        step = 1 + int(random_name[:7], 16)
        if self.entries and (lease := receipts.get(self.asked()[-1])) and lease.round in self.leases:
            head, found = self.leases[lease.round], receipts.get(self.entries[-1].receipt_id)
            if head is None or (found and found <= (self.round, head)):
                leases = {lease.round: head, min(self.leases) - step: None}
                return self if None in self.leases.values() else replace(self, leases=leases)
        sender = self.sender[:_STEM] + random_name[_STEM:]
        return replace(self.next_round(reached), sender=sender, leases={10**18 - step: None})

    def noted(self, receipt_ids: Iterable[str]) -> Ledger:
        """Add the receipts that the target has just saved."""
        entries = dict.fromkeys([*self.entries, *(Entry(each, self.round) for each in receipt_ids)])
        return replace(self, entries=(*entries,)[-MAX_ASKED:])

    def next_round(self, reached: int, retried: int | None = None) -> Ledger:
        """End the round at the position that the output has `reached`. The next connection takes another name.

        `retried` is the first event that is about to be unparked. Earlier receipts have passed over it.
        """
        entries = []
        for each in self.entries:
            limit = reached if each.limit is None else each.limit
            entries.append(each._replace(limit=limit if retried is None else min(limit, retried - 1)))
        return replace(self, round=self.round + 1, entries=(*entries,), leases={})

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
