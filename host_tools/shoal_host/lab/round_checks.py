"""Checks the rounds against the manual's promises about ordered subscriptions and retention. This module does no I/O.

An event is *missing* if its append was acknowledged, and no call of the handler has processed it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from shoal_host.lab.recorder import FaultRecord
from shoal_host.lab.rounds import SURE_RECORDS, LossRecord, RoundRecord, StreamHistory


def check_round(
    record: RoundRecord, losses: Sequence[LossRecord], faults: Sequence[FaultRecord]
) -> list[str]:
    """Return a message for each promise that the round has broken, at most once for each stream."""
    losses = [loss for loss in losses if loss.subscription == record.subscription]
    was_full = any(
        "full-disk" in fault.kinds and fault.begin_us <= record.end_us and record.begin_us <= fault.over_us
        for fault in faults
    )
    found = []
    if record.parked or record.lag:
        found.append(
            f"after the last replay, the subscription {record.subscription} still has {record.parked:,} parked and "
            f"{record.lag:,} unprocessed events"
        )
    for stream_id, stream in record.streams.items():
        own = [loss for loss in losses if loss.stream_id == stream_id]
        problems = [
            next(_out_of_order(stream), None),
            _never_delivered(stream),
            # A full disk ends the protection of unprocessed events, but their loss must be recorded.
            None if was_full else _unprotected(stream),
            _unrecorded(stream, own) if len(losses) < SURE_RECORDS else None,
        ]
        found += [f"in the ordered stream {stream_id}, {problem}" for problem in problems if problem]
    return found


def missing(stream: StreamHistory) -> list[int]:
    """Return the versions of the missing events, in ascending order."""
    processed = {call.version for call in stream.calls if not call.failed}
    return [version for version in range(stream.appended) if version not in processed]


def _out_of_order(stream: StreamHistory) -> Iterator[str]:
    """An event may repeat, and may pass removed ones. It must pass no other event that is unprocessed."""
    processed: set[int] = set()
    highest = -1
    for call in stream.calls:
        if call.version in processed:
            continue
        when = f"at {call.at_us / 1e6:.1f} s"
        if call.version < highest:
            yield f"version {call.version} arrived {when}, after version {highest} was processed, and is no repeat"
        elif (passed := max(highest + 1, call.first_version)) < call.version:
            yield f"version {call.version} arrived {when}, while version {passed} was stored and unprocessed"
        if not call.failed:
            processed.add(call.version)
            highest = max(highest, call.version)


def _never_delivered(stream: StreamHistory) -> str | None:
    """Only a removed event may be missing."""
    if stored := [version for version in missing(stream) if version >= stream.first_version]:
        return f"events that are still stored were never processed: {_versions(stored)}"
    return None


def _unprotected(stream: StreamHistory) -> str | None:
    """No event may be removed unprocessed, not even a parked one."""
    if lost := _removed(stream):
        return f"events were removed before they were processed: {_versions(lost)}"
    return None


def _unrecorded(stream: StreamHistory, losses: Sequence[LossRecord]) -> str | None:
    """`$retention` must count each loss. It names no parked event, so only the numbers can be compared.

    It may count more, because a crash can prevent a removal that is already recorded.
    """
    lost = _removed(stream)
    recorded = sum(loss.total for loss in losses)
    if len(lost) > recorded:
        return f"$retention records {recorded:,} lost events, but more were removed unprocessed: {_versions(lost)}"
    return None


def _removed(stream: StreamHistory) -> list[int]:
    return [version for version in missing(stream) if version < stream.first_version]


def _versions(versions: Sequence[int]) -> str:
    if len(versions) == 1:
        return f"version {versions[0]}"
    return f"{len(versions):,} between the versions {versions[0]} and {versions[-1]}"
