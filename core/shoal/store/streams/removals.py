"""The rules that determine how many events `scavenge` removes from the beginning of a stream."""

from __future__ import annotations

from typing import Final

from shoal.errors import InvalidRequest
from shoal.model.machine.head import Head
from shoal.model.time.timestamps import parse_timestamp
from shoal.store.common.checks import check_range
from shoal.types import MAX_VERSION, Moment

STREAMS_AT_ONCE: Final = 200
"""The most streams that one `scavenge_matching` call with a `limit` visits. This bounds the call's duration."""
ARCHIVED_STREAMS_AT_ONCE: Final = 10
"""The maximum number of streams that one `scavenge_matching` call with a `limit` archives.

It is low because archiving a stream takes several syncs, which are slow on USB sticks.
"""


def check_removal(
    before_version: int | None, before: Moment | None, keep_versions: int | None, limit: int | None
) -> None:
    """Raise InvalidRequest if the arguments do not specify how much to remove."""
    if before_version is None and before is None and keep_versions is None:
        raise InvalidRequest(
            "specify which events to remove with before_version, before or keep_versions",
            pointer="before_version",
        )
    if before is not None:
        parse_timestamp(before, "before")
    for name, value, minimum in (
        ("before_version", before_version, 0),
        ("keep_versions", keep_versions, 1),
        ("limit", limit, 1),
    ):
        if value is not None:
            check_range(name, value, minimum, MAX_VERSION)


def check_roll_up_removal(before: Moment | None, **others: object) -> int:
    """Return the time before which roll-ups are to go. Raises InvalidRequest if it is missing, or `others` are set."""
    for name, value in others.items():
        if value is not None:
            raise InvalidRequest(f"roll-ups are removed only by time: leave out {name}", pointer=name)
    if before is None:
        raise InvalidRequest("specify which roll-ups to remove with before", pointer="before")
    return parse_timestamp(before, "before")


def end_of_removal(
    head: Head, before_version: int | None, recent: int | None, keep_versions: int | None
) -> int:
    """Return the first version to keep. `recent` is the first version that is too new to remove, or None."""
    # `head.version` is that of the last event, which always stays. The events before `visible_from` are gone already.
    end = head.version
    if before_version is not None:
        end = min(end, before_version)
    if recent is not None:
        end = min(end, recent)
    if keep_versions is not None:
        end = min(end, head.version + 1 - keep_versions)
    return max(end, head.visible_from)
