"""Tests that the InfluxDB line protocol parser decodes valid input correctly, and never crashes on any input."""

from __future__ import annotations

import json
import tracemalloc
from random import Random
from typing import Any

import pytest

from shoal.base.ids import EventIds, unpack
from shoal.features.connectors.influx import line_protocol
from shoal.features.connectors.influx.line_protocol import parse
from shoal.features.connectors.influx.points import Points, point_id
from shoal.http.protocol.auth import EVERYTHING
from shoal.types import Limits
from tests.support.simulation.seeds import FIRST_SEED

PIECES = [
    *(bytes([byte]) for byte in b' ,="\\\n\r\t#-.0e1iut$\0\xff'),
    "°".encode(),
    b"m f=1",
    b'="x"',
    b"9" * 30,
]


def read(raw: bytes) -> tuple[list[tuple[str, str, Any, Any, int | None]], str]:
    """Parses line protocol. Returns the events, and the error message about refused lines ("" if none).

    Each event is a tuple of stream, type, metadata, data and time.
    """
    points = Points(line_protocol.decode(raw), 1000, Limits(), EVERYTHING, EventIds(now_ms=lambda: 0))
    events = [
        (stream, one.event_type, json.loads(one.metadata or b"{}"), json.loads(one.data), one.occurred_us)
        for part in points.parts()
        for stream, lines in part.items()
        for _, one, _ in lines.values()
    ]
    return events, str(points.refusal() or "")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        *[
            ("1", 1.0),
            ("-1.", -1.0),
            (".5", 0.5),
            ("1E+3", 1000.0),
            ("-07i", -7),
            (f"{2**64 - 1}u", 2**64 - 1),
        ],
        *(
            (each, each[0] in "tT")
            for word in ("true", "false")
            for each in (word, word.upper(), word.title())
        ),
        *[("t", True), ("T", True), ("f", False), ("F", False), ('""', ""), ('"a, b=c\nd"', "a, b=c\nd")],
        (r'"\"\\n\n\x"', '"\\n\n\\x'),
    ],
)
def test_each_kind_of_value_keeps_its_type(text: str, value: Any) -> None:
    [(*_, data, time_us)], refused = read(f"\ufeff# note\r\n\n  m  f={text}  -5 \r\n".encode())
    assert (data, type(data["f"]), time_us, refused) == ({"f": value}, type(value), -5, "")


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (b"m", "expected a field"),
        (b"m f=1,", "expected a field"),
        (b"m f=nan", "finite number"),
        (b"m f=1_0", "finite number"),
        (b"m f=-1u", "finite number"),
        (b'm f="open', "double quotes"),
        (b"m f=1e999", "too large"),
        (b"m f=9223372036854775808i", "too large"),
        (b"m f=1 1.5", "whole number"),
        (b"m f=1 1700000000000000000", "precision"),
        (b"m,a= f=1", "key=value"),
        (b"m,a=1,a=2 f=1", "twice"),
        (b",a=1 f=1", "measurement"),
        (b"$all f=1", "only the store"),
        (b'm f="\xb0"', "UTF-8"),
        (b"m,a=\xb0 f=1", "UTF-8"),
        (b"m,a=" + b"x" * 600 + b" f=1", "shorter tags"),
        (b'm f=bad,s="\ninner f=1\n"', "finite number"),
        (b"m " + b",".join(b"f%d=1" % n for n in range(10_001)), "10000 fields"),
    ],
    ids=lambda value: repr(value)[:30],
)
def test_a_bad_line_is_named_with_its_cause_and_its_neighbours_are_kept(line: bytes, cause: str) -> None:
    events, refused = read(b'first s="a\nb"\n' + line + b'\nlast,tag="x s="c"')
    assert [stream for stream, *_ in events] == ["first", 'last,tag="x']
    assert refused.startswith("partial write: line 3: ")
    assert refused.endswith("dropped=1")
    assert cause in refused


def test_random_points_are_read_as_they_were_written() -> None:
    random = Random(FIRST_SEED)

    def name() -> str:
        return "a" + "".join(random.choices(' ,="\\#°b', k=random.randrange(4))) + "z"

    def escaped(text: str, special: str = " ,=") -> str:
        return "".join(f"\\{each}" if each in special else each for each in text)

    for time_us in range(10**15, 10**15 + 500):
        measurement, tags = name(), {name(): name() for _ in range(random.randrange(4))}
        fields = {name(): name() + random.choice("\n\\") for _ in range(random.randint(1, 3))}
        pairs = {key: f",{escaped(key)}={escaped(value)}" for key, value in tags.items()}
        sent = ",".join('%s="%s"' % (escaped(key), escaped(value, '"\\')) for key, value in fields.items())
        start = escaped(measurement, " ,")
        stream = start + "".join(pairs[key] for key in sorted(pairs))
        line = f"{start}{''.join(pairs.values())} {sent} {time_us}"
        assert read(line.encode()) == ([(stream, measurement, tags, fields, time_us)], ""), line


def test_any_bytes_give_events_or_a_message_that_can_be_sent() -> None:
    random, stored = Random(FIRST_SEED), 0
    for _ in range(5000):
        raw = b"".join(random.choices(PIECES, k=random.randrange(12)))
        events, refused = read(raw + b"\n\nlast f=1")
        assert events[-1][0] == "last", raw
        assert refused.encode().count(b"\n") == 0, raw
        stored += len(events) - 1
    assert stored > 20


@pytest.mark.parametrize("piece", [b"\\", b"\\ ", b"1", b'="', b'\nm f="\\"', b" ", b"\n#"])
def test_long_repetitions_take_no_quadratic_time(piece: bytes) -> None:
    for start in (b"", b"m ", b"m f=", b'm f="'):
        assert read(start + piece * (100_000 // len(piece) ** 2) + b"!")[0] == []


def test_the_id_of_a_point_is_the_same_in_every_release() -> None:
    assert (
        unpack(point_id(b"m,a=1", 1_700_000_000 * 10**9, b'{"f":1.0}'))
        == "018bcfe5-6800-8908-a9e1-b5f0e02b7d49"
    )


@pytest.mark.parametrize(
    ("start", "piece"), [("", "\\ "), ("", "#\n"), ("m ", "\\,"), ("m ", "="), ('m f="', '\\"')]
)
def test_long_repetitions_take_little_memory(start: str, piece: str) -> None:
    text = start + piece * 200_000
    tracemalloc.start()
    try:
        list(parse(text, 1))
        assert tracemalloc.get_traced_memory()[1] < 5 * len(text)
    finally:
        tracemalloc.stop()
