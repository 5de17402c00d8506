"""Lease tokens, each of which identifies one delivery of one event.

A token is four hexadecimal numbers: the leader's term, `life` (which changes when the subscription is reset), the
position and the attempt. It is not a secret: anyone with access to the subscription may acknowledge its events.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from shoal.errors import InvalidRequest

_TOKEN = re.compile(r"([0-9a-f]{1,14})-([0-9a-f]{1,14})-([0-9a-f]{1,14})-([0-9a-f]{1,14})", re.ASCII)


class Lease(NamedTuple):
    """One delivery of one event."""

    term: int
    life: int
    position: int
    attempt: int

    @property
    def token(self) -> str:
        """The lease encoded as a string, which is sent to consumers."""
        return f"{self.term:x}-{self.life:x}-{self.position:x}-{self.attempt:x}"


def read_lease(token: object, pointer: str = "leases") -> Lease:
    """Parse a lease token. Raises InvalidRequest."""
    found = _TOKEN.fullmatch(token) if isinstance(token, str) else None
    if found is None:
        raise InvalidRequest(
            f"{token!r:.100} is not a valid lease: send the token exactly as it was delivered",
            pointer=pointer,
        )
    term, life, position, attempt = found.groups()
    return Lease(int(term, 16), int(life, 16), int(position, 16), int(attempt, 16))
