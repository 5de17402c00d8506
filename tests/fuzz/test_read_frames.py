"""Fuzzes the read channel's decoders, and the node's handling of the reads that a frame carries."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.model import read_frames as frames
from shoal.model.append_frames import encode
from shoal.model.read_frames import Part, SentRead
from tests.support.fixtures.http_node import running_node

FRAME = encode([SentRead(1, "s", "limit=1", "history")])
RESPONSES = encode(frames.Responses({"a": "b"}, [Part(1, 200, {"c": "d"}, b"{}", 0)]))
NAMES = ["from", "limit", "direction", "since", "until", "consistency", "wait_ms", "history", "%", "é", ""]
VALUES = ["0", "1", "-1", "9" * 19, "backward", "local", "2020-02-02T02:02:02Z", "%ff", "%00", "\0", "é", ""]


def decode(raw: bytes) -> None:
    for decoder in (frames.decode_frame, frames.decode_responses):
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            decoder(raw)


@given(st.binary(max_size=60))
def test_any_bytes_are_decoded_or_refused(raw: bytes) -> None:
    decode(raw)


@pytest.mark.slow
def test_wrong_or_missing_bytes_huge_lengths_and_deep_nesting_are_decoded_or_refused() -> None:
    for raw in (b"\xdd\xff\xff\xff\xff", b"\x92\xdf\xff\xff\xff\xff", b"\x91" * 65_536):
        decode(raw)
    for valid in (FRAME, RESPONSES):
        for at in range(len(valid)):
            decode(valid[:at])
            for byte in range(256):
                decode(valid[:at] + bytes([byte]) + valid[at + 1 :])


@pytest.mark.slow
async def test_any_read_gets_a_page_or_a_refusal(tmp_path) -> None:
    random = Random(1)
    statuses = set()
    async with (
        running_node(tmp_path) as node,
        node.session.ws_connect(f"{node.url}/v1/read-channel") as socket,
    ):
        await node.append("s", 1)
        for _ in range(500):
            query = "&".join(
                f"{random.choice(NAMES)}={random.choice(VALUES)}" for _ in range(random.randrange(3))
            )
            stream_id, history = (random.choice([usual] * 20 + VALUES) for usual in ("s", ""))
            await socket.send_bytes(encode([SentRead(random.getrandbits(64), stream_id, query, history)]))
            statuses.add(frames.decode_responses(await socket.receive_bytes()).parts[0].status)
    assert statuses == {200, 400, 404, 409}
