"""The HTTP client for a board's `/v1/device` API. Any call may raise ShoalError."""

from __future__ import annotations

import asyncio
import hashlib
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from pathlib import Path
from typing import BinaryIO, Final, TypeVar
from urllib.parse import quote, urlsplit

import msgspec

from shoal.base import timeouts
from shoal.base.address import join_address
from shoal.base.backoff import backoff
from shoal.client.http_messages import HttpRequest
from shoal.client.http_request import HttpExchange, tls_context_for
from shoal.client.members import is_node_url
from shoal.client.releases import require_release
from shoal.errors import BodyTooLarge, ConfigError, DiskFull, Unavailable, Unreachable
from shoal.firmware.device import CHUNK_BYTES, DeviceStatus, LogText, Upload
from shoal.firmware.status import REPAIR_PORT
from shoal.security.tokens import check_sendable
from shoal_host.arguments.options import Target
from shoal_host.terminal.exits import USAGE, Failure

T = TypeVar("T")

_PREFIX: Final = "/v1/device"
_CHUNK_TRIES: Final = 8


class DeviceClient:
    """A client for one board. Paths are relative to `/v1/device`."""

    def __init__(self, url: str, exchange: HttpExchange) -> None:
        self.url = url.rstrip("/")
        self._exchange = exchange

    def at_port(self, port: int) -> DeviceClient:
        """Return a client for another port of the same board, with the same token and connections."""
        parts = urlsplit(self.url)
        return DeviceClient(f"{parts.scheme}://{join_address(parts.hostname or '', port)}", self._exchange)

    async def status(self) -> DeviceStatus:
        """The state of the board."""
        return await self.get("", DeviceStatus)

    async def require_release(self) -> DeviceStatus:
        """Like `status`, but raise OutdatedNode if the board's release is too old for the commands."""
        status = await self.status()
        require_release(self.url, status.system.release.feature_level)
        return status

    async def log(self, service: str, cursor: str | None = None) -> LogText:
        """Return the output of a service. If `cursor` from an earlier response is given, return only newer output."""
        return await self.get(
            f"/logs/{quote(service, safe='')}", LogText, **({"cursor": cursor} if cursor else {})
        )

    async def get(self, path: str, shape: type[T], **query: str) -> T:
        """Send a GET request for `path`, and decode the response as `shape`."""
        return await self._request(HttpRequest("GET", _PREFIX + path, query), shape)

    async def change(self, method: str, path: str, body: msgspec.Struct | None = None, **query: str) -> None:
        """Send a request that changes the board. The request is never retried."""
        outgoing = HttpRequest(
            method, _PREFIX + path, query, None if body is None else msgspec.json.encode(body)
        )
        await self._exchange.send(self.url, outgoing, timeouts.BOARD_CHANGE_MS, timeouts.LONG.connect_ms)

    async def upload(
        self, collection: str, file: Path | BinaryIO, progress: Callable[[int, int], None]
    ) -> str:
        """Upload a file, resuming any earlier partial upload, and return the file's SHA-256.

        `progress` is called with the number of bytes that the board has received so far, and the file's size.
        """
        sha256, total = await asyncio.to_thread(_describe, file)
        path = f"{collection}/{sha256}"
        size = CHUNK_BYTES
        state = await self.get(path, Upload)
        while not state.complete:
            progress(state.received_bytes, total)
            # Resend the last byte if the board already has the whole file. The board may have restarted before
            # verifying the file, and receiving a chunk triggers the verification.
            start = min(state.received_bytes, total - 1)
            try:
                state = await self._put(path, await asyncio.to_thread(_read, file, start, size), start, total)
            except BodyTooLarge as error:
                if error.facts.get("limit", size) >= size:
                    raise
                size = error.facts["limit"]
                continue
            if state.received_bytes == 0:
                raise Failure(
                    "other uploads to the board have replaced your upload: try again when they are done"
                )
        progress(total, total)
        return sha256

    async def _put(self, path: str, chunk: bytes, start: int, total: int) -> Upload:
        headers = {"Content-Range": f"bytes {start}-{start + len(chunk) - 1}/{total}"}
        outgoing = HttpRequest("PUT", _PREFIX + path, {}, chunk, "application/octet-stream", headers=headers)
        # After the last chunk, the board reads the whole file to verify it.
        timeout_ms = timeouts.BOARD_CHANGE_MS if start + len(chunk) == total else timeouts.TRANSFER_MS
        for attempt in range(1, _CHUNK_TRIES):
            try:
                return await self._request(outgoing, Upload, timeout_ms)
            except DiskFull:
                raise
            except Unavailable:
                await asyncio.sleep(backoff(attempt, first=0.25, longest=16.0))
        return await self._request(outgoing, Upload, timeout_ms)

    async def _request(
        self, outgoing: HttpRequest, shape: type[T], timeout_ms: int = timeouts.TRANSFER_MS
    ) -> T:
        reply = await self._exchange.send(self.url, outgoing, timeout_ms, timeouts.LONG.connect_ms)
        try:
            return msgspec.json.decode(reply.body, type=shape)
        except msgspec.DecodeError as error:
            raise Failure(f"{self.url} did not respond like a shoal board: {error}") from error


def _opened(file: Path | BinaryIO) -> AbstractContextManager[BinaryIO]:
    return file.open("rb") if isinstance(file, Path) else nullcontext(file)


def _describe(file: Path | BinaryIO) -> tuple[str, int]:
    with _opened(file) as source:
        source.seek(0)
        sha256 = hashlib.file_digest(source, "sha256").hexdigest()  # type: ignore[call-overload]  # it has `readinto`
        if source.tell() == 0:
            raise Failure(f"{file} is empty", USAGE)
        return sha256, source.tell()


def _read(file: Path | BinaryIO, start: int, size: int) -> bytes:
    with _opened(file) as source:
        source.seek(start)
        return source.read(size)


@asynccontextmanager
async def open_exchange(
    token: str | None, trust: Path | ssl.SSLContext | None
) -> AsyncIterator[HttpExchange]:
    """Yield an HTTP session that sends `token` and trusts a CA file or a TLS context. Raises ConfigError."""
    check_sendable(token or "")
    tls = await asyncio.to_thread(tls_context_for, trust) if isinstance(trust, Path) else trust
    exchange = HttpExchange(token, tls)
    try:
        yield exchange
    finally:
        await exchange.close()


def node_url(url: str) -> str:
    """Return a value of --url without its final slash. Raises ConfigError if it is no node's address."""
    if not is_node_url(url):
        raise ConfigError("--url", f"{url!r} is not a node's address: use a URL such as http://board-1:4589")
    return url.rstrip("/")


@asynccontextmanager
async def connect_device(url: str, token: str | None, ca_file: Path | None) -> AsyncIterator[DeviceClient]:
    """Yield a client for the board at `url`, and close the client afterwards."""
    async with open_exchange(token, ca_file) as exchange:
        yield DeviceClient(node_url(url), exchange)


def with_device(target: Target, use: Callable[[DeviceClient], Awaitable[T]]) -> T:
    """Call `use` with a client for the board in `target`. Raises Failure unless `target` has exactly one URL."""
    if len(target.urls) != 1:
        raise Failure(
            f"this command is for one board: choose one of {', '.join(target.urls)} with --url", USAGE
        )

    async def run() -> T:
        async with connect_device(target.urls[0], target.token, target.ca_file) as client:
            return await use(client)

    try:
        return asyncio.run(run())
    except Unreachable as error:
        error.add_note(f"a board that needs repair listens on port {REPAIR_PORT}")
        raise
