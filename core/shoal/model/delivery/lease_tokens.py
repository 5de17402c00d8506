"""Lease tokens, each of which identifies one delivery of one event.

A token is four hexadecimal numbers: the leader's term, the subscription's `generation`, the event's position and the
attempt number. The generation changes when the subscription is reset. The upper digits of the last number are the
*stamp* of the store's history. Tokens are not secret: anyone with access to the subscription may acknowledge its
events.
"""

# A leader of release 0.10 ignores the attempt number in a former leader's lease. So a stamp in that place lets a lease
# outlast a change of leader between the two releases.

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple
from zlib import crc32

from shoal.errors import InvalidRequest, LeaseExpired
from shoal.model.rows import POSITION, Row

_TOKEN = re.compile(r"([0-9a-f]{1,14})-([0-9a-f]{1,14})-([0-9a-f]{1,14})-([0-9a-f]{1,14})", re.ASCII)
_ATTEMPTS: Final = 1 << 32
_STAMPS: Final = (1 << 24) - 1


class Lease(NamedTuple):
    """One delivery of one event. The `stamp` is 0 if release 0.10 has issued the lease."""

    term: int
    generation: int
    position: int
    attempt: int
    stamp: int = 0

    @property
    def token(self) -> str:
        """The lease encoded as a string, which is sent to consumers."""
        return (
            f"{self.term:x}-{self.generation:x}-{self.position:x}-{self.stamp * _ATTEMPTS + self.attempt:x}"
        )


def stamp_of(history: str) -> int:
    """Return the stamp for the leases of a history, which is never 0."""
    return crc32(history.encode()) % _STAMPS + 1


def first_tokens(term: int, generation: int, stamp: int, rows: Iterable[Row]) -> list[str]:
    """Return a lease token for each row, as issued on the event's first delivery attempt."""
    start = f"{term:x}-{generation:x}-"
    end = f"-{stamp * _ATTEMPTS + 1:x}"
    return [f"{start}{hex(row[POSITION])[2:]}{end}" for row in rows]  # noqa: FURB116 - `hex` is faster than a format


def read_lease(token: object, pointer: str = "leases") -> Lease:
    """Parse a lease token. Raises InvalidRequest."""
    found = _TOKEN.fullmatch(token) if isinstance(token, str) else None
    if found is None:
        raise InvalidRequest(
            f"{token!r:.100} is not a valid lease: send the token exactly as it was delivered",
            pointer=pointer,
        )
    term, generation, position, last = found.groups()
    stamp, attempt = divmod(int(last, 16), _ATTEMPTS)
    return Lease(int(term, 16), int(generation, 16), int(position, 16), attempt, stamp)


def read_leases(tokens: Sequence[str], history: str, has_former_history: Callable[[], bool]) -> list[Lease]:
    """Parse the tokens of a request. Raises InvalidRequest, and LeaseExpired if one may be from another history."""
    leases = [read_lease(token) for token in tokens]
    stamp = stamp_of(history)
    others = [lease for lease in leases if lease.stamp != stamp]
    # A lease without a stamp is certain to be from this history only if the store never had another.
    if others and not has_former_history():
        others = [lease for lease in others if lease.stamp]
    if others:
        raise LeaseExpired(
            f"{len(others)} of the leases are from before the store was restored, recovered or replaced, so nothing "
            "was changed. Their positions may now mean other events. Drop these leases, and pull again",
            leases=[lease.token for lease in others],
        )
    return leases


def expired(leases: Iterable[Lease]) -> LeaseExpired:
    """Return the LeaseExpired error for these leases."""
    tokens = [lease.token for lease in leases]
    return LeaseExpired(
        f"{len(tokens)} of the leases are no longer valid, so nothing was changed. The events will be delivered again",
        leases=tokens,
    )
