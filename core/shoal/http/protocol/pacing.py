"""Charges reads and large responses to the memory budget, and sends such responses in parts.

Before a read, the storage calls `try_reserve`, and if need be `reserve`, which enlarge the request's *share* of the
budget for the largest possible result. After the read, it calls `finished`. The handler encodes the rows, and calls
`hold` to keep just the size of a large response. `LargeResponse.send` then writes that at the client's pace.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from functools import partial
from typing import Final

from aiohttp import web

from shoal.base.transports import abort
from shoal.http.protocol.budget import NoMemory, Share
from shoal.http.protocol.connections import limit_unsent
from shoal.types import Limits

LARGE_BYTES: Final = 64 * 1024
"""Responses up to this size do not count against the memory budget.

Each connection's buffers already use this much memory.
"""
STREAMED_PAGE_BYTES: Final = 512 * 1024
"""The size of the pages of a response that has many, so that a slow client holds little memory."""
_PART_BYTES: Final = 128 * 1024

_log = logging.getLogger(__name__)


class ResponseDropped(NoMemory):
    """A response was encoded, but did not fit the budget. Nothing of it was sent."""


class ChargedReads:
    """Charges a request's reads to its share. Implements `shoal.store.common.read_memory.ReadMemory`.

    The memory of a read stays reserved until the task next waits. By then, the task has encoded the rows and called
    `hold`, or has no further use for them.
    """

    def __init__(self, share: Share, limits: Limits) -> None:
        # A handler that sends many pages sets this, and the storage then shortens each page to this size.
        self.page_bytes: int | None = None
        self.patient = False
        """Whether reads wait without a time limit, because the response has begun and cannot be refused any more."""
        self._share = share
        self._limits = limits
        self._before = 0
        """The size of the share before the read, to which `_give_back` shrinks it again."""
        # This is the call of `_give_back` that `finished` has scheduled. `hold` or a further read cancels it.
        self._giving_back: asyncio.Handle | None = None

    def needed_bytes(self, max_bytes: int | None, max_rows: int | None) -> int:
        """Estimate the most memory that the rows of a read take, together with their encoded form."""
        limits = self._limits
        # A page ends with the event that exceeds its byte limit. The result is doubled for the encoded form, so
        # half of `event_bytes` here becomes room for one whole event beyond the limit.
        size = (limits.page_bytes if max_bytes is None else max_bytes) + limits.event_bytes // 2
        return 2 * (size if max_rows is None else min(size, max_rows * limits.event_bytes))

    def try_reserve(self, max_bytes: int | None, max_rows: int | None) -> bool:
        # If the share still includes the previous read, `_before` stays the size from before that read.
        if not self._keep_reserved():
            self._before = self._share.size
        # A share grows to the given size, and not by it.
        if self._share.try_grow(self.needed_bytes(max_bytes, max_rows)):
            return True
        self._give_back()
        return False

    async def reserve(self, max_bytes: int | None, max_rows: int | None) -> None:
        await self._share.grow(self.needed_bytes(max_bytes, max_rows), patient=self.patient)

    def finished(self) -> None:
        self._giving_back = asyncio.get_running_loop().call_soon(self._give_back)

    def hold(self, size: int) -> bool:
        """Hold `size` bytes for an encoded response, instead of the memory of its read. Return whether they fit."""
        self._keep_reserved()
        # A small share comes from a separate reserve, and any other is *admitted* to the main budget. An admitted share
        # has had its turn, and its response is already in memory, so `keep` records the size even if it is more than
        # before.
        if not (self._share.admitted or self._share.try_grow(size)):
            return False
        self._share.keep(size)
        return True

    def _keep_reserved(self) -> bool:
        """Cancel the return of the last read's memory, and return whether it was still reserved."""
        if self._giving_back is None:
            return False
        self._giving_back.cancel()
        self._giving_back = None
        return True

    def _give_back(self) -> None:
        self._giving_back = None
        self._share.keep(min(self._before, self._share.size))


class LargeResponse(web.StreamResponse):
    """A large response whose whole body is in memory."""

    def __init__(self, body: bytes, headers: Mapping[str, str]) -> None:
        super().__init__(headers=headers)
        self.content_length = len(body)
        self._unsent = body

    async def send(self, request: web.BaseRequest, share: Share) -> None:
        """Send the body, unless it was sent already or the request is HEAD. Raises ConnectionError."""
        body, self._unsent = self._unsent, b""
        # An idle connection refers to its last response, so the body is dropped also if it is not sent.
        if request.method == "HEAD":
            return
        await self.prepare(request)
        await write_parts(request, self, body, share)
        await self.write_eof()


async def write_parts(
    request: web.BaseRequest, response: web.StreamResponse, body: bytes, share: Share
) -> None:
    """Write `body` in parts, and wait until the socket has accepted each part. Raises ConnectionError."""
    view = memoryview(body)
    if len(view) > _PART_BYTES and request.transport is not None:
        # With megabytes in the kernel's queue, a client that reads steadily would seem to pause for seconds.
        limit_unsent(request.transport)
    with share.paced_by_client(partial(disconnect, request)):
        for start in range(0, len(view), _PART_BYTES):
            # Write a copy, because a view in the transport's buffer would keep the whole body in memory.
            await response.write(bytes(view[start : start + _PART_BYTES]))
            share.transferred(_PART_BYTES)


def disconnect(request: web.BaseRequest) -> None:
    """Abort the connection of a client that holds memory which other requests need."""
    _log.warning(
        "disconnected %s, which does not read its response fast enough while other requests need the memory",
        request.remote,
    )
    abort(request.transport)
