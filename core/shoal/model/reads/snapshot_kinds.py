"""Which kind of state a snapshot holds. One stream may have the snapshots of several programs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from shoal.base.tagged import Sum, read_tag
from shoal.errors import RemovedEventsWarning
from shoal.types import Snapshot

KIND: Final = "$kind"
"""The key of the kind in a snapshot's metadata."""
AGGREGATE: Final = "aggregate"
"""The kind that `shoal snapshot save` stores."""
HOLDER_PREFIX: Final = "$snapshot:"
"""In a list of the subscriptions that hold events, a class appears with this before its name."""


def kind_of(snapshot: Snapshot) -> str | None:
    """Return the snapshot's kind, or None if it does not say."""
    kind = snapshot.metadata.get(KIND)
    return kind if isinstance(kind, str) else None


def serves_aggregate(snapshot: Snapshot) -> bool:
    """Return whether `Store.aggregate` may start from the snapshot."""
    return kind_of(snapshot) in {None, AGGREGATE}


def class_of(snapshot: Snapshot) -> str:
    """Return whose state the snapshot holds: a kind without its revision and fields, or else `AGGREGATE`."""
    return (kind_of(snapshot) or "").partition("/")[0] or AGGREGATE


def shows_its_use(snapshot: Snapshot) -> bool:
    """Return whether the snapshot shows that it is what the stream's readers need in place of the events.

    `shoal snapshot save` can aggregate any stream. Only a sum shows that the stream was written to be aggregated.
    """
    if kind_of(snapshot) != AGGREGATE:
        return True
    state = snapshot.data
    return isinstance(state, dict) and any(isinstance(read_tag(each), Sum) for each in state.values())


def irreplaceable(covering: Mapping[int, str | None], deleted: int | None) -> list[int]:
    """Return the versions that must survive deleting the snapshot `deleted`, or deleting all snapshots if it is None.

    `covering` has the kinds of the snapshots that cover removed events, by their versions. One of each kind must
    remain. When all are deleted, that is the newest.
    """
    if deleted is None:
        return sorted({covering[version]: version for version in sorted(covering)}.values())
    return [deleted] if deleted in covering and [*covering.values()].count(covering[deleted]) == 1 else []


def kept_warning(stream_id: str, versions: str) -> RemovedEventsWarning:
    """Return the warning that the snapshots of these versions were not deleted."""
    return RemovedEventsWarning(
        f"the snapshot of {stream_id!r} at version {versions} was kept, because it is all that remains of the "
        "removed events: to delete it anyway, pass force=True (--force on the command line)"
    )
