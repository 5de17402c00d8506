"""The limits of one attempt to deliver a notification, and the error when it fails."""

from __future__ import annotations

import socket
import time
from typing import Final

TIMEOUT_S: Final = 10.0
ANSWER_BYTES: Final = 64 * 1024


class NotDelivered(Exception):
    """Why a target did not get a notification.

    Readers and the log see the text. So it quotes neither the URL nor the server, which may repeat a secret.
    """


class Attempt:
    """Limits the time of a whole conversation with a server, and the bytes of all its answers."""

    def __init__(self) -> None:
        self._deadline_s = time.monotonic() + TIMEOUT_S
        self._left_bytes = ANSWER_BYTES

    def left_s(self) -> float:
        """The time that is left. Raises TimeoutError if there is none."""
        left_s = self._deadline_s - time.monotonic()
        if left_s <= 0:
            raise TimeoutError
        return left_s

    def receive(self, connection: socket.socket, size: int) -> bytes:
        """Wait for at most `size` bytes. Raises NotDelivered, OSError."""
        if not self._left_bytes:
            raise NotDelivered("the server's answer is too long")
        try:
            connection.settimeout(self.left_s())
            received = connection.recv(min(size, self._left_bytes))
        except TimeoutError:  # the libraries would report a closed connection
            raise NotDelivered("the server did not answer in time") from None
        self._left_bytes -= len(received)
        return received
