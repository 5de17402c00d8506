"""The messages of the read channel, a WebSocket on which a client reads pages of streams, as MessagePack.

The client sends frames, each of which is a list of `SentRead`. The node sends `Responses` as the reads finish, in any
order, so that a slow read holds up no other. It responds to an empty frame too, which shows that the channel works.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from shoal.model.append_frames import FRAME_BYTES, Message

PATH: Final = "/read-channel"
READS_IN_FLIGHT: Final = 128
"""How many reads a client may have sent without a complete response."""
READ_BYTES: Final = FRAME_BYTES // READS_IN_FLIGHT - 1
"""The largest encoded read, with which all that may be in flight fit into one frame."""
PARTS_BYTES: Final = 32 * 1024
"""The size of all parts in one message. Longer bodies take turns."""
SEND_REQUEST: Final = 0
"""The status by which the node asks the client to send the read as a request."""

_Text = Annotated[str, msgspec.Meta(max_length=READ_BYTES)]


class SentRead(Message, frozen=True):
    """Stands for `GET /streams/{stream_id}?{query}`. `history` is the header `Shoal-History`, or ""."""

    number: int
    stream_id: _Text
    query: _Text
    history: _Text


class Part(Message, frozen=True):
    """A part of the body that a request would have got, after which `left_bytes` follow."""

    number: int
    status: int
    headers: dict[str, str]
    body: bytes
    left_bytes: int


class Responses(Message, frozen=True):
    """Parts of responses, and the headers that all responses about the store have."""

    headers: dict[str, str]
    parts: list[Part]


decode_frame: Final = msgspec.msgpack.Decoder(
    Annotated[list[SentRead], msgspec.Meta(max_length=READS_IN_FLIGHT)]
).decode
decode_responses: Final = msgspec.msgpack.Decoder(Responses).decode
