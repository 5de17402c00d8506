"""The messages with which empty nodes form a new cluster, and the promise to join it that each node saves."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

import msgspec

from shoal.errors import StorageError
from shoal.peers.addresses import ADDRESSES_MAX
from shoal.raft.log import Member
from shoal.raft.membership import MEMBERS_MAX
from shoal.system.durable import write_durably
from shoal.system.node_files import BOOTSTRAP_FILE

MESSAGE_BYTES_MAX: Final = 65_536
_TEXT_MAX: Final = 300
_FORMAT: Final = 1


class AskGrant(msgspec.Struct, frozen=True, array_like=True, tag="ask"):
    """The initiator's request that a node promise to join the cluster with exactly these `members`."""

    members: tuple[Member, ...]


class BootstrapGrant(msgspec.Struct, frozen=True, array_like=True, tag="grant"):
    """Announces that the sender has durably promised to join a new cluster.

    `members_hash` is the hash of that cluster's member list. If that cluster has already started, the node that
    receives this message responds with `Begin`.
    """

    members_hash: bytes


class Refuse(msgspec.Struct, frozen=True, array_like=True, tag="refuse"):
    """A node's refusal to join the proposed cluster. `reason` is an explanation for the operator."""

    reason: str


class Begin(msgspec.Struct, frozen=True, array_like=True, tag="begin"):
    """Announces that the cluster has formed, because all its nodes have promised to join."""

    members: tuple[Member, ...]


Message = AskGrant | BootstrapGrant | Refuse | Begin


class Promise(msgspec.Struct, frozen=True):
    """This node's promise, made during bootstrap, to join only the cluster that `members` form.

    The first member is the node that initiated the bootstrap. The promise is binding until this node's data is wiped.
    """

    members: tuple[Member, ...]
    begun: bool = False


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    promise: Promise
    sha256: str


_decoder: Final = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Encode a bootstrap message."""
    return msgspec.msgpack.encode(message)


def decode(body: bytes) -> Message | None:
    """Decode a bootstrap message, or return None if it is invalid."""
    if len(body) > MESSAGE_BYTES_MAX:
        return None
    try:
        message: Message = _decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None
    return message if _is_valid(message) else None


def _is_valid(message: Message) -> bool:
    if isinstance(message, BootstrapGrant):
        return len(message.members_hash) == hashlib.sha256().digest_size
    if isinstance(message, Refuse):
        return _is_line(message.reason)
    members = message.members
    return 2 <= len(members) <= MEMBERS_MAX and all(_is_valid_member(member) for member in members)


def _is_valid_member(member: Member) -> bool:
    texts = (member.node_id, member.url, *member.addresses)
    return (
        member.node_id != ""
        and len(member.addresses) <= ADDRESSES_MAX
        and max(len(member.incarnation), len(member.key_hash)) <= 64
        and all(_is_line(text) for text in texts)
    )


def _is_line(text: str) -> bool:
    return len(text) <= _TEXT_MAX and text.isprintable()


def members_hash(members: tuple[Member, ...]) -> bytes:
    """SHA-256 over all fields of all members, in order."""
    return hashlib.sha256(msgspec.msgpack.encode(members)).digest()


def save_promise(data_dir: Path, promise: Promise) -> None:
    """Save this node's bootstrap promise durably. Blocks. Raises OSError.

    Call this before sending any message that depends on the promise.
    """
    file = _File(_FORMAT, promise, _digest(promise))
    write_durably(data_dir / BOOTSTRAP_FILE, msgspec.json.format(msgspec.json.encode(file)) + b"\n")


def load_promise(data_dir: Path) -> Promise | None:
    """Load this node's bootstrap promise with blocking I/O, or return None if none was saved.

    Raises StorageError if the file is damaged.
    """
    path = data_dir / BOOTSTRAP_FILE
    try:
        file = msgspec.json.decode(path.read_bytes(), type=_File)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise _unusable(path, str(error)) from error
    if file.format != _FORMAT or file.sha256 != _digest(file.promise):
        raise _unusable(path, "its format is unknown or its checksum is wrong")
    return file.promise


def _digest(promise: Promise) -> str:
    return hashlib.sha256(msgspec.msgpack.encode(promise)).hexdigest()


def _unusable(path: Path, detail: str) -> StorageError:
    return StorageError(
        f"{path}, which records the cluster that this node will join, cannot be read: {detail}. To use the node "
        "in a new cluster, move its whole data directory aside, so that it starts as a new node"
    )
