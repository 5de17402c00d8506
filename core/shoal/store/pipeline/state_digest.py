"""A digest of the state that must be equal on all members, and the comparison with the leader's digest."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from shoal.accel.hash import xxh3_64
from shoal.errors import StateDiverged
from shoal.model.machine.commands import StateDigest
from shoal.store.state.memory import StoreMemory

FORM = 1
"""Increase this when the digested data changes, also when a field with a default is added to a subscription's state."""
_encode = msgspec.msgpack.Encoder().encode


def digest_of(stores: Mapping[str, StoreMemory]) -> int:
    """The digest of each store's position, event time, subscriptions, and number of ids left by deleted events.

    Its cost grows with the size of the subscriptions' state. At feature level 1 no ids are left, and the digest is the
    same as in the first release.
    """
    whole = [
        (
            name,
            memory.state.position,
            memory.state.epoch_us,
            [state for _, state in sorted(memory.subscriptions.items())],
            *([memory.state.deleted_ids] if memory.state.deleted_ids else ()),
        )
        for name, memory in sorted(stores.items())
    ]
    return xxh3_64(_encode(whole))


def check(expected: StateDigest, stores: Mapping[str, StoreMemory]) -> None:
    """Compare the state with the leader's digest after the same entry. Raises StateDiverged."""
    own = digest_of(stores) if expected.form == FORM else expected.digest
    if own != expected.digest:
        held = ", ".join(
            f"{name} at position {memory.state.position}" for name, memory in sorted(stores.items())
        )
        raise StateDiverged(
            f"after entry {expected.index} this node's state ({held}) has the digest {own:016x}, the leader's "
            f"{expected.digest:016x}: the databases are set aside at the next start and copied again from the leader. "
            "If this error recurs, remove this node and add it again"
        )
