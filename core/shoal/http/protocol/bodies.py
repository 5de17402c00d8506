"""Reads request bodies within limits of size, time and memory, then decodes and validates them.

A request's share of the memory budget grows in two steps: before its body is received, and before it is decoded. Large
bodies are decoded in a thread, one at a time.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache, partial
from io import BytesIO
from typing import Annotated, Any, Concatenate, Final, ParamSpec, TypeVar, cast

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.base.timeouts import LOWEST_BYTES_PER_S
from shoal.errors import BodyTooLarge, InvalidRequest, TooBusy, UnsupportedMediaType
from shoal.http.protocol import long_lists, params
from shoal.http.protocol.budget import FREE_BYTES, NoMemory, Share
from shoal.http.protocol.connections import Connection
from shoal.http.protocol.interruption import Interruptible
from shoal.http.protocol.negotiation import body_type
from shoal.http.protocol.problems import SlowBody
from shoal.model.encoding.cbor import decode_cbor
from shoal.model.encoding.strict_json import validate_json
from shoal.model.encoding.values import read_number
from shoal.types import CBOR, Limits

T = TypeVar("T")
P = ParamSpec("P")

SentObject = Annotated[msgspec.Raw, Meta(extra_json_schema={"type": ["object", "null"]})]
"""A JSON object or null, kept as the bytes that the client sent."""

LARGE_BYTES: Final = 256 * 1024
"""Bodies above this size are decoded in a thread, because they would block the event loop for milliseconds."""

PAUSE_S: Final = 30.0
"""How long a body may pause, or how far it may fall behind the lowest rate."""

_COPIES: Final = 3
"""How many copies of a body exist while it is stored: the events, their log entry, and its record in the journal."""
_VALUE_BYTES: Final = 80
"""The memory that a small decoded value may take, in addition to its text."""
_EVENT_BYTES: Final = 700
"""The memory that an event takes while it is stored, in addition to its values."""
_GZIP_RATIO: Final = 4
"""How much a body is assumed to expand, until its real size is known."""
_FIRST_CHUNKS_BYTES: Final = 256 * 1024
"""The share for a body of unknown length. A body that exceeds it is assumed to have the maximum size."""
_NULL: Final = b"null"
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


class BodyReader:
    """Reads and decodes the bodies of a server's requests, and charges each to its request's share of the budget.

    A body may take `total_ms`. Without that limit, it only has to keep moving.
    """

    def __init__(self, limits: Limits, total_ms: int | None = None) -> None:
        self._limit = limits.body_bytes
        self._max_events = limits.events_per_append
        self._is_total = total_ms is not None
        self._timeout_s = PAUSE_S if total_ms is None else total_ms / 1000
        self._decoding = asyncio.Lock()

    async def parse(
        self, work: Callable[Concatenate[bytes, P], T], raw: bytes, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call `work` on the body `raw`, in a thread if the body is large."""
        if len(raw) <= LARGE_BYTES:
            return work(raw, *args, **kwargs)
        with Interruptible():
            return await self.off_loop(partial(work, raw, *args, **kwargs))

    async def off_loop(self, work: Callable[[], T]) -> T:
        """Run `work` in a thread and return its result. Only one request body is processed at a time."""
        async with self._decoding:
            return await asyncio.to_thread(work)

    async def read(
        self,
        request: web.BaseRequest,
        share: Share,
        max_bytes: int | None = None,
        *,
        inflate: bool = False,
        needed_bytes: Callable[[bytes], int] | None = None,
    ) -> bytes:
        """Return the whole body, once `share` has the memory to decode and store it.

        With `inflate`, the body may be compressed with gzip, and the limit applies before and after decompression.
        `needed_bytes` estimates the memory for a body that is neither JSON nor CBOR.

        Raises BodyTooLarge, SlowBody, TooBusy, UnsupportedMediaType, InvalidRequest, Unauthorized.
        """
        encoding = request.headers.get("Content-Encoding", "identity").lower()
        limit = max_bytes or self._limit
        if encoding != "identity" and not inflate:
            raise UnsupportedMediaType("send the body without Content-Encoding", pointer="Content-Encoding")
        if encoding not in {"", "identity", "gzip"}:
            raise UnsupportedMediaType("Content-Encoding must be gzip or absent", pointer="Content-Encoding")
        content = request.content
        if encoding != "gzip" and content.is_eof() and content.total_bytes <= FREE_BYTES:
            body = content.read_nowait()
            if len(body) > limit:
                raise _too_large(len(body), limit)
            return body
        # A request writes nothing before it has its body.
        with Interruptible():
            raw = await self._as_sent(request, share, limit, _GZIP_RATIO if encoding == "gzip" else 1)
            if encoding == "gzip":
                raw = await self._inflated(raw, share, limit)
            # Smaller bodies are not counted. `grow` waits for the needed memory, and `keep` returns any excess.
            if len(raw) > FREE_BYTES:
                needed = (
                    needed_bytes(raw)
                    if needed_bytes
                    else _needed_bytes(raw, request.content_type, self._max_events)
                )
                await share.grow(needed)
                share.keep(needed)
            else:
                share.keep(0)
        return raw

    async def _inflated(self, raw: bytes, share: Share, limit: int) -> bytes:
        # A gzip file ends with its inflated size. That is too low if the file has several members, or is forged.
        for size in (min(int.from_bytes(raw[-4:], "little"), limit), limit):
            if size > FREE_BYTES:
                await share.grow(len(raw) + size, incoming=True)
            work = partial(_inflate, raw, size)
            body = work() if max(size, len(raw)) <= FREE_BYTES else await self.off_loop(work)
            if body is not None:
                return body
            if size == limit:
                break
        raise _too_large(limit + 1, limit)

    async def _as_sent(self, request: web.BaseRequest, share: Share, limit: int, ratio: int) -> bytes:
        """Receive the body without decompressing it. Memory is reserved for `ratio` times its size."""
        content = request.content
        length = request.content_length
        if length is not None and length > limit:
            raise _too_large(length, limit)
        if not content.is_eof() and request.headers.get("Expect", "").lower() == "100-continue":
            await request.writer.write(_CONTINUE)
            request.writer.output_size = 0  # aiohttp must not count "100 Continue" as the response
        try:
            return await self._arriving(request, share, limit, ratio)
        # aiohttp raises RuntimeError if the client disconnected before the body was read.
        except RuntimeError as error:
            raise ConnectionResetError("the client disconnected before its body had arrived") from error
        except web.RequestPayloadError as error:
            raise InvalidRequest(f"the body is not valid HTTP: {error}") from error

    async def _arriving(self, request: web.BaseRequest, share: Share, limit: int, ratio: int) -> bytes:
        loop = asyncio.get_running_loop()
        end = loop.time() + self._timeout_s
        with BytesIO() as body:
            try:
                async with asyncio.timeout_at(end) as timeout:
                    with share.paced_by_client(partial(_expire, timeout)):
                        while chunk := await _next_chunk(request, share.size - body.tell()):
                            size = body.tell() + len(chunk)
                            if size > limit:
                                raise _too_large(size, limit)
                            if not self._is_total and timeout.when() == end:
                                end = min(end + len(chunk) / LOWEST_BYTES_PER_S, loop.time() + PAUSE_S)
                                timeout.reschedule(end)
                            # Nothing is reserved for a mere announcement, but only once the client is really sending.
                            if size > max(FREE_BYTES, share.size):
                                # Stop the client's timeout while this request waits for memory, which is not its fault.
                                left_s = end - loop.time()
                                timeout.reschedule(None)
                                expected = ratio * _expected_bytes(request.content_length, size, limit)
                                await share.grow(min(expected, limit), incoming=True)
                                timeout.reschedule(end := loop.time() + left_s)
                            share.transferred(ratio * body.write(chunk))
                return body.getvalue()
            except TimeoutError as error:
                # Any other deadline was set by `_expire`, which the budget calls to cut off a slow client.
                if timeout.when() == end:
                    raise self._too_slow() from error
                refusal: TooBusy = TooBusy(
                    "the body arrived too slowly while other requests needed its memory: "
                    "try again, or send smaller requests",
                    retry_after_ms=1_000,
                )
            except NoMemory as error:
                refusal = NoMemory(error.needed_bytes)
        share.keep(0)
        # Discard the rest of the body first, so that a client that is still sending gets to read the refusal.
        if isinstance(request.protocol, Connection):
            with suppress(TimeoutError):
                async with asyncio.timeout(self._timeout_s):
                    await request.protocol.skip(request.content, limit)
        raise refusal

    def _too_slow(self) -> SlowBody:
        if self._is_total:
            return SlowBody(
                f"the body did not arrive within {self._timeout_s:g} s, which is http.body_timeout_ms"
            )
        return SlowBody(
            f"the body paused for {PAUSE_S:g} s, or arrived at less than {LOWEST_BYTES_PER_S * 8 // 1000} kbit/s: "
            "use a faster link, or send fewer requests at once"
        )


def _next_chunk(request: web.BaseRequest, reserved_bytes: int) -> Awaitable[bytes]:
    """Read the next chunk of the body, but only a small one if little reserved memory is left.

    The request may then have to wait for memory, and an emptied receive buffer would fill again meanwhile.
    """
    return request.content.readany() if reserved_bytes > LARGE_BYTES else request.content.read(FREE_BYTES)


def _expire(timeout: asyncio.Timeout) -> None:
    if not timeout.expired():
        timeout.reschedule(0)


def _expected_bytes(length: int | None, received: int, limit: int) -> int:
    if length is not None:
        return length
    return _FIRST_CHUNKS_BYTES if received <= _FIRST_CHUNKS_BYTES else limit


def _needed_bytes(raw: bytes, content_type: str, max_events: int) -> int:
    """Estimate the memory for decoding and storing a body. In CBOR, every byte may be a value."""
    if content_type == CBOR:
        return (_COPIES + _VALUE_BYTES) * len(raw)
    # The body is not parsed yet, so keys stand in for its events, and commas for its values.
    events = min(raw.count(b'"event_type"'), max_events)
    return stored_bytes(len(raw), events) + _VALUE_BYTES * raw.count(b",")


def stored_bytes(size: int, events: int) -> int:
    """Estimate the memory for storing `events` events that arrived in `size` bytes."""
    return _COPIES * size + _EVENT_BYTES * events


def _inflate(raw: bytes, limit: int) -> bytes | None:
    """Return the inflated body, or None if it is larger than `limit`. Raises InvalidRequest."""
    import gzip  # late, to keep an idle node small

    body = BytesIO()
    try:
        with gzip.GzipFile(fileobj=BytesIO(raw)) as file:
            while part := file.read(min(LARGE_BYTES, limit + 1 - body.tell())):
                body.write(part)
    except (OSError, EOFError, zlib.error) as error:
        raise InvalidRequest(f"the body is not valid gzip: {error}") from error
    return body.getvalue() if body.tell() <= limit else None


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
        return convert(decode_cbor(raw, limits, most_values=long_lists.most_values(limits)), shape)
    long_lists.check_values(raw, limits)
    validate_json(raw, limits)
    return decode_checked(raw, shape)


def decode_events(raw: bytes, shape: type[T], limits: Limits, *, each: bool = True) -> T:
    """Like `decode`, for a JSON body with payloads. `long_lists.check_events` explains `each`."""
    long_lists.check_events(raw, limits, each=each)
    validate_json(raw, limits)
    return decode_checked(raw, shape)


def cbor_events(raw: bytes, limits: Limits) -> Any:
    """Return the value of a CBOR body with payloads. Raises InvalidRequest."""
    most = long_lists.most_values(limits) + limits.events_per_append * limits.tags_per_event
    return decode_cbor(raw, limits, most_values=most, exempt=("data", "metadata"))


@cache
def _reader(shape: Any) -> Callable[[bytes], Any]:
    return msgspec.json.Decoder(shape, float_hook=read_number).decode


def decode_checked(raw: bytes, shape: type[T]) -> T:
    """Decode JSON that `validate_json` has accepted. Numbers in `Any` fields keep all digits. Raises InvalidRequest."""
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
