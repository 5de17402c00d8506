"""Shared code for sending a notification over any protocol: limits, threading, results and TLS."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import lru_cache
from pathlib import Path
from typing import Final, Literal, NamedTuple, TypeVar

from shoal.system.tls import client_context

TIMEOUT_S: Final = 10.0
RESPONSE_BYTES: Final = 64 * 1024
TIMED_OUT: Final = "the server did not respond in time"

T = TypeVar("T")


class Outcome(NamedTuple):
    """The result of one attempt to deliver a notification.

    - `delivered`: no further attempt is needed. `error` may name recipients that the server refuses permanently.
    - `partial`: the recipients in `reached` received the mail, and the server deferred others.
    - `refused`: the target rejects this notification, but may accept other notifications.
    - `failed`: the target currently accepts nothing. It may have asked for a pause of `retry_after_s`.

    `error` is logged and shown to users. It never quotes the URL or the server's response, since both may contain a
    secret.
    """

    status: Literal["delivered", "partial", "refused", "failed"]
    error: str | None = None
    retry_after_s: float = 0.0
    reached: frozenset[str] = frozenset()


class NotDelivered(Exception):
    """Ends a delivery attempt with the status `failed`. The exception's message becomes `Outcome.error`."""


class ResponseTimeout(NotDelivered):
    """Raised if a server accepts the connection but does not respond in time."""


class Attempt:
    """Limits one exchange with a server to `limit_s` seconds and `RESPONSE_BYTES` of responses."""

    def __init__(self, limit_s: float = float("inf")) -> None:
        self._end_s = time.monotonic() + limit_s
        self._left_bytes = RESPONSE_BYTES
        self.allow(TIMEOUT_S)

    def allow(self, timeout_s: float) -> None:
        """Set the deadline for the following network operations to `timeout_s` from now."""
        self._deadline_s = time.monotonic() + timeout_s

    async def run_in_thread(self, exchange: Callable[[], T], discard: Callable[[T], None] | None = None) -> T:
        """Run the blocking call `exchange` on a new daemon thread, and return its result or raise its error.

        If the calling task is cancelled, `exchange` times out at its next network operation. If `exchange` still
        succeeds, its result is passed to `discard`.
        """
        future: Future[T | Exception] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                future.set_result(exchange())
            except Exception as error:  # noqa: BLE001 - re-raised on the calling thread
                future.set_result(error)

        def discard_unused(done: Future[T | Exception]) -> None:
            if discard is not None and not isinstance(result := done.result(), Exception):
                discard(result)

        # Use a dedicated thread. In a shared pool, a hanging server or DNS lookup would delay other work and process
        # exit.
        threading.Thread(target=run, name="shoal-outbound", daemon=True).start()
        try:
            outcome = await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            # Expire the deadline, so that the thread cannot send its request long after the cancellation.
            self._end_s = 0.0
            future.add_done_callback(discard_unused)
            raise
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def left_s(self) -> float:
        """Return the seconds until the deadline. Raises TimeoutError if the deadline has passed."""
        left_s = min(self._deadline_s, self._end_s) - time.monotonic()
        if left_s <= 0:
            raise TimeoutError
        return left_s

    def receive(self, connection: socket.socket, size: int) -> bytes:
        """Receive up to `size` bytes before the deadline. Raises NotDelivered, OSError."""
        if not self._left_bytes:
            raise NotDelivered("the server's response is too long")
        try:
            connection.settimeout(self.left_s())
            received = connection.recv(min(size, self._left_bytes))
        except TimeoutError:  # smtplib and paho would misreport a timeout as a closed connection
            raise ResponseTimeout(TIMED_OUT) from None
        self._left_bytes -= len(received)
        return received


class _ClosingSocket(ssl.SSLSocket):
    """A TLS socket that closes itself if the handshake fails. The MQTT library paho would leave it open."""

    def do_handshake(self, block: bool = False) -> None:  # noqa: FBT001, FBT002 - as in the base class
        try:
            super().do_handshake(block)
        except OSError:
            self.close()
            raise


def verifying_context() -> ssl.SSLContext:
    """Return a shared TLS context that trusts the system's CAs. Blocks if it must load or reload them."""
    paths = ssl.get_default_verify_paths()
    files = [Path(name) for name in (paths.cafile, paths.capath) if name]
    return _load(tuple((file, file.stat().st_mtime_ns) for file in files))


@lru_cache(maxsize=1)
def _load(_version: object) -> ssl.SSLContext:
    context = client_context()
    context.sslsocket_class = _ClosingSocket
    return context
