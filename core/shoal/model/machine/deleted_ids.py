"""Decides how long a store remembers the ids of removed events, so that late retries are still detected.

All nodes must forget an id at the same log entry. Expiry therefore depends only on two replicated values that never
decrease: the store's latest timestamp, and the number of ids removed so far.
"""

from __future__ import annotations

from typing import Final

import msgspec

KNOWN_US: Final = 30 * 24 * 3600 * 1_000_000
KNOWN_IDS: Final = 500_000
"""How many ids of removed events a store keeps at most, to detect duplicates. Each takes about 73 bytes on disk."""


class Deletion(msgspec.Struct, frozen=True, gc=False):
    """Describes a stream's latest removal of events. It determines how long the removed events' ids are remembered.

    The removal is either a soft delete or a *cut*, which removes only the oldest events. Each store counts all the ids
    that it has removed so far.

    - `total` is that count just after this removal.
    - `known_from` is the first version whose id was still remembered at the time of this removal.
    - `recreated_from` (cuts only) is the first version after the stream's latest delete.
    - `uncounted` is the count just before the oldest remembered id was removed. A delete needs it only if an import has
      skipped versions.
    """

    epoch_us: int
    total: int
    known_from: int
    recreated_from: int | None = None
    uncounted: int | None = None

    def first_known(self, visible_from: int, epoch_us: int, total: int) -> int:
        """Return the oldest removed version whose event id is still remembered, or `visible_from` if there is none."""
        # `visible_from` is the stream's first readable version. `epoch_us` and `total` are the store's current values.
        ids = visible_from - self.known_from
        if epoch_us >= self.epoch_us + KNOWN_US or ids <= 0:
            return visible_from
        before = self.before_known(visible_from)
        # Number the store's removed ids in order. This stream's lie between `before` and `self.total`, perhaps mixed
        # with those of other streams. The stream forgets the same share of its ids as the store has of that range.
        forgotten = max(0, total - KNOWN_IDS - before)
        return min(visible_from, self.known_from + forgotten * ids // (self.total - before))

    def before_known(self, visible_from: int) -> int:
        """Return the store's count of removed ids from just before this stream's oldest remembered id was removed."""
        # A delete recounts all the stream's remembered ids, so they are the last ones before `self.total`.
        return self.total - (visible_from - self.known_from) if self.uncounted is None else self.uncounted


def delete(known_from: int, end: int, epoch_us: int, total: int, most_ids: int) -> Deletion:
    """Return the `Deletion` record for a soft delete of a stream's events before version `end`.

    The store remembers the ids of deleted events for a while. It has already forgotten those before version
    `known_from`. The other versions have at most `most_ids` ids, because those that an import has skipped have none.
    """
    if most_ids < min(end - known_from, KNOWN_IDS):
        return Deletion(epoch_us, total + most_ids, known_from, uncounted=total)
    known_from = max(known_from, end - KNOWN_IDS)
    return Deletion(epoch_us, total + end - known_from, known_from)


def cut(
    last: Deletion | None, visible_from: int, recreated_from: int, end: int, epoch_us: int, total: int
) -> Deletion:
    """Return the `Deletion` record for removing the versions in `range(visible_from, end)`.

    `last` is the stream's previous record. `total` counts the removed event ids of the whole store, which remembers
    only the latest `KNOWN_IDS` of them. Ids that `last` already counted are not counted again. Otherwise one frequently
    trimmed stream would make the ids of other streams expire early.
    """
    known_from = 0 if last is None else last.first_known(visible_from, epoch_us, total)
    # If no earlier record has ids that are still remembered, this stream's ids begin at the store's present count.
    if last is None or known_from == visible_from:
        return Deletion(epoch_us, total + end - known_from, known_from, recreated_from, total)
    # Otherwise they begin where those of `last` did, but not before the oldest id that the store still remembers.
    uncounted = max(last.before_known(visible_from), total - KNOWN_IDS)
    return Deletion(epoch_us, total + end - visible_from, known_from, recreated_from, uncounted)
