"""What a node says about the cluster's members in its hello message."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta, structs

from shoal.raft.log import Configuration
from shoal.raft.membership import MEMBERS_MAX, RETIRED_MAX
from shoal.raft.node import RaftNode
from shoal.raft.retired import ITEM_BYTES

ADDRESSES_MAX: Final = 3
"""How many addresses of each member are announced. The limit keeps a hello message small."""
_TEXT_MAX: Final = 256

_Number = Annotated[int, Meta(ge=0)]


class Announcement(msgspec.Struct, frozen=True, array_like=True):
    """A node's configurations, and the position of its log. Add new fields at the end.

    - `last_term` and `last_index` identify the last entry of the log.
    - `committed` is the latest configuration that the node knows to be committed, and `committed_index` is its index.
    - `latest` is the configuration in force. It may still be discarded.
    - `leads_in` is the term in which the node is the leader, or 0.
    - `mark` is the index and term of the last entry that the node knows to be committed.
    - `proofs` names what the node knows to have forked from its log.
    """

    last_term: _Number
    last_index: _Number
    committed_index: _Number
    committed: Configuration
    latest: Configuration
    leads_in: _Number
    mark: tuple[_Number, _Number] | None = None
    # A proof is the incarnation of a member whose committed entries differ from the sender's, or the history id of
    # backups that differ. A receiver that finds its own incarnation here learns of the fork. See `shoal.node.forks`.
    proofs: tuple[bytes, ...] = ()

    @property
    def position(self) -> tuple[int, int]:
        """The key by which Raft decides which of two logs is more up to date (Raft paper 5.4.1)."""
        return self.last_term, self.last_index


def announce(core: RaftNode, proofs: tuple[bytes, ...] = ()) -> bytes:
    """Return this node's encoded `Announcement`."""
    log = core.log
    return msgspec.msgpack.encode(
        Announcement(
            log.last_term,
            log.last_index,
            log.committed_configuration_index,
            _shortened(log.committed_configuration),
            _shortened(log.configuration),
            core.term if core.serves else 0,
            (log.commit, log.term_at(log.commit) or 0),
            proofs,
        )
    )


def decode_announcement(data: bytes) -> Announcement | None:
    """Return the `Announcement` in `data`, or None if there is no valid one."""
    try:
        found = msgspec.msgpack.decode(data, type=Announcement)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None
    return found if _is_valid(found.committed) and _is_valid(found.latest) else None


def _shortened(configuration: Configuration) -> Configuration:
    members = (
        structs.replace(m, addresses=m.addresses[:ADDRESSES_MAX], url="") for m in configuration.members
    )
    return structs.replace(configuration, members=tuple(members))


def _is_valid(configuration: Configuration) -> bool:
    members = configuration.members
    texts = (text for member in members for text in (member.node_id, *member.addresses))
    return (
        len(members) <= MEMBERS_MAX
        and len(configuration.retired_keys) <= RETIRED_MAX * ITEM_BYTES
        and all(len(member.addresses) <= ADDRESSES_MAX for member in members)
        and all(len(text) <= _TEXT_MAX and text.isprintable() for text in texts)
    )
