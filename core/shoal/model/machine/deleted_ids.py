"""How long the ids of removed events are retained, so that a late retry does not store the events again.

All nodes must expire an id at the same log entry. The limits are therefore based on the event time and on a running
count of ids, which are the same on every node. Neither value ever decreases, so an expired id can be removed from the
database.
"""

from __future__ import annotations

from typing import Final

import msgspec

KNOWN_US: Final = 30 * 24 * 3600 * 1_000_000
KNOWN_IDS: Final = 500_000
"""The maximum number of removed event ids that one store retains. Each takes about 30 bytes in the database."""


class Deletion(msgspec.Struct, frozen=True, gc=False):
    """A stream's latest soft delete or latest cut (a removal of its oldest events).

    The store keeps a running count of the removed ids that it has retained. `total` is that count just after this
    deletion. An id is counted twice if it is still retained when its stream is deleted again. `known_from` is the
    version of the first event whose id was retained at the time of the deletion.

    The other two fields are set only for a cut. `life_from` is the first version after the stream's latest delete.
    `uncounted` is the running count just before the first retained id was added. Several cuts may have added ids, so
    the ids are assumed to be spread evenly between `uncounted` and `total`.
    """

    epoch_us: int
    total: int
    known_from: int
    life_from: int | None = None
    uncounted: int | None = None

    def first_known(self, visible_from: int, epoch_us: int, total: int) -> int:
        """Return the version of the first removed event whose id is still retained, or `visible_from` if none is."""
        ids = visible_from - self.known_from
        if epoch_us >= self.epoch_us + KNOWN_US or ids <= 0:
            return visible_from
        before = self.before_known(visible_from)
        forgotten = max(0, total - KNOWN_IDS - before)
        return min(visible_from, self.known_from + forgotten * ids // (self.total - before))

    def before_known(self, visible_from: int) -> int:
        """Return the store's running count of ids just before this stream's first retained id was added."""
        return self.total - (visible_from - self.known_from) if self.uncounted is None else self.uncounted


def delete(known_from: int, end: int, epoch_us: int, total: int) -> Deletion:
    """Return the record for deleting all events before version `end`, whose ids are retained from `known_from` on."""
    known_from = max(known_from, end - KNOWN_IDS)
    return Deletion(epoch_us, total + end - known_from, known_from)


def cut(
    last: Deletion | None, visible_from: int, life_from: int, end: int, epoch_us: int, total: int
) -> Deletion:
    """Return the record for removing the versions from `visible_from` up to, but excluding, `end`.

    `last` is the stream's previous cut or deletion. Ids that are already retained are not counted again. Otherwise a
    stream that is cut every hour would make the ids of all other streams expire.
    """
    known_from = 0 if last is None else last.first_known(visible_from, epoch_us, total)
    if last is None or known_from == visible_from:
        return Deletion(epoch_us, total + end - known_from, known_from, life_from, total)
    uncounted = max(last.before_known(visible_from), total - KNOWN_IDS)
    return Deletion(epoch_us, total + end - visible_from, known_from, life_from, uncounted)
