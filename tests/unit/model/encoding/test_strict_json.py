"""Decoding untrusted JSON: valid documents are read, and invalid ones are refused quickly."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable

import pytest

from shoal.errors import InvalidRequest
from shoal.model.encoding import strict_json
from shoal.model.encoding.strict_json import check_json, validate_json
from shoal.types import Limits

LIMITS = Limits()
MIB = 1024 * 1024


@pytest.mark.parametrize(
    ("raw", "value"),
    [
        (b"null", None),
        (b' {"a" : [1, 2.5, -0, "x"]}\r\n\t', {"a": [1, 2.5, 0, "x"]}),
        (b'"\\ud83d\\ude00\\u0000\\/"', "\U0001f600\0/"),
        ('"käse"'.encode(), "käse"),
        (b"1" * 400, int("1" * 400)),
        (b"1e308", 1e308),
        (b"1e-999", 0.0),
        (b"[" * 64 + b"]" * 64, None),
        (b'{"a":{"a":1},"b":{"a":2}}', {"a": {"a": 1}, "b": {"a": 2}}),
        (b'{"":1,"\\u0000":2}', {"": 1, "\0": 2}),
    ],
    ids=lambda raw: repr(raw)[:20],
)
def test_json_is_read(raw: bytes, value: object) -> None:
    read = check_json(raw, LIMITS)
    assert value is None or read == value


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b" ",
        b"{",
        b"[1,]",
        b"[1] x",
        b"{'a':1}",
        b"nul",
        b"01",
        b"+1",
        b".5",
        b"1.",
        b"1_0",
        b"/**/1",
        b"NaN",
        b"[Infinity]",
        b"-Infinity",
        b"1e999",
        b'{"a":[-1e400]}',
        b"1.7976931348623159e308",
        b"1" * 5_000,
        b"\xef\xbb\xbf1",
        b'"\xff"',
        b'"\xc0\x80"',
        b'"\xed\xa0\x80"',
        b'{"\xff":1}',
        b'"\\ud800"',
        b'"\\ud800\\u0041"',
        b'{"\\udc00":1}',
        b'"a\nb"',
        b'"\x00"',
        b"1\x00",
        b"[" * 65 + b"]" * 65,
        b'{"a":' * 65 + b"1" + b"}" * 65,
        '"a"'.encode("utf-16"),
    ],
    ids=lambda raw: repr(raw)[:20],
)
def test_invalid_json_is_refused_with_a_pointer(raw: bytes) -> None:
    with pytest.raises(InvalidRequest, match="JSON") as caught:
        check_json(raw, LIMITS, "/events/3/data")
    assert caught.value.pointer == "/events/3/data"


@pytest.mark.parametrize(
    "raw",
    [
        b'{"a":1,"a":1}',
        b'{"a":1,"b":2,"a":3}',
        b'{"a":1,"\\u0061":2}',
        b'{"a" :1,"a"\n:2}',
        b'{"a"\t:1,"a"\r:2}',
        b'[{"x":{"a":1,"a":1}}]',
        b'{"a":{},"a":[]}',
        b'{"a":":","a":"b:c"}',
        b'{"x":"\\":","a":1,"a":2}',
        b'{"x":":\\"","a" :1,"a":2}',
        b'{"":1,"":1}',
        b'{"x":1,"a" :1,"a":2}',
        b'{"x":1,"a"\t:1,"a":2}',
        b'{"x":1,"a"\n:1,"a":2}',
        b'{"x":1,"a"\r:1,"a":2}',
    ],
)
def test_a_key_twice_in_one_object_is_refused(raw: bytes) -> None:
    with pytest.raises(InvalidRequest, match="twice in one object"):
        check_json(raw, LIMITS)


@pytest.mark.parametrize(
    "raw",
    [b'{"a":"\\":","b":":"}', b'[":", "\\":", " :"]', b'":"', b'{"a" : "b :c", "b":1}', b'{"\\":":1,":":2}'],
)
def test_colons_inside_strings_are_not_counted_as_keys(raw: bytes) -> None:
    check_json(raw, LIMITS)


@pytest.mark.parametrize(
    "raw",
    [
        b"[" * (16 * MIB),
        b'{"a":' * (3 * MIB),
        b"[" * 900_000,
        b"[" + b"{}," * (5 * MIB) + b"{}]",
        b"[" + b'{"":0,"":0},' * 80_000 + b"0]",
        b"9" * (16 * MIB),
        b'"' + b'\\":' * MIB,
        b'{"a":":"' + b',"k":0' * 50_000 + b"}",
    ],
    ids=["arrays", "objects", "deep", "wide", "twice", "digits", "open", "colons"],
)
def test_a_bomb_is_refused_at_once(raw: bytes) -> None:
    with pytest.raises(InvalidRequest):
        check_json(raw, LIMITS)


def test_a_large_valid_document_is_read() -> None:
    raw = b"[" + b'{"a":[1,2]},' * 100_000 + b"0]"
    assert len(check_json(raw, LIMITS)) == 100_001


def refusal_of(check: Callable[[bytes, Limits], object], raw: bytes) -> bool:
    try:
        check(raw, Limits(depth=4))
    except InvalidRequest:
        return True
    return False


@pytest.mark.parametrize(
    "around", [b"%b", b" [ %b ] ", b'[{"a":1},%b,[]]', b'{"a":%b,"b":{}}', b"[1,2,%b,3]", b'{"a":%b,"a":1}']
)
def test_a_document_in_pieces_is_judged_like_a_whole_one(
    monkeypatch: pytest.MonkeyPatch, around: bytes
) -> None:
    values = [
        *(
            b"1.5",
            b"1e999",
            b"1" * 5000,
            b"[1, 2.5,true,null ,7]",
            b"[1,2,3,4,1e999]",
            b"[1,2,3,]",
            b"[    ]",
        ),
        *(b'"\xff"', b'"\\ud800"', b'{"\xff":12345}', b'["a,b","c,d"]', b'{"a":"b:c"}', b"1 1"),
        *(b'{"a":1,"a":2}', b'{"a":1,"\\u0061":2}', b'[{"a":1},{"a":2}]', b"[" * 5000 + b"]" * 5000),
        *(
            b"[" * depth + inner + b"]" * depth
            for depth in (2, 3, 4, 5)
            for inner in (b"", b"1,2,3,4", b"{}")
        ),
    ]
    monkeypatch.setattr(strict_json, "_PIECE_MEMBERS", 2)
    for piece_bytes in (1, 4, 12):
        monkeypatch.setattr(strict_json, "_PIECE_BYTES", piece_bytes)
        for raw in (around % value for value in values):
            assert refusal_of(validate_json, raw) == refusal_of(check_json, raw), raw[:80]


@pytest.mark.slow
def test_many_numbers_are_validated_in_little_memory() -> None:
    raw = b'[{"data":[%b0.5]}]' % (b"0.5," * 500_000)
    tracemalloc.start()
    try:
        validate_json(raw, LIMITS)
        assert tracemalloc.get_traced_memory()[1] < 2 * len(raw)
    finally:
        tracemalloc.stop()
