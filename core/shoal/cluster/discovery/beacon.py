"""Beacons, the signed announcements that nodes send on the LAN, and the table of discovered nodes. Does no I/O.

A datagram is `SHB1`, an HMAC-SHA256 of that prefix and the body, and the msgpack body. The body is parsed only after
the HMAC is verified. Boards have no reliable clock, so a boot counter and a sequence number order the beacons.
"""

from __future__ import annotations

import hmac
from typing import Final

import msgspec

from shoal.peers.addresses import ADDRESSES_MAX

MAGIC: Final = b"SHB1"
DATAGRAM_BYTES_MAX: Final = 1200
"""A datagram of this size fits into one packet on any LAN, including the IP and UDP headers."""
NODES_MAX: Final = 256

_MAC_BYTES: Final = 32
TEXT_MAX: Final = 128


class Beacon(msgspec.Struct, frozen=True, array_like=True):
    """One node's announcement. Peers reach the node at `addresses` (`HOST:PORT`). Add new fields only at the end."""

    cluster_id: str
    node_id: str
    addresses: tuple[str, ...]
    boot_counter: int
    sequence: int


class Peer(msgspec.Struct, frozen=True):
    """A discovered node. It is only a hint about where to connect and proves no identity."""

    cluster_id: str
    node_id: str
    addresses: tuple[str, ...]
    last_seen_ms: int
    method: str = "multicast"


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Beacon)


def encode(beacon: Beacon, secret: bytes) -> bytes:
    """Encode and sign a beacon. Raises ValueError if a receiver would refuse it."""
    body = _encoder.encode(beacon)
    size = len(MAGIC) + _MAC_BYTES + len(body)
    if size > DATAGRAM_BYTES_MAX or not _is_valid(beacon):
        raise ValueError(f"the beacon ({size} bytes) or one of its fields is over its limit")
    return MAGIC + _mac(secret, body) + body


def decode(datagram: bytes, secret: bytes) -> Beacon | None:
    """Decode a beacon. Return None if the datagram is too large, is invalid or was not signed with `secret`."""
    body = datagram[len(MAGIC) + _MAC_BYTES :]
    if len(datagram) > DATAGRAM_BYTES_MAX or not body or not datagram.startswith(MAGIC):
        return None
    if not hmac.compare_digest(datagram[len(MAGIC) : len(MAGIC) + _MAC_BYTES], _mac(secret, body)):
        return None
    try:
        beacon = _decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None
    return beacon if _is_valid(beacon) else None


def _mac(secret: bytes, body: bytes) -> bytes:
    return hmac.digest(secret, MAGIC + body, "sha256")


def _is_valid(beacon: Beacon) -> bool:
    names = (beacon.cluster_id, beacon.node_id, *beacon.addresses)
    return (
        len(beacon.addresses) <= ADDRESSES_MAX
        and beacon.node_id != ""
        and all(len(name) <= TEXT_MAX and name.isprintable() for name in names)
        and 0 <= beacon.boot_counter < 2**63
        and 0 <= beacon.sequence < 2**63
    )


class DiscoveredPeers:
    """The nodes from which beacons were received recently, up to `NODES_MAX` of them.

    To prevent replay attacks, each beacon must have a higher (boot counter, sequence) pair than the node's previous
    beacon. After a node has gone silent, its last pair is kept until the table is full and another node needs the
    space.
    """

    def __init__(self, own_node_id: str, expire_ms: int) -> None:
        self._own_node_id = own_node_id
        self._expire_ms = expire_ms
        self._seen: dict[str, tuple[Beacon, int]] = {}  # by node id, least recently seen first
        """Each node's latest beacon, and the monotonic time of its arrival."""
        self._least_boots: dict[str, int] = {}

    def expect_boots(self, boots: dict[str, int]) -> None:
        """Restore each peer's last known boot counter after a restart. Beacons with a lower counter are rejected."""
        self._least_boots = dict(boots)

    def boot_of(self, node_id: str) -> int:
        """The highest boot counter received from a node, or 0 if there is none."""
        seen = self._seen.get(node_id)
        return max(0 if seen is None else seen[0].boot_counter, self._least_boots.get(node_id, 0))

    def receive(self, beacon: Beacon, now_ms: int) -> Peer | None:
        """Record a beacon. Return the peer if it is new, had expired or has changed, and None otherwise."""
        before = self._seen.get(beacon.node_id)
        if beacon.boot_counter < self._least_boots.get(beacon.node_id, 0):
            return None
        if beacon.node_id == self._own_node_id or (
            before is not None and _order(beacon) <= _order(before[0])
        ):
            return None
        if before is None and len(self._seen) >= NODES_MAX and not self._evict_expired(now_ms):
            return None
        self._seen.pop(beacon.node_id, None)
        self._seen[beacon.node_id] = (beacon, now_ms)
        known = (
            before is not None
            and self._alive(before[1], now_ms)
            and _announced(before[0]) == _announced(beacon)
        )
        return None if known else _peer(beacon, now_ms)

    def alive(self, now_ms: int) -> list[Peer]:
        """The peers that have not expired, sorted by node id."""
        alive = [_peer(*seen) for seen in self._seen.values() if self._alive(seen[1], now_ms)]
        return sorted(alive, key=lambda peer: peer.node_id)

    def _alive(self, last_seen_ms: int, now_ms: int) -> bool:
        return now_ms - last_seen_ms <= self._expire_ms

    def _evict_expired(self, now_ms: int) -> bool:
        """Forget the node that has been silent longest, if it has expired. Return whether that made room."""
        silent, (_, last_seen_ms) = next(iter(self._seen.items()))
        if self._alive(last_seen_ms, now_ms):
            return False
        del self._seen[silent]
        return True


def _peer(beacon: Beacon, last_seen_ms: int) -> Peer:
    return Peer(beacon.cluster_id, beacon.node_id, beacon.addresses, last_seen_ms)


def _order(beacon: Beacon) -> tuple[int, int]:
    return beacon.boot_counter, beacon.sequence


def _announced(beacon: Beacon) -> tuple[str, tuple[str, ...]]:
    return beacon.cluster_id, beacon.addresses
