"""Fuzzes the append channel's decoders, and the checks of the events that a frame carries."""

from __future__ import annotations

from contextlib import suppress

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import InvalidRequest
from shoal.http.routes.store.append_channel import _propose
from shoal.model import append_frames as frames
from shoal.model.append_frames import SentAppend, SentEvent, Stored
from shoal.types import CBOR, JSON, Limits, decode_payload

LIMITS = Limits(depth=3, event_bytes=40)
PAYLOADS = st.binary(max_size=6) | st.sampled_from(
    [b"1", b' {"a":[1]}\n', b"{}", b"[[[[1]]]]", b"\xa1aa\x41x"]
)
TYPES = st.none() | st.sampled_from([JSON, CBOR, "text/plain", ""]) | st.text(max_size=3)
EVENTS = st.builds(
    SentEvent,
    st.none() | st.binary(min_size=16, max_size=16),
    st.none() | st.text(max_size=3),
    st.just("t") | st.text(max_size=3),
    PAYLOADS,
    TYPES,
    st.none() | PAYLOADS,
    TYPES,
    st.none() | st.lists(st.text(max_size=2), max_size=3),
    st.none() | st.integers(-(2**63), 2**64 - 1) | st.text(max_size=3),
)
FRAME = frames.encode(
    [
        SentAppend(
            "s", -2, [SentEvent(b"i" * 16, None, "t", b"1", None, b'{"a":1}', None, ["x"], 2**51)], 1, True
        )
    ]
)
RESPONSE = frames.encode(frames.Outcomes("node", True, "history", [Stored(0, 1, 2, False, 0), None, b"{}"]))


def check(event: SentEvent) -> None:
    """The event is refused, or else every reader can decode it."""
    with suppress(InvalidRequest):
        proposed = _propose(event, LIMITS)
        assert (proposed.own_id, len(proposed.event_id) > 0) == (True, True)
        assert len(proposed.data) + len(proposed.metadata or b"") <= LIMITS.event_bytes
        try:
            decode_payload(proposed.data, proposed.content_type or JSON)
            assert proposed.metadata is None or dict(
                decode_payload(proposed.metadata, proposed.metadata_type or JSON)
            )
        except InvalidRequest as error:
            raise AssertionError from error


def decode(raw: bytes) -> None:
    with suppress(msgspec.MsgspecError, UnicodeDecodeError):
        frames.decode_outcomes(raw)
    try:
        appends = frames.decode_frame(raw)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return
    for append in appends:
        for event in append.events:
            check(event)


@pytest.mark.slow
@given(st.lists(EVENTS, max_size=10))
def test_any_event_is_refused_or_readable(events: list[SentEvent]) -> None:
    for event in events:
        check(event)


@given(st.binary(max_size=60))
def test_any_bytes_are_decoded_or_refused(raw: bytes) -> None:
    decode(raw)


@pytest.mark.slow
def test_every_message_with_one_wrong_or_missing_byte_is_decoded_or_refused() -> None:
    for valid in (FRAME, RESPONSE):
        for at in range(len(valid)):
            decode(valid[:at])
            for byte in range(256):
                decode(valid[:at] + bytes([byte]) + valid[at + 1 :])


def test_huge_lengths_and_deep_nesting_are_refused() -> None:
    for raw in (
        b"\xdd\xff\xff\xff\xff",
        b"\x91\x95\xa1s\x00\xdd\xff\xff\xff\xff",
        b"\x91" * frames.FRAME_BYTES,
    ):
        decode(raw)
