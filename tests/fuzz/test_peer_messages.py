"""Tests that messages between nodes decode to what was encoded, and that invalid input is refused."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.cluster.catch_up import AskCopy, CopyChunk, CopyEnded, CopyTaken
from shoal.cluster.codec import AnyMessage, decode_message, encode_message
from shoal.cluster.token_sync import TokensAt, TokensReport
from shoal.model.machine.shared_tokens import SharedTokens
from shoal.peers.frames import FrameError
from shoal.raft.messages import Append, AskVote, Entry
from shoal.security.tokens import Token
from shoal.store.pipeline.forwarding import Forward, Refused

MESSAGES = [
    Append(3, 4, 2, [Entry(5, 3, 1, b"data"), Entry(6, 3, 2, b"")], 4, 7, 1_000, 4),
    Forward(3, 0, b"items"),
    Refused(3, 9, "too-busy", "wait", {"retry_after_ms": 5}),
    AskCopy(1, b"cursor"),
    TokensAt(7, None),
    TokensReport(SharedTokens(7, (Token("id", "sha256", "read", streams=("a-*",)),), ("gone",))),
    CopyChunk(1, 2, b"piece"),
    CopyTaken(1, 3),
    CopyEnded(1, "why"),
]


@pytest.mark.parametrize("message", MESSAGES)
def test_a_message_round_trips(message):
    assert decode_message(encode_message(message)) == message


def test_every_message_type_has_a_unique_tag():
    kinds = AnyMessage.__args__
    assert len({msgspec.inspect.type_info(kind).tag for kind in kinds}) == len(kinds)


@given(
    st.one_of(st.binary(max_size=300), st.none(), st.integers(), st.lists(st.binary(max_size=9), max_size=3))
)
def test_anything_else_is_refused(value):
    try:
        message = decode_message(value)
    except FrameError:
        return
    assert isinstance(message, AnyMessage)


@given(st.sampled_from(MESSAGES), st.data())
def test_a_corrupted_message_is_decoded_or_refused(message, data):
    raw = bytearray(encode_message(message))
    raw[data.draw(st.integers(0, len(raw) - 1))] = data.draw(st.integers(0, 255))
    try:
        assert isinstance(decode_message(bytes(raw[: data.draw(st.integers(0, len(raw)))])), AnyMessage)
    except FrameError as error:
        assert "not a message of the cluster protocol" in str(error)


def test_deeply_nested_error_facts_are_refused():
    deep = b"\x95\x15\x01\x02\xa1c\xa1d" + b"\x81\xa1k" * 100_000 + b"\xc0"
    with pytest.raises(FrameError):
        decode_message(deep)


def test_a_vote_request_is_not_decoded_as_an_append():
    assert not isinstance(decode_message(encode_message(AskVote(1, 2, 1, b"i" * 16))), Append)
