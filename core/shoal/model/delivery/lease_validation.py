"""Decides whether the leases that a consumer sends back are still valid."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.errors import InvalidRequest, NoLeader
from shoal.model.delivery.item import NO_GRANT, SETTLING, Item
from shoal.model.delivery.lease_tokens import Lease, expired
from shoal.model.delivery.settlement import UnreplicatedChanges
from shoal.model.delivery.window import Window


class LeaseChecks:
    """Checks whether a consumer's leases are still valid on the leader of `term`. The checks change no state."""

    def __init__(self, term: int, generation: int, window: Window, changes: UnreplicatedChanges) -> None:
        self._term = term
        self._generation = generation
        self._window = window
        self._changes = changes

    def is_settled(self, position: int) -> bool:
        """Whether the event at `position` is acknowledged, skipped or parked. That change may not be durable yet."""
        item = self._window.get(position)
        return self._changes.is_settled(position) if item is None else item.state == SETTLING

    def contains(self, item: Item) -> bool:
        """Return whether the item is still held for delivery, or was just acknowledged, skipped or parked."""
        return self._window.get(item.position) is item or item.state == SETTLING

    def look_up(
        self, leases: Sequence[Lease], head: int, scanned: int, capacity: int
    ) -> tuple[list[Item], set[int]]:
        """Look up the leased events, and return (items, positions).

        `items` are the events that are in memory. `positions` are the events that an earlier leader leased and that
        this node has not read yet. A lease on an acknowledged event is ignored, because the consumer may be retrying
        its request.

        `head` is the store's last position, and `scanned` the last that this leader has read. `capacity` limits the
        number of `positions`, because the earlier leader cannot have leased more events.

        Raises LeaseExpired if a lease is no longer valid, InvalidRequest if it was never issued, and NoLeader if a
        newer leader issued it.
        """
        held: dict[int, Item] = {}
        early: set[int] = set()
        late: list[Lease] = []
        for lease in leases:
            if lease.term > self._term:
                raise NoLeader(
                    f"lease {lease.token} is from a newer leader; this node is no longer the leader"
                )
            if lease.position > head:
                raise InvalidRequest(f"lease {lease.token} was never issued", pointer="leases")
            item = self._window.get(lease.position)
            if item is not None and item.state != SETTLING and self._is_valid(lease, item):
                held[lease.position] = item
            elif item is None and self._is_early(lease, scanned) and len(early) < capacity:
                early.add(lease.position)
            elif lease.generation != self._generation or not self.is_settled(lease.position):
                late.append(lease)
        if late:
            raise expired(late)
        return list(held.values()), early

    def _is_valid(self, lease: Lease, item: Item) -> bool:
        """Return whether `lease` is still valid, which means that no other consumer has since leased its event.

        A lease from an earlier leader stays valid until the current leader delivers the event.
        """
        if lease.generation != self._generation:
            return False
        if lease.term == self._term:
            # `since` is the first of the attempts that went to the current consumer in a row.
            return item.since <= lease.attempt <= item.attempt
        return item.grant is NO_GRANT

    def _is_early(self, lease: Lease, scanned: int) -> bool:
        """Return whether an earlier leader issued `lease` since the last reset, for an event that is not read yet."""
        known = (
            lease.generation != self._generation
            or lease.position <= scanned
            or self.is_settled(lease.position)
        )
        return lease.term < self._term and not known
