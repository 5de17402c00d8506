"""Encodes and decodes the messages between the members of a cluster.

Each transport frame carries one message as an opaque byte string. To mark a bootstrap message, its byte string is
wrapped in a one-item list.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from shoal.cluster.catch_up import CopyMessage
from shoal.cluster.token_sync import TokenMessage
from shoal.peers.frames import FrameError
from shoal.raft.messages import Message
from shoal.store.pipeline.forwarding import Forward, Refused

AnyMessage = Message | Forward | Refused | CopyMessage | TokenMessage

encode_message: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(AnyMessage).decode


def decode_message(value: Any) -> AnyMessage:
    """Decode the message in a frame. Raises FrameError if the frame contains no valid message."""
    if not isinstance(value, bytes):
        raise FrameError("the frame contains no message")
    try:
        message: AnyMessage = _decode(value)
    except (msgspec.MsgspecError, UnicodeError, RecursionError, OverflowError) as error:
        raise FrameError(f"not a message of the cluster protocol: {error}") from None
    return message
