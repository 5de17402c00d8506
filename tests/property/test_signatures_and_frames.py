"""Tests that changed signatures, weak keys and damaged LZ4 frames are refused."""

from __future__ import annotations

from contextlib import suppress

import pytest
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.accel import archive, crypto

FEW = settings(max_examples=max(15, settings().max_examples // 7))
ORDER = 2**252 + 27742317777372353535851937790883648493
P = 2**255 - 19
Y_OF_ORDER_8 = 0x05FC536D880238B13933C6D305ACDFD5F098EFF289F4C345B027B2C28F95E826
repetitive = st.lists(st.tuples(st.binary(max_size=20), st.integers(1, 40)), max_size=6).map(
    lambda runs: b"".join(run * count for run, count in runs)
)


@pytest.mark.slow
@FEW
@given(st.binary(min_size=32, max_size=32), st.binary(), st.integers(0, 96 * 8 - 1))
def test_a_signature_is_valid_until_a_bit_or_the_message_changes(
    seed: bytes, message: bytes, bit: int
) -> None:
    private = Ed25519PrivateKey.from_private_bytes(seed)
    signature, key = private.sign(message), private.public_key().public_bytes_raw()
    assert crypto.verify_ed25519(message, signature, key) is True
    assert crypto.verify_ed25519(message + b"\0", signature, key) is False
    changed = (int.from_bytes(signature + key) ^ 1 << bit).to_bytes(96)
    assert crypto.verify_ed25519(message, changed[:64], changed[64:]) is False
    larger_s = (int.from_bytes(signature[32:], "little") + ORDER).to_bytes(32, "little")
    for wrong in (
        (signature[:32] + larger_s, key),
        (signature + b"\0", key),
        (signature, key[:31]),
        (b"", b""),
    ):
        assert crypto.verify_ed25519(message, *wrong) is False


@pytest.mark.parametrize("sign", [0, 1 << 255], ids=["even", "odd"])
@pytest.mark.parametrize("y", [0, 1, P - 1, Y_OF_ORDER_8, P - Y_OF_ORDER_8, P, P + 1], ids=range(7))
def test_a_signature_that_was_made_up_for_a_key_of_small_order_is_invalid(y: int, sign: int) -> None:
    key = (y | sign).to_bytes(32, "little")
    signature = (1).to_bytes(32, "little") + bytes(32)
    fitting = []
    for message in (b"%d" % number for number in range(64)):
        with suppress(InvalidSignature):
            Ed25519PublicKey.from_public_bytes(key).verify(signature, message)
            fitting.append(message)
    assert fitting, "the library alone refuses this key"
    assert not any(crypto.verify_ed25519(message, signature, key) for message in fitting)


@given(repetitive, st.integers(0), st.integers(0, 7))
def test_lz4_never_returns_changed_data(data: bytes, at: int, bit: int) -> None:
    frame = bytearray(archive.compress_lz4(data))
    assert archive.decompress_lz4(bytes(frame)) == data
    with pytest.raises(archive.DecompressionError, match="cut off"):
        archive.decompress_lz4(bytes(frame[: at % len(frame)]))
    frame[at % len(frame)] ^= 1 << bit
    with suppress(archive.DecompressionError):
        assert archive.decompress_lz4(bytes(frame)) == data
