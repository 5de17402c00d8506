"""Fuzz tests for the decoder of roll-ups, which reads whatever a failing card returns."""

from __future__ import annotations

import struct
import zlib
from contextlib import suppress
from itertools import accumulate, pairwise
from random import Random

import msgspec
import pytest

from shoal.errors import DatabaseCorrupt
from shoal.model.lost import placeholder
from shoal.model.series.roll_ups import Reader, RollUp, column, field_names, intervals
from shoal.model.series.roll_ups_merge import drop_before, merge
from shoal.model.series.series import Fields
from tests.support.roll_up_events import HOUR_US, event, rolled_up

EVENTS = [
    event(0, 0, {"a": 1, "on": True}),
    event(1, 5, {"a": 2, "b": 0.5}),
    event(2, HOUR_US, {"a": None, "b": 3}),
    placeholder("air", 3, 3, 9),
]
[ROW], _ = rolled_up(EVENTS)


def test_every_changed_byte_and_every_cut_is_noticed() -> None:
    for at, byte in enumerate(ROW.data):
        for data in (ROW.data[:at], ROW.data[:at] + bytes([byte ^ 1 << at % 8]) + ROW.data[at + 1 :]):
            with pytest.raises(DatabaseCorrupt, match="cannot be read"):
                column(ROW._replace(data=data), Fields(("a",)), None)


def test_data_under_another_key_is_noticed() -> None:
    with pytest.raises(DatabaseCorrupt, match="checksum"):
        Reader(ROW._replace(start_us=-ROW.end_us, end_us=0)).content()


def test_a_newer_format_is_named() -> None:
    with pytest.raises(DatabaseCorrupt, match="its format is 4"):
        Reader(ROW._replace(data=b"\4" + ROW.data[1:])).content()


def mutated(random: Random) -> RollUp:
    """Damage the index or one part before it is compressed, and give the result a correct checksum."""
    index_end = 9 + int.from_bytes(ROW.data[5:9], "little")
    sizes, *rest = msgspec.msgpack.decode(zlib.decompress(ROW.data[9:index_end], -15))
    parts = [zlib.decompress(ROW.data[a:b], -15) for a, b in pairwise(accumulate(sizes, initial=index_end))]
    chosen = random.randrange(-len(parts) // 2, len(parts))

    def packed(plain: bytes, *, damage: bool) -> bytes:
        at = random.randrange(len(plain) + 1)
        noise = bytes([random.choice([random.randrange(8), random.randrange(256)])])
        return zlib.compress(plain[:at] + noise + plain[at + 1 :] if damage else plain, wbits=-15)

    parts = [packed(part, damage=number == chosen) for number, part in enumerate(parts)]
    index = packed(msgspec.msgpack.encode([[*map(len, parts)], *rest]), damage=chosen < 0)
    checked = struct.pack("<I", len(index)) + index + b"".join(parts)
    return ROW._replace(
        data=struct.pack("<BI", 3, zlib.crc32(struct.pack("<qq", *ROW[:2]) + checked, 2)) + checked
    )


@pytest.mark.slow
def test_damage_behind_a_correct_checksum_raises_nothing_else() -> None:
    random, usable = Random(1), 0
    for _ in range(500):
        row = mutated(random)
        with suppress(DatabaseCorrupt):
            column(row, Fields(("a",), ("b",), ("on",)), None, opening=random.random() < 0.5)
            column(row, Fields(("on",), states=True), "Reading")
        with suppress(DatabaseCorrupt):
            Reader(row).content()
            usable += 1
            assert intervals(row)
            assert field_names(row, None)
            drop_before(row, HOUR_US)
            merge([row], EVENTS, HOUR_US)
    assert 0 < usable < 500
