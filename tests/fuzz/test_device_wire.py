"""Fuzz tests for decoding the requests that microcontrollers send."""

from base64 import b64decode
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import InvalidRequest
from shoal.features.devices import wire
from shoal.features.devices.events import Drafter, Uploader
from shoal.model.encoding.device_numbers import plain_numbers
from shoal.types import Limits, decode_payload
from tests.support.fakes.device_sender import batch, payload

DECODERS = (
    wire.decode_request,
    wire.decode_batch,
    wire.decode_payload,
    wire.decode_file_request,
    wire.decode_probe,
    wire.decode_report,
)
times = st.tuples(st.integers(0, 3), st.integers(0, 1), st.integers(-(2**63), 2**63 - 1))
payloads = st.binary(max_size=90) | st.builds(
    payload, st.binary() | st.integers(), st.text(max_size=3), st.binary(max_size=2), st.integers(0, 1), times
)


@given(st.sampled_from([b"", b"EVQ1", batch([b"a"])[:12]]), payloads)
def test_decoders_raise_only_invalid_request(beginning, rest):
    for decode in DECODERS:
        with suppress(InvalidRequest):
            decode(beginning + rest)


def test_a_batch_that_is_truncated_or_has_a_flipped_bit_is_refused():
    good = batch([b"one", b"two", b"three"], first=2)
    assert [record.payload for record in wire.decode_batch(good).records] == [b"two", b"three"]
    flipped = [(int.from_bytes(good) ^ 1 << bit).to_bytes(len(good)) for bit in range(8 * len(good))]
    for bad in (*flipped, *(good[:end] for end in range(len(good)))):
        with pytest.raises(InvalidRequest):
            wire.decode_batch(bad)


@given(payloads)
def test_every_record_becomes_a_readable_event_that_has_its_data(raw):
    source = Uploader("pump", ["*"], "0" * 16, wire.Request(None, 0, 0, 0, b""), 1_800_000_000_000)
    draft = Drafter(source, Limits()).of_record(wire.Record(1, 0, raw))
    data = decode_payload(draft.data, draft.content_type)
    if draft.type == "device.rejected":
        assert b64decode(data["raw"]) == raw
    else:
        assert draft.data == plain_numbers(wire.decode_payload(raw).data, cbor=bool(draft.content_type))


@given(st.binary(), st.booleans())
def test_rewriting_numbers_twice_changes_nothing_more(data, cbor):
    once = plain_numbers(data, cbor=cbor)
    assert plain_numbers(once, cbor=cbor) == once
