"""An output's list of the receipts that other stores have saved for it, and how far each of them can be trusted.

Suppose that an output has sent its events through position 900, and its target is then restored from a backup. The
target's receipt now says 700, so the output continues after 700. That is right only if the receipt still means what it
meant when it was written. Three things can change its meaning:

- The output goes back, or unparks events that a receipt has passed over. It begins a new *round*, under a new name.
- This store is restored, so that positions stand for other events. The output then takes an unrelated name.
- A copy of this store's disk writes under the same name. Each *run*, which lasts until the output or its node restarts,
  therefore takes a fencing token. A run that finds a token that it does not know takes a new name too.

In each case, the earlier receipts get a limit beyond which they prove nothing. Trusting a receipt too little only sends
events again, whereas trusting it too much would leave a gap. This module does no I/O.
"""

# A receipt is a `Progress`: a round and a position, compared in that order. Throughout, `receipts` has a target's
# receipts by their ids, and `reached` is the position that the output has reached. A *fence* says which fencing token
# may write under a name. The target stores it as one more receipt, with the id `fence_id(...)` (see `fencing`).

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from shoal.features.connectors.outputs.fencing import Fence, fence_id, latest_token, next_token
from shoal.model.receipts import MAX_ASKED, Progress

# A new name keeps this many leading digits, its *stem*, unless this store was restored. The stem in a receipt's id
# therefore shows whether the receipt's position belongs to the present history.
_STEM: Final = 8


class Entry(NamedTuple):
    """A receipt that a target has saved in one round."""

    receipt_id: str
    """The id of the access token that wrote it, a dot, and the output's name."""
    round: int
    """The entry applies only if the target's receipt is of this round or a later one."""
    limit: int | None = None
    """The position beyond which the receipt proves nothing. It is None while the round lasts, and then only falls."""

    def trusted_through(self, reached: int) -> int:
        """Return the limit. In the current round, that is the position that the output has `reached`."""
        return reached if self.limit is None else self.limit


class Ledger(msgspec.Struct, frozen=True):
    """The part of an output's saved state that is about receipts. Each method that changes it returns a new one."""

    sender: str = ""
    """The output's name at its targets: 16 random hexadecimal digits."""
    history: str = ""
    """The history id that this store had when it drew the name."""
    round: int = 0
    """The current round. Under one name, it never falls."""
    entries: tuple[Entry, ...] = ()
    """The last `MAX_ASKED` receipts, oldest first. Only those of the current round have no limit."""
    ahead: dict[str, int] = {}
    """The positions of the receipts that cover events which this store may have lost in its own restore."""
    runs: dict[int, int | None] = msgspec.field(default_factory=dict, name="leases")
    """Maps the fencing token of a run to the last position that it can have sent, or to None while it lasts.

    There are at most two: the run whose token was last seen at the target, and the latest run, which may not have
    stored its token there yet. With none, the next connection takes a new name.
    """

    def asked(self) -> tuple[str, ...]:
        """Return the ids of the receipts to ask a target for. They include the fence of the latest."""
        if not self.entries:
            return ()
        ids = dict.fromkeys(each.receipt_id for each in self.entries)
        return (*ids, fence_id(self.entries[-1].receipt_id))[-MAX_ASKED:]

    def held(self, receipts: Mapping[str, Progress], reached: int) -> int | None:
        """Return the position through which a target with `receipts` needs nothing, or None if none of them applies."""
        # Each receipt proves its position, but no more than its limit. Any one proof is enough, so the highest counts.
        proven = []
        for entry in self.entries:
            receipt = receipts.get(entry.receipt_id)
            if receipt is not None and receipt.round >= entry.round:
                proven.append(min(receipt.position, entry.trusted_through(reached)))
        return max(proven, default=None)

    def compared_with(self, receipts: Mapping[str, Progress]) -> Ledger:
        """Note which of the target's receipts reach beyond a former history of this store."""
        ahead = {}
        for receipt_id, receipt in receipts.items():
            is_of_this_history = f".{self.sender[:_STEM]}" in receipt_id
            # If `held` trusts less than the receipt says, the target may have events that this store lost in a restore.
            # The rounds of a former history all have limits, so `reached` plays no part, and 0 stands in for it.
            if not is_of_this_history and self.held({receipt_id: receipt}, 0) != receipt.position:
                ahead[receipt_id] = receipt.position
        return replace(self, ahead=ahead)

    def noted(self, receipt_ids: Iterable[str]) -> Ledger:
        """Add the receipts that the target has just saved."""
        added = [Entry(each, self.round) for each in receipt_ids]
        distinct = tuple(dict.fromkeys([*self.entries, *added]))
        return replace(self, entries=distinct[-MAX_ASKED:])

    def next_round(self, reached: int, retried: int | None = None) -> Ledger:
        """End the round at the position that the output has `reached`. The next connection takes another name.

        `retried` is the first event that is about to be unparked. Earlier receipts have passed over it.
        """
        entries = []
        for entry in self.entries:
            limit = entry.trusted_through(reached)
            if retried is not None:
                limit = min(limit, retried - 1)
            entries.append(entry._replace(limit=limit))
        return replace(self, round=self.round + 1, entries=tuple(entries), runs={})

    @property
    def fence(self) -> Fence:
        """The fence of the latest run. There is one after `with_fence`."""
        return Fence(self.sender, latest_token(self.runs))

    def with_fence(self, receipts: Mapping[str, Progress], reached: int, random_name: str) -> Ledger:
        """Give this run a fencing token. Take a new name too, unless `receipts` show that no copy has used this one."""
        token_at_target = self._own_token_among(receipts)
        if token_at_target is None:
            # The old name may be shared with a copy, so limit its receipts, and continue under one that no copy knows.
            sender = self.sender[:_STEM] + random_name[_STEM:]
            return replace(self.next_round(reached), sender=sender, runs={next_token((), random_name): None})
        if None in self.runs.values():
            # This run has a token already, and has only connected again.
            return self
        # Remember the target's token beside the new one. If this run ends before it has stored its token there, the
        # next run finds the old one, and must not take it for that of a copy.
        return replace(
            self, runs={token_at_target: self.runs[token_at_target], next_token(self.runs, random_name): None}
        )

    def _own_token_among(self, receipts: Mapping[str, Progress]) -> int | None:
        """Return the target's fencing token, or None if a copy of this store may have written under this name."""
        if not self.entries:
            return None
        receipt_id = self.entries[-1].receipt_id
        fence = Fence.guarding(receipt_id, receipts)
        if fence is None or fence.token not in self.runs:
            return None
        if (last_sent := self.runs[fence.token]) is None:
            return fence.token
        # That run has ended. If this disk was copied while it lasted, the original has continued to send with the same
        # token. That shows as a receipt beyond what the run can have sent from here.
        receipt = receipts.get(receipt_id)
        if receipt is None or receipt > Progress(self.round, last_sent):
            return None
        return fence.token
