"""One read channel: a WebSocket to one node, with the messages of `shoal.model.read_frames`.

It takes the place of the request within one attempt, so the choice of the node, hedging and retries are those of any
call. The reads that begin in the same iteration of the event loop travel in one frame.

No read waits for the channel. It accepts none before the node has responded on it, and none while it is *congested*:
while a long response is arriving, a response that nobody awaits is due, or the node is silent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache, partial
from urllib.parse import urlencode

import msgspec

from shoal.client.calls import Attempt
from shoal.client.channels.base import Channel, Opening
from shoal.client.http_messages import HttpRequest, Response
from shoal.client.http_request import late
from shoal.client.node_selection import Endpoint
from shoal.errors import ShoalError
from shoal.model import read_frames as frames
from shoal.model.append_frames import encode

Received = Callable[[Endpoint, Response], Response | ShoalError | None]
"""Turns a node's response, of any status, into the outcome of an attempt. None asks for a request."""


@dataclass(slots=True)
class _Read:
    attempt: Attempt[Response]
    received: Received
    parts: list[bytes] = field(default_factory=list)
    left_bytes: int = 0


@lru_cache(maxsize=256)
def _query(*params: tuple[str, str]) -> str:
    return urlencode(params)


class ReadChannel(Channel):
    """Carries reads. It counts as silent once reads have waited for `patience_ms` without any response."""

    def __init__(self, opening: Opening, patience_ms: int) -> None:
        super().__init__(opening, "read channel")
        self._patience_ms = patience_ms
        self._silent_since_ms = 0
        self._socket: object = None
        self._number = 0
        self._unsent: list[msgspec.Raw] = []
        self._reads: dict[int, _Read] = {}
        """The reads without a complete response by their numbers, also those that nobody awaits any longer."""

    @property
    def is_idle(self) -> bool:
        return not self._reads

    def takes_more(self, now_ms: int) -> bool:
        """Whether `send` may be called."""
        is_silent = self._reads and now_ms > self._silent_since_ms + self._patience_ms
        return self.accepts and not is_silent and len(self._reads) < frames.READS_IN_FLIGHT

    def send(
        self, outgoing: HttpRequest, attempt: Attempt[Response], received: Received, now_ms: int
    ) -> bool:
        """Take an attempt, which times out as a request would. Return False if it must be a request."""
        if not all(map(str.isascii, outgoing.params.values())):  # no valid parameter has other characters
            return False
        self._number += 1
        encoded = encode((self._number, outgoing.page_of, _query(*outgoing.params.items()), outgoing.history))
        if len(encoded) > frames.READ_BYTES:
            return False
        self.used_ms = now_ms
        if not self._reads:
            self._silent_since_ms = now_ms
        self._unsent.append(msgspec.Raw(encoded))
        self._wake_writer()
        attempt.connected = True
        attempt.started_s = attempt.traffic.began_s
        attempt.on_abandon = self._close_if_abandoned
        attempt.traffic.uses(self._socket)
        self._reads[self._number] = _Read(attempt, received)
        time_out = partial(self._time_out, attempt, outgoing)
        self._watch.add(attempt, attempt.limit_ms / 1000, attempt.left_s, time_out)
        return True

    def _time_out(self, attempt: Attempt[Response], outgoing: HttpRequest) -> None:
        attempt.end(late(self.node.url, attempt.limit_ms, outgoing, attempt))
        self._close_if_abandoned()

    def _close_if_abandoned(self) -> None:
        """Break the connection as soon as nobody awaits its responses, which makes the node cancel those reads."""
        if any(read.attempt.has_ended for read in self._reads.values()):
            self._stop_accepting()
            if all(read.attempt.has_ended for read in self._reads.values()):
                self.close()

    def _opened(self, socket: object) -> None:
        self._socket = socket
        self._wake_writer()

    def _frames(self) -> Iterator[bytes]:
        # The first frame is empty. Some proxies pass only the handshake, and no read is to be lost there.
        unsent, self._unsent = self._unsent, []
        yield encode(unsent)

    def _receive(self, message: bytes) -> bool:
        try:
            responses = frames.decode_responses(message)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            self.refused = True
            return False
        self._silent_since_ms = self._now_ms()
        if not all(self._take(part, responses.headers) for part in responses.parts):
            return False
        self.accepts = not any(read.parts for read in self._reads.values())
        self._close_if_abandoned()
        # A read moves with the connection while it may be waiting behind other responses. One that later reads have
        # overtaken on a link with room to spare waits for the node, and its limits must be able to expire.
        is_full = len(message) >= frames.PARTS_BYTES
        newest = max((part.number for part in responses.parts), default=0)
        for number, read in self._reads.items():
            if is_full or number > newest:
                read.attempt.traffic.uses(self._socket)
                read.attempt.traffic.moved()
            else:
                read.attempt.traffic.uses(None)
        return True

    def _take(self, part: frames.Part, headers: dict[str, str]) -> bool:
        """Add a part to its response. Return False if it does not belong there, as when a proxy repeats a message."""
        read = self._reads.get(part.number)
        if read is None or (read.parts and read.left_bytes != len(part.body) + part.left_bytes):
            return False
        read.parts.append(part.body)
        read.left_bytes = part.left_bytes
        if not part.left_bytes:
            del self._reads[part.number]
            response = Response(part.status, headers | part.headers, b"".join(read.parts))
            self._watch.discard(read.attempt)
            read.attempt.end(
                None if part.status == frames.SEND_REQUEST else read.received(self.node, response)
            )
        return True

    def _finish_all(self) -> None:
        if self._socket is not None and not self._has_responded:
            self.refused = True
        # A read may run twice, and the request will show whether the node has failed, or only this connection.
        for read in self._reads.values():
            self._watch.discard(read.attempt)
            read.attempt.end(None)
        self._reads.clear()
