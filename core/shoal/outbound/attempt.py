"""One exchange with another system, over any protocol: its limits, its thread, its errors and TLS."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import lru_cache
from pathlib import Path
from typing import Final, TypeVar

from shoal.system.tls import client_context

TIMEOUT_S: Final = 10.0
RESPONSE_BYTES: Final = 64 * 1024
TIMED_OUT: Final = "the server did not respond in time"

_OWN_AUTHORITY: Final = "to trust your own authority, start shoald with SSL_CERT_FILE set to its certificate"
# The keys are OpenSSL verification codes: 9 not yet valid, 10 expired, 62 host name mismatch, 64 IP mismatch.
_CERTIFICATE_HINTS: Final = {
    **dict.fromkeys((9, 10), "check the board's date"),
    **dict.fromkeys((62, 64), "use the host name that is in the certificate"),
}

T = TypeVar("T")


class ExchangeFailed(Exception):
    """Ends an exchange with a server. The message is shown to users, so it quotes neither the URL nor a response."""


class ResponseTimeout(ExchangeFailed):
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
        """Receive up to `size` bytes before the deadline. Raises ExchangeFailed, OSError."""
        if not self._left_bytes:
            raise ExchangeFailed("the server's response is too long")
        try:
            connection.settimeout(self.left_s())
            received = connection.recv(min(size, self._left_bytes))
        except TimeoutError:  # smtplib and paho would misreport a timeout as a closed connection
            raise ResponseTimeout(TIMED_OUT) from None
        self._left_bytes -= len(received)
        return received


def reason_for(error: Exception) -> str:
    """Describe a failed exchange for the user. Library error messages are avoided, as they may quote the URL."""
    match error:
        case ExchangeFailed():
            reason = str(error)
        case TimeoutError():
            reason = TIMED_OUT
        case ssl.SSLCertVerificationError():
            reason = f"the server's certificate is not trusted: {error.verify_message}"
            reason = f"{reason.rstrip('.')}; {_CERTIFICATE_HINTS.get(error.verify_code, _OWN_AUTHORITY)}"
        case ssl.SSLError():
            reason = "TLS failed: check the scheme and the port"
        case socket.gaierror(errno=socket.EAI_AGAIN):
            reason = "no name server responded: check the board's network"
        case socket.gaierror():
            reason = "the host name was not found"
        case ConnectionResetError():
            reason = "the server closed the connection: check the scheme and the port"
        case OSError(errno=int(number)):
            reason = os.strerror(number).lower()
        case _:
            reason = f"the exchange with the server failed ({type(error).__name__})"
    return reason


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
    """Load the CAs. `_version` is only the key of the cache, so that they are loaded again when their files change."""
    context = client_context()
    context.sslsocket_class = _ClosingSocket
    return context
