"""Writes the response to an append directly to the socket, for speed.

With aiohttp's writer, sending the response would account for a quarter of the request's total time.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from email.utils import formatdate
from http import HTTPStatus

from aiohttp import HttpVersion11, web
from aiohttp.abc import AbstractStreamWriter


class Reply(web.StreamResponse):
    """A small response with at least one header, which bypasses aiohttp's writer on keep-alive connections.

    Headers are not escaped, so they must not contain anything from the client's headers or body.
    """

    def __init__(self, status: int, body: bytes, headers: Mapping[str, str]) -> None:
        super().__init__(status=status, headers=headers)
        self._content = body
        self._bypassed = False

    @property
    def keep_alive(self) -> bool | None:
        return self._bypassed or super().keep_alive

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter | None:
        body = self._content
        connection = request.protocol
        if self.keep_alive is False or not request.keep_alive or request.version != HttpVersion11:
            self.content_length = len(body)
            writer = await super().prepare(request)
            await self.write(body)
            return writer
        transport = connection.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the client disconnected before the response was sent")
        transport.write(encode(self.status, self.headers, body))
        self._bypassed = True
        if connection.writing_paused:
            await request.writer.drain()
        return None

    async def write_eof(self, data: bytes = b"") -> None:
        if not self._bypassed:
            await super().write_eof(data)


def encode(status: int, headers: Mapping[str, str], body: bytes) -> bytes:
    """Encode an HTTP response as bytes. `headers` must meet the requirements documented on `Reply`."""
    lines = "\r\n".join(map(": ".join, headers.items()))
    head = f"{_STATUS_LINES[status]}{lines}\r\nContent-Length: {len(body)}\r\nDate: {_date.now()}\r\n\r\n"
    return head.encode("utf-8", "surrogateescape") + body


class _Date:
    """The current time in HTTP date format, recomputed at most once per second."""

    def __init__(self) -> None:
        self._second = 0
        self._text = ""

    def now(self) -> str:
        second = int(time.time())
        if second != self._second:
            self._second = second
            self._text = formatdate(second, usegmt=True)
        return self._text


_date = _Date()
_STATUS_LINES = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus}
