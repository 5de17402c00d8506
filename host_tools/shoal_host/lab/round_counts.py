"""Counts what the rounds have exercised, so that the report shows a run that tested little. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from shoal_host.lab.round_checks import missing
from shoal_host.lab.rounds import LossRecord, RoundRecord


class RoundCounts(msgspec.Struct, frozen=True):
    """The sums over all rounds. `RoundRecord` describes the fields that it has too.

    - `failures`: the calls of the handler that raised an exception.
    - `repeats`: the calls for an event that was already processed.
    - `removed`: the events that retention or scavenges removed while their round lasted.
    - `lost`: the events that were never processed. `recorded` is the number that `$retention` gives.
    """

    rounds: int
    events: int
    failures: int
    repeats: int
    seen_parked: int
    replays: int
    removed: int
    scavenged: int
    held: int
    lost: int
    recorded: int


def count_rounds(rounds: Sequence[RoundRecord], losses: Sequence[LossRecord]) -> RoundCounts:
    """Add up the rounds."""
    streams = [stream for record in rounds for stream in record.streams.values()]
    processed = [[call.version for call in stream.calls if not call.failed] for stream in streams]
    return RoundCounts(
        rounds=len(rounds),
        events=sum(stream.appended for stream in streams),
        failures=sum(call.failed for stream in streams for call in stream.calls),
        repeats=sum(len(versions) - len(set(versions)) for versions in processed),
        seen_parked=sum(record.seen_parked for record in rounds),
        replays=sum(record.replays for record in rounds),
        removed=sum(stream.first_version for stream in streams),
        scavenged=sum(record.scavenged for record in rounds),
        held=sum(record.held for record in rounds),
        lost=sum(len(missing(stream)) for stream in streams),
        recorded=sum(loss.total for loss in losses),
    )


def describe_rounds(counts: RoundCounts) -> list[str]:
    """Return the report's lines about the ordered consumer."""
    lines = [
        (
            f"ordered consumer: {counts.events:,} events, {counts.failures:,} failures, {counts.repeats:,} repeats, "
            f"{counts.seen_parked:,} events seen parked, {counts.replays:,} replays"
        ),
        (
            f"its streams: {counts.removed:,} events removed, at least {counts.scavenged:,} by scavenges, "
            f"{counts.held:,} scavenges held back, {counts.lost:,} events lost, {counts.recorded:,} in $retention"
        ),
    ]
    exercised = {
        "failure": counts.failures,
        "replay": counts.replays,
        "removal": counts.removed,
        "scavenge that was held back": counts.held,
    }
    if absent := [name for name, count in exercised.items() if not count]:
        lines.append(f"The ordered consumer met no {' and no '.join(absent)}. Raise --minutes to test that.")
    return lines
