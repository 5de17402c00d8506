"""Decides how long the ids of removed events are retained, so that a late retry does not store the events again.

All nodes must expire an id at the same log entry. Expiry therefore depends only on two replicated values that never
decrease: the store's latest timestamp, and the store's count of all ids removed so far.
"""

from __future__ import annotations

from typing import Final

import msgspec

KNOWN_US: Final = 30 * 24 * 3600 * 1_000_000
KNOWN_IDS: Final = 500_000
"""The maximum number of removed event ids that one store retains. Each takes about 30 bytes in the database."""


class Deletion(msgspec.Struct, frozen=True, gc=False):
    """A stream's latest removal of events, from which the expiry of the removed ids is computed.

    The removal is either a soft delete or a *cut*, which removes only the oldest events. Each store has a counter of
    all ids removed so far.

    - `total` is the value of that counter just after this removal.
    - `known_from` is the first version whose id had not expired at the time of this removal.
    - `recreated_from` is the first version after the stream's latest delete. It is set only for a cut.
    - `uncounted` is the counter's value just before the oldest unexpired id was removed. It is set only for a cut.
    """

    epoch_us: int
    total: int
    known_from: int
    recreated_from: int | None = None
    uncounted: int | None = None

    def first_known(self, visible_from: int, epoch_us: int, total: int) -> int:
        """Return the first removed version whose event id has not expired, or `visible_from` if all have expired."""
        ids = visible_from - self.known_from
        if epoch_us >= self.epoch_us + KNOWN_US or ids <= 0:
            return visible_from
        before = self.before_known(visible_from)
        forgotten = max(0, total - KNOWN_IDS - before)
        return min(visible_from, self.known_from + forgotten * ids // (self.total - before))

    def before_known(self, visible_from: int) -> int:
        """Return how many event ids the whole store had deleted before this stream's oldest remembered id."""
        return self.total - (visible_from - self.known_from) if self.uncounted is None else self.uncounted


def delete(known_from: int, end: int, epoch_us: int, total: int) -> Deletion:
    """Return the `Deletion` record for a soft delete of all versions before `end`.

    The ids of versions before `known_from` have already expired.
    """
    known_from = max(known_from, end - KNOWN_IDS)
    return Deletion(epoch_us, total + end - known_from, known_from)


def cut(
    last: Deletion | None, visible_from: int, recreated_from: int, end: int, epoch_us: int, total: int
) -> Deletion:
    """Return the `Deletion` record for removing the versions in `range(visible_from, end)`.

    `last` is the stream's previous record. Ids that `last` already counted are not added to the store's `total` again.
    Otherwise a frequently trimmed stream would use up `KNOWN_IDS`, and the ids of other streams would expire early.
    """
    known_from = 0 if last is None else last.first_known(visible_from, epoch_us, total)
    if last is None or known_from == visible_from:
        return Deletion(epoch_us, total + end - known_from, known_from, recreated_from, total)
    uncounted = max(last.before_known(visible_from), total - KNOWN_IDS)
    return Deletion(epoch_us, total + end - visible_from, known_from, recreated_from, uncounted)
