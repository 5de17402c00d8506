"""The types of the replicated log: record kinds, hard state and configuration (Raft paper, figure 2).

A standalone node is a Raft group with one voter. Its journal has the same records, so it becomes a cluster
without a migration.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

import msgspec


class Kind(IntEnum):
    """The type of a journal record. The numbers are stored on disk, so never reuse one."""

    NORMAL = 1
    NO_OP = 2
    CONFIGURATION = 3
    HARD_STATE = 4
    RAFT_SNAPSHOT = 5

    @property
    def is_entry(self) -> bool:
        """Whether records of this kind are log entries with an index. The other kinds are metadata."""
        return self in (Kind.NORMAL, Kind.NO_OP, Kind.CONFIGURATION)


class HardState(msgspec.Struct, frozen=True, array_like=True):
    """The state that a member must persist before it responds: its term and its vote in that term."""

    term: int = 0
    voted_for: str = ""


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A Raft member, identified by its node id and `incarnation`, the random id of its data directory.

    A node whose data was erased has a new incarnation, and so is a different member.

    - `key_hash` is the SHA-256 of the member's public key (DER).
    - `addresses` (`HOST:PORT`) are for peers, and `url` is for clients.
    - `voter` is false for a learner, which is promoted when it has caught up, unless `stays_learner` is set.
    - A witness votes and keeps entries but has no state machine.
    """

    node_id: str
    incarnation: bytes
    voter: bool = True
    key_hash: bytes = b""
    addresses: tuple[str, ...] = ()
    url: str = ""
    witness: bool = False
    stays_learner: bool = False


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The cluster's members, and the feature level that all of them support.

    Commands may use only features up to that level.
    """

    members: tuple[Member, ...] = ()
    feature_level: int = 1
    retired_keys: bytes = b""
    """The keys and incarnations that are never accepted again, as `shoal.raft.retired.Retired` encodes them.

    It also has the random marks that tell the cluster's history from a fork. They share this field because the first
    release would drop a new one.
    """

    @property
    def quorum(self) -> int:
        """The number of votes needed to commit."""
        return sum(member.voter for member in self.members) // 2 + 1

    def find(self, node_id: str) -> Member | None:
        """Return the member with this node id, whatever its incarnation, or None."""
        return next((member for member in self.members if member.node_id == node_id), None)

    def lists(self, node_id: str, incarnation: bytes) -> bool:
        """Return whether a member has both this node id and this incarnation."""
        member = self.find(node_id)
        return member is not None and member.incarnation == incarnation


def level_at(configurations: Sequence[tuple[int, Configuration]], index: int) -> int:
    """The feature level in force after entry `index`, given a log's (index, configuration) pairs."""
    # `tuple` takes a copy, because the journal's thread may change the list meanwhile.
    before = [configuration for at, configuration in tuple(configurations) if at <= index]
    return before[-1].feature_level if before else Configuration().feature_level


def feature_level_of(configuration: bytes) -> int:
    """Return the feature level of an encoded configuration entry."""
    return msgspec.msgpack.decode(configuration, type=Configuration).feature_level
