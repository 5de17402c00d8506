"""Fuzzes the reader of update bundles. For any file, it must return a description or raise ValueError."""

from __future__ import annotations

from pathlib import Path
from tempfile import NamedTemporaryFile

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from shoal.firmware.bundle import BLOCK_BYTES, read_bundle

DIGEST = "ab" * 32
LINES = (
    "[update] compatible=shoal-rpi4 version=1 build=feature-level-2 "
    f"[bundle] format=verity verity-hash={DIGEST} verity-salt={DIGEST} verity-size=4096 "
    f"[image.boot] sha256={DIGEST} size=1 [image.rootfs] sha256={DIGEST} size=2"
).split()
BODY = bytes(3 * BLOCK_BYTES)


def signature(lines: list[str]) -> bytes:
    der = "\n".join(lines).encode()
    for start in ("04", "0600a0", "020101310030", "30", "0600a0", "30"):
        der = bytes.fromhex(f"{start}82{len(der):04x}") + der
    return der


def framed(der: bytes) -> bytes:
    return BODY + der + len(der).to_bytes(8)


def is_read(content: bytes) -> bool:
    with NamedTemporaryFile(buffering=0) as file:
        file.write(content)
        try:
            bundle = read_bundle(Path(file.name))
        except ValueError:
            return False
    assert 0 < bundle.payload_bytes <= bundle.payload_bytes + bundle.tree_bytes < len(content)
    assert (bundle.version + bundle.compatible).isprintable()
    return True


@pytest.mark.slow
def test_only_the_complete_file_is_read():
    good = signature(LINES)
    assert is_read(framed(good))
    for length in range(len(good)):
        assert not is_read(framed(good[:length]))
        assert not is_read(BODY + good[:length])
    for missing in range(len(LINES)):
        assert not is_read(framed(signature(LINES[:missing] + LINES[missing + 1 :])))


@pytest.mark.parametrize("size", ["-4096", "1", "12288", "40960", "9" * 20])
def test_a_hash_tree_that_does_not_fit_is_refused(size):
    assert not is_read(framed(signature([line.replace("4096", size) for line in LINES])))


@given(st.binary() | st.binary().map(framed))
def test_noise_is_refused(content):
    assert not is_read(content)


@given(
    st.dictionaries(
        st.integers(0, 40) | st.integers(0, len(signature(LINES)) + 7), st.integers(0, 255), max_size=3
    )
)
def test_changed_bytes_are_read_or_refused(changes):
    content = bytearray(framed(signature(LINES)))
    for offset, value in changes.items():
        content[len(BODY) + offset] = value
    is_read(bytes(content))


@given(st.sampled_from(LINES), st.text() | st.integers().map(str))
@example("version=1", "\x1b[2J")
def test_any_value_is_read_or_refused(changed, value):
    is_read(
        framed(
            signature([f"{line.partition('=')[0]}={value}" if line == changed else line for line in LINES])
        )
    )
