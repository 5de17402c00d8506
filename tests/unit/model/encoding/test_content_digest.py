"""Content digests are equal for equal contents in any encoding, and differ for different contents."""

from __future__ import annotations

from decimal import Decimal
from hashlib import blake2b
from typing import Any

import cbor2
import msgspec
import pytest

from shoal.model.encoding.content_digest import content_digest
from shoal.model.encoding.values import encode_value
from shoal.types import BINARY, CBOR, JSON, Limits

LIMITS = Limits()
LONG = b"0.1234567890123456789"


def digest(
    data: bytes = b"1",
    content_type: str | None = None,
    metadata: bytes | None = None,
    metadata_type: str | None = None,
    tags: list[str] | None = None,
    event_type: str = "t",
    *,
    exact: bool = True,
) -> bytes:
    return content_digest(event_type, data, content_type, metadata, metadata_type, tags, exact=exact)


@pytest.mark.parametrize("exact", [False, True])
def test_a_digest_is_blake2b_of_the_canonical_form_and_never_changes(exact: bool) -> None:
    raw = b'{"b":[1.5,null,true,"\xc3\xa9"],"a":-3.0}'
    canonical = bytes.fromhex(
        "94 a174"  # [type,
        "92 c0 82 a161 fd a162 94 cb3ff8000000000000 c0 c3 a2c3a9"  # [null, {"a": -3, "b": [1.5, null, true, "é"]}],
        "92 c0 81 a16b 01"  # [null, {"k": 1}],
        "91 a178"  # ["x"]]
    )
    expected = blake2b(canonical, digest_size=16).digest()
    assert digest(raw, metadata=b'{"k":1}', tags=["x"], exact=exact) == expected
    assert expected.hex() == "c01129ad739159abbcdaea4c562e1672"


@pytest.mark.parametrize(
    ("left", "right"),
    [
        (b'{"a":1,"b":2}', b'{ "b" : 2, "a" : 1 }'),
        (b"[1.0, 1e2, -0.0, 0]", b"[1, 100, 0, -0.0]"),
        (b"1e22", b"10000000000000000000000"),
        (b'"\\u0061"', b'"a"'),
        (b'{"x":{"b":[{"d":1,"c":2.0}],"a":0}}', b'{"x":{"a":0,"b":[{"c":2,"d":1.0}]}}'),
    ],
)
def test_different_spellings_of_a_value_have_the_same_digest(left: bytes, right: bytes) -> None:
    assert digest(left) == digest(right, JSON)
    assert digest(metadata=left) == digest(metadata=right)


@pytest.mark.parametrize(
    "value",
    [None, True, 0, -1, 1.5, 2**64 - 1, -(2**63), "é", [], {}, {"b": [1, {"a": None}], "a": "x"}, [1.0, 0.1]],
)
def test_the_same_value_as_json_and_as_cbor_is_equal(value: Any) -> None:
    as_json, as_cbor = msgspec.json.encode(value), cbor2.dumps(value)
    assert digest(as_json) == digest(as_cbor, CBOR)
    assert digest(metadata=as_json) == digest(metadata=as_cbor, metadata_type=CBOR)


def test_different_contents_differ() -> None:
    contents = [
        digest(b"1"),
        digest(b"2"),
        digest(b'"1"'),
        digest(b"true"),
        digest(b"null"),
        digest(b"[]"),
        digest(b"{}"),
        digest(b"1.5"),
        digest(b"0"),
        digest(str(2**64).encode()),
        digest(str(2**64 + 1).encode()),
        digest(str(-(2**64)).encode()),
        digest(b'["a"]'),
        digest(b"1", BINARY),
        digest(b"1", "text/plain"),
        digest(b'"AQ=="'),
        digest(b"\1", BINARY),
        digest(b"\x41\1", CBOR),
        digest(event_type="u"),
        digest(tags=["a"]),
        digest(tags=["b"]),
        digest(tags=["a", "b"]),
        digest(tags=["b", "a"]),
        digest(metadata=b'{"a":1}'),
        digest(metadata=b'{"a":2}'),
        digest(metadata=b'{"b":1}'),
        digest(LONG),
        digest(b"-" + LONG),
    ]
    assert len(set(contents)) == len(contents)


def test_missing_metadata_and_tags_equal_empty_ones() -> None:
    assert digest() == digest(metadata=b"{ }", tags=[]) == digest(metadata=b"\xa0", metadata_type=CBOR)


@pytest.mark.parametrize(
    ("raw", "content_type"),
    [
        (b"{", None),
        (b"", None),
        (b"\xff", CBOR),
        (b"\xc0\x00", CBOR),
        (b"[" * 5_000 + b"]" * 5_000, None),
        (b"\x81" * 5_000 + b"\x00", CBOR),
        (b"9" * 4_299, None),
        (b"1e308", None),
        (b"x", "image/png"),
    ],
    ids=lambda raw: repr(raw)[:20],
)
def test_any_stored_bytes_have_a_stable_digest(raw: bytes, content_type: str | None) -> None:
    assert len(digest(raw, content_type)) == 16
    assert digest(raw, content_type) == digest(raw, content_type)
    assert digest(raw, content_type) != digest(raw, BINARY)


def test_bytes_inside_a_value_are_not_their_base64() -> None:
    raw, content_type = encode_value({"a": b"\1"}, LIMITS)
    assert digest(raw, content_type) != digest(b'{"a":"AQ=="}')


def test_undecodable_content_equals_only_the_same_bytes_of_the_same_type() -> None:
    digests = [digest(b"{"), digest(b"{", CBOR), digest(b"{", BINARY), digest(b"\x41{", CBOR), digest(b"{{")]
    assert len(set(digests)) == len(digests)


@pytest.mark.parametrize(
    ("left", "right"),
    [
        (LONG, b"0.1234567890123456788"),
        (b"[-1e-7, 12345678901234567890.5]", b"[-1e-7, 12345678901234567890.25]"),
        (b"1.00000000000000000001", b"1"),
        (b"1e-400", b"2e-400"),
        (b"12345678901234567890123e1", b"12345678901234567890124e1"),
    ],
)
def test_numbers_that_round_to_one_double_differ_only_in_exact_mode(left: bytes, right: bytes) -> None:
    assert digest(left) != digest(right)
    assert digest(metadata=left) != digest(metadata=right)
    assert digest(left, exact=False) == digest(right, exact=False)


@pytest.mark.parametrize(
    ("left", "right"),
    [
        (LONG, b"1234567890123456789e-19"),
        (LONG, LONG + b"000"),
        (b"1234567890123456789012.0", b"1234567890123456789012"),
        (b"0.5000000000000000000000", b"0.5"),
        (b"1e-400", b"0.1e-399"),
    ],
)
def test_a_number_with_many_digits_is_equal_however_it_was_written(left: bytes, right: bytes) -> None:
    assert digest(left) == digest(right)


@pytest.mark.parametrize(
    "text", ["0.1234567890123456789", "0.5", "1E+2", "123456789012345678901234567890", "0E+1000000000"]
)
def test_a_cbor_decimal_equals_the_same_number_in_json(text: str) -> None:
    as_json = text if "1000000000" not in text else "0"
    assert digest(cbor2.dumps(Decimal(text)), CBOR) == digest(as_json.encode())
