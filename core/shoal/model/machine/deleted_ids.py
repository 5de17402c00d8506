"""How long the ids of removed events are retained, so that a late retry does not store the events again.

All nodes must expire an id at the same log entry. Expiry therefore depends only on replicated values that never
decrease: the store's event time and a running count of removed ids.
"""

from __future__ import annotations

from typing import Final

import msgspec

KNOWN_US: Final = 30 * 24 * 3600 * 1_000_000
KNOWN_IDS: Final = 500_000
"""The maximum number of removed event ids that one store retains. Each takes about 30 bytes in the database."""


class Deletion(msgspec.Struct, frozen=True, gc=False):
    """A stream's latest soft delete or cut (a removal of its oldest events), which determines when their ids expire.

    - `total` is the store's running count of removed ids just after this deletion.
    - `known_from` is the first version whose id was still retained at that time.
    - `life_from` (cuts only) is the first version after the stream's latest delete.
    - `uncounted` (cuts only) is the running count before the stream's first retained id was counted.
    """

    epoch_us: int
    total: int
    known_from: int
    life_from: int | None = None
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
        """Return the store-wide counter of removed ids as it was before this stream's retained ids were counted."""
        return self.total - (visible_from - self.known_from) if self.uncounted is None else self.uncounted


def delete(known_from: int, end: int, epoch_us: int, total: int) -> Deletion:
    """Return the `Deletion` of all versions before `end`. Event ids are retained from version `known_from` on."""
    known_from = max(known_from, end - KNOWN_IDS)
    return Deletion(epoch_us, total + end - known_from, known_from)


def cut(
    last: Deletion | None, visible_from: int, life_from: int, end: int, epoch_us: int, total: int
) -> Deletion:
    """Return the `Deletion` for removing the versions in `range(visible_from, end)`. `last` is the previous one.

    Each id counts only once towards `KNOWN_IDS`, or a frequently trimmed stream would evict the ids of all others.
    """
    known_from = 0 if last is None else last.first_known(visible_from, epoch_us, total)
    if last is None or known_from == visible_from:
        return Deletion(epoch_us, total + end - known_from, known_from, life_from, total)
    uncounted = max(last.before_known(visible_from), total - KNOWN_IDS)
    return Deletion(epoch_us, total + end - visible_from, known_from, life_from, uncounted)
