"""The native and the pure versions of `shoal.accel` give the same results."""

from __future__ import annotations

import graphlib
import hashlib

import pytest
import xxhash
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.accel import archive, crypto, ed25519, graph, xxh
from shoal.accel.filter import count_matches, filter_by_wildcard, match_indices
from shoal.accel.hash import xxhash64
from tests.support.accel import both, needs_extension, purely

FEW = settings(max_examples=max(15, settings().max_examples // 7))
NEUTRAL = (0, 1, 1, 0)
texts = st.text(st.sampled_from("ab*?.\n\0é雪🐟\ud800"), max_size=7)
ids = st.sampled_from(["a", "b", "é", "", "🐟", 0, -1, -2, 2**80, 1, 1.0, ("a", 1), None])
repetitive = st.lists(st.tuples(st.binary(max_size=20), st.integers(1, 40)), max_size=6).map(
    lambda runs: b"".join(run * count for run, count in runs)
)


def times(count: int, point: tuple) -> tuple:
    result = NEUTRAL
    for bit in f"{count:b}":
        result = ed25519._add(result, result)
        result = ed25519._add(result, point) if bit == "1" else result
    return result


def encoded(point: tuple) -> bytes:
    x, y = (value * pow(point[2], -1, ed25519._P) % ed25519._P for value in point[:2])
    return (y | (x & 1) << 255).to_bytes(32, "little")


def sign(message: bytes, secret: int, nonce: int, key: bytes, commitment: bytes) -> bytes:
    k = int.from_bytes(hashlib.sha512(commitment + key + message).digest(), "little")
    return commitment + ((nonce + k * secret) % ed25519._ORDER).to_bytes(32, "little")


TORSION = [times(count, ed25519._decode(ed25519._Y_OF_ORDER_8)) for count in range(8)]


@pytest.mark.slow
@FEW
@given(st.binary(min_size=32, max_size=32), st.binary(), st.integers(0, 96 * 8 - 1))
def test_a_signature_is_valid_until_a_bit_or_the_message_changes(
    seed: bytes, message: bytes, bit: int
) -> None:
    private = Ed25519PrivateKey.from_private_bytes(seed)
    signature, key = private.sign(message), private.public_key().public_bytes_raw()
    assert both(crypto.verify_ed25519, message, signature, key) is True
    assert both(crypto.verify_ed25519, message + b"\0", signature, key) is False
    changed = (int.from_bytes(signature + key) ^ 1 << bit).to_bytes(96)
    assert both(crypto.verify_ed25519, message, changed[:64], changed[64:]) is False
    larger_s = (int.from_bytes(signature[32:], "little") + ed25519._ORDER).to_bytes(32, "little")
    for wrong in (
        (signature[:32] + larger_s, key),
        (signature + b"\0", key),
        (signature, key[:31]),
        (b"", b""),
    ):
        assert both(crypto.verify_ed25519, message, *wrong) is False


def test_no_signature_is_valid_for_a_key_of_small_order() -> None:
    keys = {int.from_bytes(encoded(point), "little") for point in TORSION}
    assert (len(keys), encoded(times(8, TORSION[1]))) == (8, encoded(NEUTRAL))
    keys |= {ed25519._P, ed25519._P + 1}  # non-canonical encodings of 0 and 1 modulo p
    for key in keys | {key ^ 1 << 255 for key in keys}:
        for point in TORSION:
            assert (
                both(crypto.verify_ed25519, b"", encoded(point) + bytes(32), key.to_bytes(32, "little"))
                is False
            )


def test_points_with_a_component_of_small_order_get_the_same_verdict() -> None:
    key = encoded(ed25519._add(times(5, ed25519._BASE), TORSION[1]))
    verdicts = {
        both(crypto.verify_ed25519, message, sign(message, 5, 0, key, encoded(point)), key)
        for point in TORSION
        for message in (b"d", b"e", b"f")
    }
    assert verdicts == {True, False}


def test_a_signature_whose_point_is_not_encoded_canonically_is_invalid() -> None:
    key = encoded(times(5, ed25519._BASE))
    for neutral, valid in ((1, True), (ed25519._P + 1, False), (1 | 1 << 255, False)):
        signature = sign(b"", 5, 0, key, neutral.to_bytes(32, "little"))
        assert both(crypto.verify_ed25519, b"", signature, key) is valid


@given(st.binary(max_size=150), st.integers(-(2**70), 2**70), st.integers(0, 150))
def test_xxh64_and_xxh32_equal_the_library(data: bytes, seed: int, cut: int) -> None:
    for each in (data, data * 9):
        assert xxh.xxh64(each, seed % 2**64) == xxhash64(each, seed)
        pieces = xxh.Xxh32(each[:cut])
        pieces.update(each[cut:])
        assert pieces.value() == xxhash.xxh32_intdigest(each)


@given(repetitive, st.integers(0), st.integers(0, 7))
def test_each_lz4_reads_the_other_and_never_returns_changed_data(data: bytes, at: int, bit: int) -> None:
    for frame in (archive.compress_lz4(data), purely(archive.compress_lz4, data)):
        assert both(archive.decompress_lz4, frame) == data
        changed = bytearray(frame)
        changed[at % len(frame)] ^= 1 << bit
        assert both(archive.decompress_lz4, bytes(changed)) in (data, archive.DecompressionError)


@needs_extension
@given(st.lists(texts, max_size=12), texts)
def test_wildcards_select_the_same_texts(items: list[str], pattern: str) -> None:
    items += [pattern.replace("*", filling).replace("?", "b") for filling in ("", "a", "b雪a")]
    indices = both(match_indices, items, pattern)
    assert both(lambda: filter_by_wildcard(iter(items), pattern)) == [items[index] for index in indices]
    assert both(count_matches, items, pattern) == len(indices) >= 3


@pytest.mark.slow
@given(st.lists(ids), st.lists(st.tuples(ids, ids), max_size=12))
def test_a_graph_has_the_same_order_unless_it_has_a_cycle(nodes: list, edges: list) -> None:
    known = [(cause, effect) for cause, effect in edges if cause in nodes and effect in nodes]
    order = both(lambda: graph.topo_sort(iter(nodes), map(list, edges)))
    assert both(graph.has_cycle, nodes, edges) is (order is graph.CycleDetected)
    if order is graph.CycleDetected:
        causes = {node: [cause for cause, effect in known if effect == node] for node in nodes}
        with pytest.raises(graphlib.CycleError):
            graphlib.TopologicalSorter(causes).prepare()
    else:
        assert (set(order), len(order)) == (set(nodes), len(set(nodes)))
        assert all(order.index(cause) < order.index(effect) for cause, effect in known)
