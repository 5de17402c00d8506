"""Builds the log entries that a leader proposes.

Each entry holds commands and a timestamp. Some entries also hold a digest of the leader's state.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

from shoal.base.clock import Clock
from shoal.errors import InternalError
from shoal.model.encoding.names import PRIVATE_PREFIX, SYSTEM_PREFIX
from shoal.model.machine.commands import (
    Append,
    AppendAndSave,
    Command,
    CreateStore,
    CreateSubscription,
    Origin,
    Proposal,
    SaveSnapshot,
    StateDigest,
    encode,
)
from shoal.model.time.clock_periods import DOCUMENT_ID, encode_periods
from shoal.model.time.event_time import Disagreement, EventTime, Times, disagreement
from shoal.store.common.ports import Proposed, ReadSet
from shoal.store.pipeline.condition_search import proposed_command
from shoal.store.pipeline.decider import Decidable, Decider
from shoal.store.pipeline.lanes import Pending
from shoal.store.pipeline.state_digest import FORM, digest_of
from shoal.types import timestamp

_log = logging.getLogger("shoal.store")

DIGEST_ENTRIES = 1_000
"""The interval, in log entries, at which an entry carries a digest of the state before that entry."""


class InFlight(msgspec.Struct, eq=False):
    """The log entry that the sequencer is processing. `own` is true if this node proposed it.

    `waiting` lists the commands whose results this node must report. For an entry that this node proposed, these are
    all its commands. For any other entry, they are the commands that this node forwarded to the leader.
    """

    entry: Decidable
    waiting: Sequence[Pending]
    own: bool
    # The entry is decided once three things have finished: its commit (`proposed`), the read of what the decision needs
    # (`fetched`), and any search for the conditions of its appends (`searching`). None means not yet.
    proposed: Proposed | BaseException | None = None
    fetched: dict[str, ReadSet] | BaseException | None = None
    searching: bool = False
    began_ms: int = 0


def needs_space(command: Command) -> bool:
    """Return whether the command must be refused while the disk is full.

    Acks, nacks, commands that free space and commands marked `urgent` are still accepted. Appends to system streams are
    accepted because they record the removal of events. Snapshots of private streams hold internal documents, and are
    accepted because an alarm must save its state to report the full disk.
    """
    if isinstance(command, AppendAndSave):
        return not command.urgent
    if isinstance(command, Append):
        return not (command.writes and command.writes[0].stream_id.startswith(SYSTEM_PREFIX))
    if isinstance(command, SaveSnapshot):
        return not command.stream_id.startswith(PRIVATE_PREFIX)
    return isinstance(command, CreateStore | CreateSubscription)


def make_proposal(
    batch: Sequence[Pending], decider: Decider, clock: Clock, event_time: EventTime, *, is_damaged: bool
) -> Proposal:
    """Build the proposal for the log entry that follows the last applied entry.

    After the commands of `batch`, it may have some of the leader's own, for which nobody waits.
    """
    times = _times(decider, clock, event_time)
    # The origins let a follower recognise the commands that it forwarded, so that it can respond to their callers.
    origins = [
        Origin(place, pending.origin.node_id, pending.origin.number)
        for place, pending in enumerate(batch)
        if pending.origin is not None
    ]
    # Other nodes compare the digest with their own state, to notice if they have diverged. `digested_index` is the last
    # entry that had a digest, and the new entry's index is `applied_index + 1`.
    digest = None
    if decider.applied_index - decider.digested_index >= DIGEST_ENTRIES - 1:
        digest = StateDigest(decider.applied_index, digest_of(decider.stores), FORM)
    # An append is `checked` if the leader has already searched the database for its condition. The log then gets the
    # condition only for later events, so that no node repeats that search.
    commands = [
        pending.command if pending.checked is None else proposed_command(pending) for pending in batch
    ]
    # On a damaged node, a write to another table could make the appends fail.
    if not is_damaged:
        commands += [*_clock_periods(commands, decider, event_time, times.time_us)]
    return Proposal(times.order_us, times.time_us, commands, origins, digest)


def _clock_periods(
    commands: Sequence[Command], decider: Decider, event_time: EventTime, now_us: int
) -> Iterator[SaveSnapshot]:
    """Yield a command for each store whose periods without a synchronised clock change with this entry."""
    for store, memory in decider.stores.items():
        if (known := memory.clock_periods) is None:
            continue
        if event_time.is_synchronised:
            periods = known.ended(memory.state.position, now_us, event_time.skipped_us)
        elif known.open is None and any(_appends_to(each, store) for each in commands):
            periods = known.opened(memory.state.position, now_us)
        else:
            periods = known.continued(event_time.skipped_us)
        if periods is not known:
            yield SaveSnapshot(store, DOCUMENT_ID, 0, encode_periods(periods))


def _appends_to(command: Command, store: str) -> bool:
    return command.store == store and isinstance(command, Append) and bool(command.writes)


def _times(decider: Decider, clock: Clock, event_time: EventTime) -> Times:
    """Return the timestamps for a new entry.

    A message is logged when event timestamps start to deviate from the wall clock, and when they agree again.
    """
    reading_us = (reading := clock.wall()).epoch_us
    latest_us = max((memory.state.epoch_us for memory in decider.stores.values()), default=0)
    # `times.time_us` is the best estimate of the time. Event timestamps come from `times.order_us`, which ignores a
    # forward jump of the clock, because they can never decrease again.
    times = event_time.stamp(reading, clock.monotonic_ms(), decider.time_us)
    found = disagreement(times, reading_us, latest_us)
    if found != event_time.disagreement:
        event_time.disagreement = found
        if found is None:
            _log.info("the clock and the event timestamps agree again")
        else:
            now, wall_time, latest = map(timestamp, (times.time_us, reading_us, latest_us))
            _log.warning(_DISAGREEMENTS[found].format(now=now, clock=wall_time, latest=latest))
    return times


_DISAGREEMENTS: Final[Mapping[Disagreement, str]] = {
    "order-ahead": (
        "the latest event has the timestamp {latest}, but the time is now {now}: a clock was wrong. To keep events in "
        "order, new timestamps continue from the latest one; clock_time shows when an event happened"
    ),
    "clock-not-believed": (
        "this board's clock reads {clock}, which is not trusted: events are stamped {now} instead. Keep the clock "
        "synchronised with a time server (NTP), or set the time: shoal cluster time --now"
    ),
}


def storable(batch: Sequence[Pending], decider: Decider) -> list[Pending]:
    """Return the commands of `batch` that can be encoded for the log, and fail the others.

    Such a failure is a bug, because validation should have refused the command earlier.
    """
    good: list[Pending] = []
    for pending in batch:
        try:
            # Both calls only test whether the command makes them raise. `needs` lists what its decision must read.
            encode(Proposal(0, 0, [pending.command]))
            decider.needs([pending.command])
        except Exception as error:  # noqa: BLE001 - reported to the caller
            pending.fail(InternalError(f"the command cannot be stored: {error!r}"))
            _log.exception("a command cannot be stored")
        else:
            good.append(pending)
    return good
