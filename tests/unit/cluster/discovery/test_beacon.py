"""Beacons: their signature, their validation, and how long discovered peers are remembered.

No datagram is parsed before its signature is verified, and none raises an error.
"""

from __future__ import annotations

import hashlib
import hmac

import msgspec
import pytest

from shoal.cluster.discovery import beacon as beacons
from shoal.cluster.discovery.beacon import (
    ADDRESSES_MAX,
    DATAGRAM_BYTES_MAX,
    MAGIC,
    NODES_MAX,
    Beacon,
    DiscoveredPeers,
    Peer,
    decode,
    encode,
)

SECRET = b"correct horse battery"
ONE = Beacon("reef", "board-1", ("192.0.2.1:4590", "[2001:db8::1]:4590"), 3, 7)


def signed(body: bytes, secret: bytes = SECRET, magic: bytes = MAGIC) -> bytes:
    return magic + hmac.digest(secret, magic + body, "sha256") + body


def beacon_of(node_id: str = "other", boot: int = 1, sequence: int = 1, address: str = "a:1") -> Beacon:
    return Beacon("reef", node_id, (address,), boot, sequence)


class TestCodec:
    """Encoding and decoding one datagram."""

    def test_a_beacon_survives_a_round_trip(self) -> None:
        assert decode(encode(ONE, SECRET), SECRET) == ONE

    def test_the_format_is_the_documented_one(self) -> None:
        body = msgspec.msgpack.encode(["reef", "board-1", ["192.0.2.1:4590", "[2001:db8::1]:4590"], 3, 7])
        mac = hmac.new(SECRET, b"SHB1" + body, hashlib.sha256).digest()
        assert encode(ONE, SECRET) == b"SHB1" + mac + body

    def test_the_secret_is_not_in_the_datagram(self) -> None:
        assert SECRET not in encode(ONE, SECRET)

    def test_another_secret_is_refused(self) -> None:
        assert decode(encode(ONE, SECRET), b"another secret of us") is None

    def test_any_changed_bit_is_refused(self) -> None:
        datagram = encode(ONE, SECRET)
        for bit in range(len(datagram) * 8):
            changed = bytearray(datagram)
            changed[bit // 8] ^= 1 << bit % 8
            assert decode(bytes(changed), SECRET) is None

    def test_any_shortened_datagram_is_refused(self) -> None:
        datagram = encode(ONE, SECRET)
        assert all(decode(datagram[:size], SECRET) is None for size in range(len(datagram)))

    def test_nothing_is_parsed_before_the_signature_is_verified(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        parsed = []

        class Spy:
            def decode(self, body: bytes) -> Beacon:
                parsed.append(body)
                return ONE

        monkeypatch.setattr(beacons, "_decoder", Spy())
        decode(encode(ONE, b"another secret of us"), SECRET)
        assert parsed == []
        decode(encode(ONE, SECRET), SECRET)
        assert len(parsed) == 1

    @pytest.mark.parametrize(
        "body",
        [
            b"\xc0",
            b"\x93\x01\x02\x03",
            b"\x91" * 1000,
            msgspec.msgpack.encode(["reef", "n", [], -1, 0]),
            msgspec.msgpack.encode(["reef", "n", [], 2**63, 0]),
            msgspec.msgpack.encode(["reef", "", [], 1, 1]),
            msgspec.msgpack.encode(["reef", "n\n", [], 1, 1]),
            msgspec.msgpack.encode(["reef", "n" * 129, [], 1, 1]),
            msgspec.msgpack.encode(["reef", "n", ["a:1"] * (ADDRESSES_MAX + 1), 1, 1]),
            b"\x95\xa1\xff\xa1n\x90\x01\x01",
        ],
    )
    def test_an_invalid_body_is_refused_even_if_signed(self, body: bytes) -> None:
        assert decode(signed(body), SECRET) is None

    def test_too_large_is_refused_even_if_signed(self) -> None:
        body = msgspec.msgpack.encode([*msgspec.structs.astuple(ONE), b"x" * DATAGRAM_BYTES_MAX])
        assert decode(signed(body), SECRET) is None

    def test_fields_of_a_later_release_are_ignored(self) -> None:
        body = msgspec.msgpack.encode([*msgspec.structs.astuple(ONE), "new"])
        assert decode(signed(body), SECRET) == ONE

    def test_another_format_is_refused(self) -> None:
        assert decode(signed(msgspec.msgpack.encode(ONE), magic=b"SHB2"), SECRET) is None

    def test_the_sender_refuses_what_no_receiver_accepts(self) -> None:
        with pytest.raises(ValueError, match="over its limit"):
            encode(msgspec.structs.replace(ONE, addresses=("x" * 120,) * 9), SECRET)
        with pytest.raises(ValueError, match="over its limit"):
            encode(msgspec.structs.replace(ONE, node_id=""), SECRET)


class TestPeers:
    """The table of discovered peers."""

    def test_a_new_peer_is_reported_once(self) -> None:
        peers = DiscoveredPeers("me", 1000)
        expected = Peer("reef", "other", ("a:1",), 5)
        assert peers.receive(beacon_of(), 5) == expected
        assert peers.receive(beacon_of(sequence=2), 6) is None
        assert peers.alive(6) == [msgspec.structs.replace(expected, last_seen_ms=6)]

    def test_a_node_is_not_its_own_peer(self) -> None:
        peers = DiscoveredPeers("me", 1000)
        assert peers.receive(beacon_of("me"), 0) is None
        assert peers.alive(0) == []

    def test_a_replay_changes_nothing(self) -> None:
        peers = DiscoveredPeers("me", 1000)
        peers.receive(beacon_of(boot=2, sequence=9, address="new:1"), 0)
        for boot, sequence in ((2, 9), (2, 8), (1, 100)):
            assert peers.receive(beacon_of(boot=boot, sequence=sequence, address="old:1"), 500) is None
        assert [(peer.addresses, peer.last_seen_ms) for peer in peers.alive(500)] == [(("new:1",), 0)]

    def test_a_replay_does_not_revive_an_expired_peer(self) -> None:
        peers = DiscoveredPeers("me", 1000)
        peers.receive(beacon_of(), 0)
        assert peers.alive(1001) == []
        assert peers.receive(beacon_of(), 1001) is None
        assert peers.alive(1001) == []

    def test_a_restart_counts_from_its_new_boot(self) -> None:
        peers = DiscoveredPeers("me", 1000)
        peers.receive(beacon_of(boot=1, sequence=100), 0)
        assert peers.receive(beacon_of(boot=2, sequence=1, address="b:1"), 1) is not None

    def test_a_peer_that_returns_is_reported_again(self) -> None:
        peers = DiscoveredPeers("me", 1000)
        peers.receive(beacon_of(sequence=1), 0)
        assert peers.receive(beacon_of(sequence=2), 5000) is not None

    def test_peers_expire_individually(self) -> None:
        peers = DiscoveredPeers("me", 1000)
        peers.receive(beacon_of("b"), 0)
        peers.receive(beacon_of("a"), 600)
        assert [peer.node_id for peer in peers.alive(1000)] == ["a", "b"]
        assert [peer.node_id for peer in peers.alive(1001)] == ["a"]

    def test_the_table_is_bounded_and_silent_peers_are_evicted(self) -> None:
        peers = DiscoveredPeers("me", 1000)
        for number in range(NODES_MAX + 50):
            peers.receive(beacon_of(f"n{number}"), 0)
        assert len(peers.alive(0)) == NODES_MAX
        peers.receive(beacon_of("n0", sequence=2), 900)
        assert peers.receive(beacon_of("late"), 1500) is not None
        assert {"n0", "late"} <= {peer.node_id for peer in peers.alive(1500)}
        assert len(peers._seen) == NODES_MAX
