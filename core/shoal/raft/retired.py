"""Decodes and encodes `Configuration.retired_keys`. No other module knows the layout of that field.

The field is a sequence of items of 8 bytes. An item that begins with four zero bytes is a history mark, and any other
item is the beginning of an identity. They share a field because the first release would drop a new one, and so compute
a wrong checksum for the headers of journal segments, which include the configuration.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec import structs

from shoal.raft.log import Configuration

ITEM_BYTES: Final = 8
_MARK_LEAD: Final = bytes(4)
MARK_BYTES: Final = ITEM_BYTES - len(_MARK_LEAD)
"""The number of random bytes in a history mark."""


class Retired(NamedTuple):
    """What a cluster has left behind."""

    history_marks: tuple[bytes, ...]
    """The marks that identify the present history (see `shoal.raft.history`).

    There is one, or two if the history began with a fork. A cluster of the first release has none.
    """
    identities: tuple[bytes, ...]
    """What is never accepted again, oldest first, as `shortened` returns it.

    An identity is the hash of a replaced or removed key, or the incarnation of a member that has forked.
    """

    @classmethod
    def decode(cls, field: bytes) -> Retired:
        """Split the value of `Configuration.retired_keys`."""
        items = [field[at : at + ITEM_BYTES] for at in range(0, len(field), ITEM_BYTES)]
        return cls(
            history_marks=tuple(item for item in items if item.startswith(_MARK_LEAD)),
            identities=tuple(item for item in items if not item.startswith(_MARK_LEAD)),
        )

    def stored_in(self, configuration: Configuration) -> Configuration:
        """Return `configuration` with these items in place of its own."""
        return structs.replace(configuration, retired_keys=b"".join(self.history_marks + self.identities))

    def includes(self, identity: bytes) -> bool:
        """Return whether the hash of a key, or an incarnation, is retired."""
        # One identity in 4 billion looks like a history mark, and must be refused all the same.
        return shortened(identity) in self.identities + self.history_marks


def shortened(identity: bytes) -> bytes:
    """Return the part of a key's hash, or of an incarnation, that is stored."""
    return identity[:ITEM_BYTES]


def history_mark(random_bytes: bytes) -> bytes:
    """Return a new history mark. Raises ValueError unless there are `MARK_BYTES` random bytes."""
    if len(random_bytes) != MARK_BYTES:
        raise ValueError(f"a history mark needs {MARK_BYTES} random bytes, not {len(random_bytes)}")
    return _MARK_LEAD + random_bytes
