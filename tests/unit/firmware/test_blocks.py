"""Tests that a card's settings records and boot environment round-trip, and that damage is detected."""

from __future__ import annotations

import struct
import zlib
from contextlib import suppress

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from shoal.firmware.blocks import encode_record, erase, read_record
from shoal.firmware.environment import decode_environment, encode_environment
from shoal.firmware.layout import parse_layout
from shoal.firmware.provisioning import Provisioning, Wifi
from shoal_host.image.sources import SOURCES
from tests.support.fixtures.firmware import LAYOUT, MemoryCard

BLOCK = LAYOUT.blocks["provisioning"]
SETTINGS = Provisioning("barn-1", wifi=Wifi("Küche", "DE"), shoald={"seeds": ["a:1"]})


def read(content: bytes) -> Provisioning | None:
    card = MemoryCard()
    card.write(BLOCK.offset, content)
    return read_record(card, BLOCK, Provisioning)


def framed(text: bytes) -> bytes:
    return b"SHOALBLK" + struct.pack("<II", len(text), zlib.crc32(text)) + text


def test_a_record_is_read_until_it_is_erased() -> None:
    card = MemoryCard()
    card.write(BLOCK.offset, encode_record(SETTINGS, BLOCK))
    assert read_record(card, BLOCK, Provisioning) == SETTINGS
    erase(card, BLOCK)
    assert read_record(card, BLOCK, Provisioning) is None


def test_a_change_of_any_byte_is_noticed() -> None:
    record = encode_record(SETTINGS, BLOCK).rstrip(b"\0")
    for at in range(8, len(record)):
        with pytest.raises(ValueError, match="checksum"):
            read(record[:at] + bytes([record[at] ^ 1]) + record[at + 1 :])


def test_a_record_that_does_not_fit_is_refused() -> None:
    with pytest.raises(ValueError, match="holds only 65,536"):
        encode_record(Provisioning("a", ssh_keys=("k" * BLOCK.size,)), BLOCK)


def test_fields_of_a_later_release_are_ignored() -> None:
    assert read(framed(b'{"node_id": "a", "later": 1}')) == Provisioning("a")


@pytest.mark.parametrize(
    "fields",
    [{"node_id": "a\n"}, {"ntp_servers": ["a\nallow"]}, {"time_zone": "/etc"}, {"shoald": {"a = 1\nb": 2}}],
)
def test_text_that_would_change_a_configuration_file_is_refused(fields) -> None:
    with pytest.raises(ValueError, match="regex"):
        read(framed(msgspec.json.encode({"node_id": "a"} | fields)))


@given(st.binary(max_size=200))
@example(b"[" * 60_000)
def test_any_content_is_read_or_refused(text: bytes) -> None:
    with suppress(ValueError):
        assert read(framed(b'{"node_id": "a", "x":' + text)) == Provisioning("a")
    assert decode_environment(zlib.crc32(text + b"\0").to_bytes(4, "little") + text + b"\0") is not None


def test_a_damaged_or_blank_environment_is_rejected() -> None:
    block = encode_environment({"BOOT_ORDER": "A B"}, 64)
    assert decode_environment(block) == {"BOOT_ORDER": "A B"}
    for damaged in (block.replace(b"A B", b"B A"), block[:-1], bytes(64), b"\xff" * 64, b""):
        assert decode_environment(damaged) is None


@pytest.mark.parametrize(("start", "mistake"), [(448, "root-b overlaps root-a"), (444, "overlaps")])
def test_a_layout_needs_space_for_the_table_of_each_logical_partition(start: int, mistake: str) -> None:
    with pytest.raises(ValueError, match=mistake):
        parse_layout((SOURCES / "layout.toml").read_bytes().replace(b"452", b"%d" % start))
