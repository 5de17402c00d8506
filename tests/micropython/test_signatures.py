"""Checks the MicroPython SHA-512 and Ed25519 code against RFC 8032 vectors, hashlib and `cryptography`."""

import hashlib
from random import Random

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from shoal_mp import ed25519
from tests.support.fixtures.micropython import needs_micropython, run

# Tests 1 to 3 of RFC 8032, section 7.1: key, signature, message.
VECTORS = [
    tuple(map(bytes.fromhex, vector))
    for vector in (
        (
            "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a",
            (
                "e5564300c360ac729086e2cc806e828a84877f1eb8e5d974d873e06522490155"
                "5fb8821590a33bacc61e39701cf9b46bd25bf5f0595bbe24655141438e7a100b"
            ),
            "",
        ),
        (
            "3d4017c3e843895a92b70aa74d1b7ebc9c982ccf2ec4968cc0cd55f12af4660c",
            (
                "92a009a9f0d4cab8720e820b5f642540a2b27b5416503f8fb3762223ebdb69da"
                "085ac1e43e15996e458f3613d0f11d8c387b2eaeb4302aeeb00d291612bb0c00"
            ),
            "72",
        ),
        (
            "fc51cd8e6218a1a38da47ed00230f0580816ed13ba3303ac5deb911548908025",
            (
                "6291d657deec24024827e69c3abe01a30ce548a284743a445e3680d7db5ac3ac"
                "18ff9b538d16f290ae67f760984dc6594a7c15e9716ed28dc027beceea1ec40a"
            ),
            "af82",
        ),
    )
]


def signed(seed):
    random = Random(seed)
    key, message = Ed25519PrivateKey.from_private_bytes(random.randbytes(32)), random.randbytes(1 + 23 * seed)
    return key.public_key().public_bytes_raw(), key.sign(message), message


@pytest.mark.parametrize("length", [0, 1, 111, 112, 127, 128, 239, 240, 4160])
async def test_sha512_agrees_with_hashlib(length):
    message = Random(length).randbytes(length)
    assert await ed25519.sha512(message) == hashlib.sha512(message).digest()
    assert await ed25519.sha512(message[64:], message[:64]) == hashlib.sha512(message).digest()


async def test_the_vectors_of_the_rfc_are_accepted():
    for key, signature, message in VECTORS:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, message)
        assert await ed25519.verify(key, signature, message)


@pytest.mark.parametrize("seed", range(9))
async def test_a_signature_is_accepted_until_a_bit_changes(seed):
    parts = list(signed(seed))
    assert await ed25519.verify(*parts)
    part = parts[seed % 3]
    parts[seed % 3] = (int.from_bytes(part) ^ 1 << Random(seed).randrange(8 * len(part))).to_bytes(len(part))
    assert not await ed25519.verify(*parts)


async def test_other_encodings_and_the_neutral_key_are_refused():
    key, signature, message = VECTORS[1]
    unreduced = (int.from_bytes(signature[32:], "little") + ed25519._ORDER).to_bytes(32, "little")
    neutral = b"\1" + bytes(31)
    assert not await ed25519.verify(key, signature[:32] + unreduced, message)
    # The signature's last byte is zero, so dropping it changes only the length.
    assert not await ed25519.verify(key, signature[:-1], message)
    assert not await ed25519.verify(neutral, neutral + bytes(32), message)
    assert not await ed25519.verify(b"", b"", b"")


@pytest.mark.slow
@needs_micropython
def test_micropython_gives_the_same_results(tmp_path):
    cases = [*VECTORS, *map(signed, (2, 7))]
    code = f"""
import asyncio
from shoal_mp.ed25519 import verify
for key, signature, message in {cases}:
    print(asyncio.run(verify(key, signature, message)), asyncio.run(verify(key, signature, message + b"!")))
"""
    assert run(code, tmp_path).splitlines() == ["True False"] * len(cases)
