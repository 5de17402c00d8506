"""Reads request bodies within limits of size, time and memory, then decodes and validates them.

Large bodies are decoded in a thread, one at a time, because decoded values take several times as much memory.
"""

from __future__ import annotations

import asyncio
import gzip
import zlib
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from io import BytesIO
from typing import Annotated, Any, Concatenate, Final, ParamSpec, TypeVar, cast

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.errors import BodyTooLarge, InvalidRequest, TooBusy, UnsupportedMediaType
from shoal.http.protocol import params
from shoal.http.protocol.negotiation import body_type
from shoal.http.protocol.problems import SlowBody
from shoal.model.encoding.cbor import decode_cbor
from shoal.model.encoding.strict_json import check_json
from shoal.model.encoding.values import read_number
from shoal.types import CBOR, Limits

T = TypeVar("T")
P = ParamSpec("P")

SentObject = Annotated[msgspec.Raw, Meta(extra_json_schema={"type": ["object", "null"]})]
"""A JSON object or null, kept as the bytes that the client sent."""

_SMALL_GZIP_BYTES: Final = 1024
"""Bodies up to this size are decompressed on the event loop. They expand to a megabyte at most."""
LARGE_BYTES: Final = 256 * 1024
"""Bodies above this size are decoded in a thread, because they would block the event loop for milliseconds."""

_BUDGET_BODIES: Final = 4
"""The memory budget for all request bodies, as a multiple of the maximum body size.

Bodies that are still arriving count too.
"""
_NULL: Final = b"null"
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


class BodyReader:
    """Reads the bodies of all requests of a server, within one memory budget."""

    def __init__(self, limits: Limits, timeout_s: float) -> None:
        self._limit = limits.body_bytes
        self._timeout_s = timeout_s
        self._budget = max(_BUDGET_BODIES * limits.body_bytes, 1)
        self._decoding = asyncio.Lock()

    async def parse(
        self, work: Callable[Concatenate[bytes, P], T], raw: bytes, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call `work` on the body `raw`, in a thread if the body is large. Raises TooBusy."""
        if len(raw) <= LARGE_BYTES:
            return work(raw, *args, **kwargs)
        return await self.in_thread(partial(work, raw, *args, **kwargs), len(raw))

    async def in_thread(self, work: Callable[[], T], size: int) -> T:
        """Run `work` on a body of `size` bytes in a thread. Raises TooBusy if too many bodies are waiting."""
        with self.reserved(size):
            return await self.off_loop(work)

    @contextmanager
    def reserved(self, size: int) -> Iterator[None]:
        """Reserve `size` bytes of the memory budget for request bodies during the `with` block. Raises TooBusy."""
        if size > self._budget:
            raise TooBusy("too many large bodies are being read at once: try again")
        self._budget -= size
        try:
            yield
        finally:
            self._budget += size

    async def off_loop(self, work: Callable[[], T]) -> T:
        """Run `work` in a thread and return its result. Only one request body is processed at a time."""
        async with self._decoding:
            return await asyncio.to_thread(work)

    def read(self, request: web.BaseRequest, max_bytes: int | None = None) -> Awaitable[bytes]:
        """The whole body. Raises BodyTooLarge, SlowBody, TooBusy, UnsupportedMediaType, InvalidRequest."""
        if request.headers.get("Content-Encoding", "identity").lower() != "identity":
            raise UnsupportedMediaType("send the body without Content-Encoding", pointer="Content-Encoding")
        return self._as_sent(request, max_bytes or self._limit)

    async def read_inflated(self, request: web.BaseRequest, max_bytes: int | None = None) -> bytes:
        """Like `read`, but the body may be compressed with gzip. The limit applies before and after decompression."""
        encoding, limit = request.headers.get("Content-Encoding", "").lower(), max_bytes or self._limit
        if encoding not in {"", "identity", "gzip"}:
            raise UnsupportedMediaType("Content-Encoding must be gzip or absent", pointer="Content-Encoding")
        raw = await self._as_sent(request, limit)
        if encoding != "gzip":
            return raw
        if len(raw) <= _SMALL_GZIP_BYTES:
            return _inflate(raw, limit)
        return await self.in_thread(partial(_inflate, raw, limit), len(raw))

    async def _as_sent(self, request: web.BaseRequest, limit: int) -> bytes:
        content = request.content
        if content.is_eof():
            body = content.read_nowait()
            if len(body) > limit:
                raise _too_large(len(body), limit)
            return body
        length = request.content_length
        if length is not None and length > limit:
            raise _too_large(length, limit)
        if request.headers.get("Expect", "").lower() == "100-continue":
            await request.writer.write(_CONTINUE)
            request.writer.output_size = 0  # aiohttp must not count "100 Continue" as the response
        return await self._arriving(request, limit)

    async def _arriving(self, request: web.BaseRequest, limit: int) -> bytes:
        chunks: list[bytes] = []
        size = 0
        try:
            async with asyncio.timeout(self._timeout_s):
                while chunk := await request.content.readany():
                    size += len(chunk)
                    self._budget -= len(chunk)
                    if size > limit:
                        raise _too_large(size, limit)
                    if self._budget < 0:
                        raise TooBusy("too many large bodies are arriving at once: try again")
                    chunks.append(chunk)
        except TimeoutError as error:
            raise SlowBody(f"the body did not arrive within {self._timeout_s:g} s") from error
        # aiohttp raises RuntimeError if the client disconnected before the body was read.
        except RuntimeError as error:
            raise ConnectionResetError("the client disconnected before its body had arrived") from error
        except web.RequestPayloadError as error:
            raise InvalidRequest(f"the body is not valid HTTP: {error}") from error
        finally:
            self._budget += size
        return b"".join(chunks)


def _inflate(raw: bytes, limit: int) -> bytes:
    try:
        with gzip.GzipFile(fileobj=BytesIO(raw)) as file:
            body = file.read(limit + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise InvalidRequest(f"the body is not valid gzip: {error}") from error
    if len(body) > limit:
        raise _too_large(len(body), limit)
    return body


def _too_large(size: int, limit: int) -> BodyTooLarge:
    return BodyTooLarge(
        f"the body is too large: at least {size} bytes, but the limit is {limit}", limit=limit
    )


def sent_metadata(sent: msgspec.Raw) -> bytes | None:
    """Return the metadata bytes to store, or None if the client sent null or `{}`. Raises InvalidRequest."""
    raw = bytes(sent)
    if raw == _NULL:
        return None
    if not raw.startswith(b"{"):
        raise InvalidRequest("metadata must be an object", pointer="/metadata")
    return raw if raw[1:-1].strip() else None


def deeper(limits: Limits, levels: int) -> Limits:
    """Return `limits` with the nesting limit raised by `levels`, to allow for the JSON that wraps each payload."""
    return msgspec.structs.replace(limits, depth=limits.depth + levels)


def decode(raw: bytes, content_type: str | None, shape: type[T], limits: Limits) -> T:
    """Decode a JSON or CBOR body into `shape`. Raises InvalidRequest (with a JSON pointer), UnsupportedMediaType."""
    if body_type(content_type) == CBOR:
        return convert(decode_cbor(raw, limits), shape)
    check_json(raw, limits)
    return decode_checked(raw, shape)


@cache
def _reader(shape: Any) -> Callable[[bytes], Any]:
    return msgspec.json.Decoder(shape, float_hook=read_number).decode


def decode_checked(raw: bytes, shape: type[T]) -> T:
    """Decode JSON that `check_json` has accepted. Numbers in `Any` fields keep all digits. Raises InvalidRequest."""
    try:
        read: Callable[[bytes], T] = _reader(cast("Any", shape))
        return read(raw)
    except msgspec.ValidationError as error:
        raise params.refusal(error, shape) from error


def convert(value: Any, shape: type[T]) -> T:
    """Convert a decoded value to `shape`. Raises InvalidRequest."""
    try:
        return msgspec.convert(value, shape)
    except msgspec.ValidationError as error:
        raise params.refusal(error, shape) from error
