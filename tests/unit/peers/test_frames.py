"""Tests that a large value is split across frames, and that this is allowed only after the handshake."""

from __future__ import annotations

import os

import pytest

from shoal.peers import frames
from shoal.peers.frames import ControlMessage, Decoder, FrameError, encode


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frames, "FRAME_BYTES_MAX", 100)
    monkeypatch.setattr(frames, "VALUE_BYTES_MAX", 1_000)


@pytest.mark.parametrize("size", [1, 95, 96, 97, 98, 99, 100, 195, 196, 197, 198, 300, 900])
@pytest.mark.parametrize("step", [1, 7, 5_000])
def test_a_value_of_any_size_arrives_between_others(size: int, step: int) -> None:
    value = os.urandom(size)
    sent = b"".join(map(encode, ("before", value, ControlMessage(value), "after")))
    decoder = Decoder(100)
    found = [each for at in range(0, len(sent), step) for each in decoder.feed(sent[at : at + step])]
    assert found == ["before", value, ControlMessage(value), "after"]


def test_an_oversized_value_is_neither_sent_nor_accepted() -> None:
    with pytest.raises(FrameError, match="at most 1000"):
        encode(bytes(1_000))
    endless = b"\0\0\0\x64\x04" + bytes(99)
    decoder = Decoder(100)
    with pytest.raises(FrameError, match="continues"):
        for _ in range(11):
            decoder.feed(endless)


def test_continuation_frames_are_refused_before_the_handshake() -> None:
    with pytest.raises(FrameError, match="continues"):
        Decoder(50).feed(b"\0\0\0\x02\x04\0")


@pytest.mark.parametrize("flags", [5, 7, 8])
def test_invalid_flags_are_refused(flags: int) -> None:
    with pytest.raises(FrameError, match="flags"):
        Decoder(100).feed(bytes((0, 0, 0, 2, flags, 0)))
    begun = Decoder(100)
    assert begun.feed(b"\0\0\0\x02\x04\0") == []
    with pytest.raises(FrameError, match="flags"):
        begun.feed(b"\0\0\0\x02\x01\0")
