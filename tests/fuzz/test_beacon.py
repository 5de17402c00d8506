"""Fuzz tests for decoding discovery beacons, since anybody on the LAN can send datagrams to the discovery port."""

from __future__ import annotations

import hmac

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.cluster.discovery.beacon import ADDRESSES_MAX, MAGIC, Beacon, DiscoveredPeers, decode, encode

SECRET = b"correct horse battery"
names = st.text(st.characters(exclude_categories=["C", "Z"]), min_size=1, max_size=20)
beacons = st.builds(
    Beacon,
    names,
    names,
    st.lists(names, max_size=ADDRESSES_MAX).map(tuple),
    st.integers(0, 2**63 - 1),
    st.integers(0, 2**63 - 1),
)


@given(st.binary(max_size=2000) | st.binary(max_size=2000).map(MAGIC.__add__))
def test_noise_is_never_a_beacon(datagram: bytes) -> None:
    assert decode(datagram, SECRET) is None


@given(st.binary(max_size=1100))
def test_signed_noise_is_ignored_or_decodes_to_a_valid_beacon(body: bytes) -> None:
    beacon = decode(MAGIC + hmac.digest(SECRET, MAGIC + body, "sha256") + body, SECRET)
    assert beacon is None or decode(encode(beacon, SECRET), SECRET) == beacon


@pytest.mark.slow
@given(beacons)
def test_every_encodable_beacon_round_trips(beacon: Beacon) -> None:
    try:
        datagram = encode(beacon, SECRET)
    except ValueError:
        return  # Eight long addresses with multibyte characters do not fit in a datagram.
    assert decode(datagram, SECRET) == beacon


@pytest.mark.slow
@given(st.lists(beacons, max_size=40), st.integers(0, 1000))
def test_receiving_all_beacons_again_in_reverse_changes_nothing(
    received: list[Beacon], later_ms: int
) -> None:
    peers = DiscoveredPeers("me", 10_000)
    for beacon in received:
        peers.receive(beacon, 0)
    before = peers.alive(later_ms)
    for beacon in reversed(received):
        assert peers.receive(beacon, later_ms) is None
    assert peers.alive(later_ms) == before
