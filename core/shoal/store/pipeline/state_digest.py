"""Detects diverging members by comparing a digest of the local state with the leader's digest."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from shoal.accel.hash import xxh3_64
from shoal.errors import StateDiverged
from shoal.model.machine.commands import StateDigest
from shoal.store.state.memory import StoreMemory

FORM = 1
"""The version of the digest's format. Increase it on any change to the digested data, even a new optional field."""
_encode = msgspec.msgpack.Encoder().encode


def digest_of(stores: Mapping[str, StoreMemory]) -> int:
    """Return a digest of each store's position, latest timestamp, subscriptions and count of deleted event ids.

    That count and the state of roll-ups are omitted while they are unused, so that the digest matches on older
    releases, which have neither.
    """
    states = [
        (
            name,
            memory.state.position,
            memory.state.epoch_us,
            [state for _, state in sorted(memory.subscriptions.items())],
            *([memory.state.deleted_ids] if memory.state.deleted_ids else ()),
            *sorted(memory.state.roll_up_ms.items()),
            *([{"removals": memory.state.roll_up_removals}] if memory.state.roll_up_removals else ()),
        )
        for name, memory in sorted(stores.items())
    ]
    return xxh3_64(_encode(states))


def check(expected: StateDigest, stores: Mapping[str, StoreMemory]) -> None:
    """Raise StateDiverged if the local state does not match the leader's digest for the same entry."""
    # A digest in another format cannot be compared, so it counts as a match.
    local = digest_of(stores) if expected.form == FORM else expected.digest
    if local != expected.digest:
        held = ", ".join(
            f"{name} at position {memory.state.position}" for name, memory in sorted(stores.items())
        )
        raise StateDiverged(
            f"after entry {expected.index} this node's state ({held}) has the digest {local:016x}, but the leader has "
            f"{expected.digest:016x}: at the next start, the databases will be set aside and copied again "
            "from the leader. If this error recurs, remove this node and add it again"
        )
