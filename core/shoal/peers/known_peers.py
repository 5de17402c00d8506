"""Saves the members' last known addresses and boot counters, and this node's own boot counter.

A read or write error is only logged as a warning, because the members can also be found by other discovery methods.
"""

# A *boot counter* rises with each start of a node. It lets peers ignore discovery beacons from an earlier run, and
# notice a node that runs from an old copy of its card. Such a node passes the highest counter that its peers have seen
# to `next_boot` as `above`, so that it continues beyond it.

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from shoal.base.address import split_address
from shoal.peers.addresses import ADDRESSES_MAX
from shoal.system.durable import write_durably
from shoal.system.node_files import BOOTS_FILE, PEERS_FILE

PEERS_MAX: Final = 64
_FILE_BYTES_MAX: Final = 1_000_000
_TEXT_MAX: Final = 300
_FORMAT: Final = 1

_log: Final = logging.getLogger("shoal.discovery")


class KnownPeer(msgspec.Struct, frozen=True):
    """A member with which a handshake has succeeded before."""

    node_id: str
    addresses: tuple[str, ...]
    boot_counter: int = 0


class _File(msgspec.Struct, frozen=True):
    format: int
    peers: tuple[KnownPeer, ...]


class KnownPeers:
    """A bounded in-memory collection of known peers."""

    def __init__(self) -> None:
        self._peers: dict[str, KnownPeer] = {}  # oldest first

    def all(self) -> tuple[KnownPeer, ...]:
        """All known peers, sorted by node id."""
        return tuple(self._peers[node_id] for node_id in sorted(self._peers))

    def restore(self, peers: Sequence[KnownPeer]) -> None:
        """Add the peers saved by an earlier process, without overwriting peers that are already known."""
        self._peers = {peer.node_id: peer for peer in peers[:PEERS_MAX]} | self._peers

    def remember(self, node_id: str, addresses: Sequence[str]) -> None:
        """Record a completed handshake with `node_id`. Beyond `PEERS_MAX` peers, the oldest one is dropped."""
        before = self._peers.pop(node_id, KnownPeer(node_id, ()))
        usable = tuple(address for address in addresses if _is_address(address))[:ADDRESSES_MAX]
        self._peers[node_id] = msgspec.structs.replace(before, addresses=usable)
        if len(self._peers) > PEERS_MAX:
            del self._peers[next(iter(self._peers))]

    def count_boot(self, node_id: str, boot_counter: int) -> bool:
        """Record a node's boot counter, and return whether it needs saving. Unknown nodes are ignored."""
        known = self._peers.get(node_id)
        if known is None or boot_counter <= known.boot_counter:
            return False
        self._peers[node_id] = msgspec.structs.replace(known, boot_counter=boot_counter)
        return True


def load_peers(data_dir: Path) -> tuple[KnownPeer, ...]:
    """Load the saved peers, with blocking I/O. A missing or invalid file gives no peers. Invalid files are logged."""
    path = data_dir / PEERS_FILE
    try:
        if path.stat().st_size > _FILE_BYTES_MAX:
            raise ValueError("the file is too large")
        file = msgspec.json.decode(path.read_bytes(), type=_File)
        if file.format != _FORMAT:
            raise ValueError(
                f"the file has format {file.format}, but this release reads only format {_FORMAT}"
            )
    except FileNotFoundError:
        return ()
    except (OSError, ValueError, RecursionError) as error:
        _log.warning("%s cannot be read, so it is replaced by a new file: %s", path, error)
        return ()
    valid = [
        peer for peer in file.peers if _is_usable(peer.node_id) and all(map(_is_address, peer.addresses))
    ]
    return tuple(valid[:PEERS_MAX])


def save_peers(data_dir: Path, peers: tuple[KnownPeer, ...]) -> None:
    """Write the known peers durably to their file in `data_dir`. Blocks. Raises OSError."""
    content = msgspec.json.format(msgspec.json.encode(_File(_FORMAT, peers)))
    write_durably(data_dir / PEERS_FILE, content + b"\n")


def _is_usable(text: str) -> bool:
    return 0 < len(text) <= _TEXT_MAX and text.isprintable()


def _is_address(text: str) -> bool:
    try:
        split_address(text)
    except ValueError:
        return False
    return _is_usable(text)


def next_boot(data_dir: Path, above: int = 0) -> int:
    """Increment the boot counter, to a value greater than `above`, and return it. Blocks. Raises OSError."""
    path = data_dir / BOOTS_FILE
    try:
        before = int(path.read_bytes()[:20])
    except FileNotFoundError:
        before = 0
    except ValueError:
        _log.warning(
            "%s contains no valid boot counter, so peers may ignore this node's discovery beacons", path
        )
        before = 0
    boots = max(before, above) + 1 if 0 <= before < 2**62 else above + 1
    write_durably(path, b"%d\n" % boots)
    return boots
