"""Lease tokens, each of which identifies one delivery of one event.

A token is four hexadecimal numbers: the leader's term, the subscription's `generation`, the event's position and the
attempt number. The generation changes when the subscription is reset. Tokens are not secret: anyone with access to the
subscription may acknowledge its events.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from shoal.errors import InvalidRequest, LeaseExpired
from shoal.model.rows import POSITION, Row

_TOKEN = re.compile(r"([0-9a-f]{1,14})-([0-9a-f]{1,14})-([0-9a-f]{1,14})-([0-9a-f]{1,14})", re.ASCII)


class Lease(NamedTuple):
    """One delivery of one event."""

    term: int
    generation: int
    position: int
    attempt: int

    @property
    def token(self) -> str:
        """The lease encoded as a string, which is sent to consumers."""
        return f"{self.term:x}-{self.generation:x}-{self.position:x}-{self.attempt:x}"


def first_tokens(term: int, generation: int, rows: Iterable[Row]) -> list[str]:
    """Return a lease token for each row, as issued on the event's first delivery attempt."""
    start = f"{term:x}-{generation:x}-"
    return [f"{start}{hex(row[POSITION])[2:]}-1" for row in rows]  # noqa: FURB116 - `hex` is faster than a format


def read_lease(token: object, pointer: str = "leases") -> Lease:
    """Parse a lease token. Raises InvalidRequest."""
    found = _TOKEN.fullmatch(token) if isinstance(token, str) else None
    if found is None:
        raise InvalidRequest(
            f"{token!r:.100} is not a valid lease: send the token exactly as it was delivered",
            pointer=pointer,
        )
    term, generation, position, attempt = found.groups()
    return Lease(int(term, 16), int(generation, 16), int(position, 16), int(attempt, 16))


def expired(leases: Iterable[Lease]) -> LeaseExpired:
    """Return the LeaseExpired error for these leases."""
    tokens = [lease.token for lease in leases]
    return LeaseExpired(
        f"{len(tokens)} of the leases are no longer valid, so nothing was changed. The events will be delivered again",
        leases=tokens,
    )
