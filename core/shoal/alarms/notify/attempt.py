"""What every protocol needs for one delivery attempt: its limits, its outcome and the TLS context."""

from __future__ import annotations

import socket
import ssl
import time
from functools import lru_cache
from pathlib import Path
from typing import Final, Literal, NamedTuple

TIMEOUT_S: Final = 10.0
RESPONSE_BYTES: Final = 64 * 1024
TOO_LATE: Final = "the server did not respond in time"


class Outcome(NamedTuple):
    """The result of an attempt.

    - `delivered`: no further attempt is needed. `error` may name recipients that the server refuses permanently.
    - `partial`: the recipients in `reached` have the mail, and the server has deferred others.
    - `refused`: the target rejects this notification, but may accept another.
    - `failed`: the target accepts nothing at present. It may have asked for a pause of `retry_after_s`.

    `error` is logged and shown to users, so it quotes neither the URL nor the server, which may repeat a secret.
    """

    status: Literal["delivered", "partial", "refused", "failed"]
    error: str | None = None
    retry_after_s: float = 0.0
    reached: frozenset[str] = frozenset()


class NotDelivered(Exception):
    """Ends an attempt as `failed`. Its text becomes the outcome's `error`."""


class TooLate(NotDelivered):
    """A server that accepted the connection has not responded in time."""


class Attempt:
    """Limits the time of a conversation with a server, and the bytes of all its responses.

    The whole conversation ends after `at_most_s`.
    """

    def __init__(self, at_most_s: float = float("inf")) -> None:
        self._end_s = time.monotonic() + at_most_s
        self._left_bytes = RESPONSE_BYTES
        self.allow(TIMEOUT_S)

    def allow(self, timeout_s: float) -> None:
        """Give the following steps this much time from now."""
        self._deadline_s = time.monotonic() + timeout_s

    def cancel(self) -> None:
        """End the conversation at its next step. Any thread may call this."""
        self._end_s = 0.0

    def left_s(self) -> float:
        """The time that is left. Raises TimeoutError if there is none."""
        left_s = min(self._deadline_s, self._end_s) - time.monotonic()
        if left_s <= 0:
            raise TimeoutError
        return left_s

    def receive(self, connection: socket.socket, size: int) -> bytes:
        """Wait for at most `size` bytes. Raises NotDelivered, OSError."""
        if not self._left_bytes:
            raise NotDelivered("the server's response is too long")
        try:
            connection.settimeout(self.left_s())
            received = connection.recv(min(size, self._left_bytes))
        except TimeoutError:  # the libraries would report a closed connection
            raise TooLate(TOO_LATE) from None
        self._left_bytes -= len(received)
        return received


class _ClosingSocket(ssl.SSLSocket):
    """Closes itself if the handshake fails, because paho leaves it open."""

    def do_handshake(self, block: bool = False) -> None:  # noqa: FBT001, FBT002 - as in the base class
        try:
            super().do_handshake(block)
        except OSError:
            self.close()
            raise


def verifying_context() -> ssl.SSLContext:
    """A shared context that trusts the system's authorities. It blocks while it loads them, and after they change."""
    paths = ssl.get_default_verify_paths()
    files = [Path(name) for name in (paths.cafile, paths.capath) if name]
    return _load(tuple((file, file.stat().st_mtime_ns) for file in files))


@lru_cache(maxsize=1)
def _load(_version: object) -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.sslsocket_class = _ClosingSocket
    return context
