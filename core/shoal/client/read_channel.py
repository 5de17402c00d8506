"""One read channel: a WebSocket to one node, with the messages of `shoal.model.read_frames`.

It takes the place of the request within one attempt, so the choice of the node, hedging and retries are those of any
call. The reads that begin in the same iteration of the event loop travel in one frame.

No read waits for the channel. It accepts none before the node has responded on it, and none while it is *congested*:
while a long response is arriving, a response that nobody awaits is due, or the node is silent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from math import inf
from urllib.parse import urlencode

import msgspec

from shoal.base import futures
from shoal.base.silence import LOOKS
from shoal.client.channel import EARLY_S, Channel, Opening
from shoal.client.http_messages import HttpRequest, Response
from shoal.client.http_request import SendState, late
from shoal.model import read_frames as frames
from shoal.model.append_frames import encode


@dataclass(slots=True)
class _Read:
    caller: asyncio.Future[Response | None]
    sending: SendState
    limit_s: float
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

    async def send(
        self, outgoing: HttpRequest, timeout_ms: int, sending: SendState, now_ms: int
    ) -> Response | None:
        """Return the response to a read, of any status, or None if the read must be sent as a request.

        Raises Timeout as a request would.
        """
        if not all(map(str.isascii, outgoing.params.values())):  # no valid parameter has other characters
            return None
        self._number += 1
        encoded = encode((self._number, outgoing.page_of, _query(*outgoing.params.items()), outgoing.history))
        if len(encoded) > frames.READ_BYTES:
            return None
        self.used_ms = now_ms
        if not self._reads:
            self._silent_since_ms = now_ms
        self._unsent.append(msgspec.Raw(encoded))
        self._wake_writer()
        sending.connected = True
        sending.traffic.began_s = sending.traffic.moved_s = self._loop.time()
        sending.traffic.uses(self._socket)
        read = self._reads[self._number] = _Read(self._loop.create_future(), sending, timeout_ms / 1000)
        if (due_s := sending.traffic.began_s + read.limit_s / LOOKS) < self._timer_s:
            self._check_at(due_s)
        try:
            return await read.caller
        except TimeoutError as error:
            self._close_if_abandoned()
            raise late(self.node.url, timeout_ms, outgoing, sending) from error
        except asyncio.CancelledError:
            self._close_if_abandoned()
            raise

    def _check(self) -> None:
        now_s = self._loop.time()
        next_s = inf
        for read in self._reads.values():
            traffic = read.sending.traffic
            left_s = traffic.left_s(read.limit_s)
            if read.sending.is_total:
                left_s = traffic.began_s + read.limit_s - now_s
            if left_s <= EARLY_S:
                futures.fail(read.caller, TimeoutError())
            else:
                next_s = min(next_s, now_s + min(left_s, read.limit_s / LOOKS))
        self._check_at(next_s)

    def _close_if_abandoned(self) -> None:
        """Break the connection as soon as nobody awaits its responses, which makes the node cancel those reads."""
        if any(read.caller.done() for read in self._reads.values()):
            self._stop_accepting()
            if all(read.caller.done() for read in self._reads.values()):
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
                read.sending.traffic.uses(self._socket)
                read.sending.traffic.moved()
            else:
                read.sending.traffic.uses(None)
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
            futures.resolve(read.caller, None if part.status == frames.SEND_REQUEST else response)
        return True

    def _finish_all(self) -> None:
        if self._socket is not None and not self._has_responded:
            self.refused = True
        # A read may run twice, and the request will show whether the node has failed, or only this connection.
        for read in self._reads.values():
            futures.resolve(read.caller, None)
        self._reads.clear()
