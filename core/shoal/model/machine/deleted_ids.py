"""How long the ids of removed events are remembered, so that a late retry does not store the events again.

All nodes must forget an id at the same log entry. So the limits use the event time and a count of ids, which are the
same on every node. Neither ever decreases, so a forgotten id can be removed from the database.
"""

from __future__ import annotations

from typing import Final

import msgspec

KNOWN_US: Final = 30 * 24 * 3600 * 1_000_000
KNOWN_IDS: Final = 500_000
"""The limit for one store. Each id takes about 30 bytes in the database."""


class Deletion(msgspec.Struct, frozen=True, gc=False):
    """The last soft delete of a stream, or the last removal of its beginning.

    `total` is the store's running count of remembered ids, including those of this deletion. An id that is still
    remembered when its stream is deleted again counts twice. `known_from` is the version of the first event whose id
    was remembered at the time of the deletion.

    The other fields are set if only the beginning was removed. `life_from` is the first version after the last delete
    of the stream. `uncounted` is the total before the first remembered id was counted. The ids may have been added in
    several steps, and are treated as if they were spread evenly between `uncounted` and `total`.
    """

    epoch_us: int
    total: int
    known_from: int
    life_from: int | None = None
    uncounted: int | None = None

    def first_known(self, visible_from: int, epoch_us: int, total: int) -> int:
        """The version of the first removed event whose id is remembered now, or `visible_from` if none is."""
        ids = visible_from - self.known_from
        if epoch_us >= self.epoch_us + KNOWN_US or ids <= 0:
            return visible_from
        before = self.before_known(visible_from)
        forgotten = max(0, total - KNOWN_IDS - before)
        return min(visible_from, self.known_from + forgotten * ids // (self.total - before))

    def before_known(self, visible_from: int) -> int:
        """The total before the first remembered id was counted."""
        return self.total - (visible_from - self.known_from) if self.uncounted is None else self.uncounted


def delete(known_from: int, end: int, epoch_us: int, total: int) -> Deletion:
    """The deletion of all events before version `end`, if ids were remembered from version `known_from` on."""
    known_from = max(known_from, end - KNOWN_IDS)
    return Deletion(epoch_us, total + end - known_from, known_from)


def cut(
    last: Deletion | None, visible_from: int, life_from: int, end: int, epoch_us: int, total: int
) -> Deletion:
    """The removal of events from version `visible_from` to before `end`; `last` is the previous removal or deletion.

    Ids that are remembered already are not counted again. Otherwise a stream whose beginning is removed every hour
    would make the store forget the ids of all other streams.
    """
    known_from = 0 if last is None else last.first_known(visible_from, epoch_us, total)
    if last is None or known_from == visible_from:
        return Deletion(epoch_us, total + end - known_from, known_from, life_from, total)
    uncounted = max(last.before_known(visible_from), total - KNOWN_IDS)
    return Deletion(epoch_us, total + end - visible_from, known_from, life_from, uncounted)
