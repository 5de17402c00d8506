"""What the keeper of a directory of backups asks a node, and what the node answers."""

# The *keeper* is whoever writes the directory: the node itself, or `shoal backup DIR`, perhaps on another machine. The
# directory has one *folder* for each history. If a folder ends at log entry 700, the keeper sends a `Cursor` with that
# index. The node answers with `Changes`, which normally hold the entries from 701 on as a small file, a *round*. If the
# journal has dropped them, the keeper needs an *increment*, an incremental backup that is made from the databases.

from __future__ import annotations

from typing import Annotated, Final, Literal, NamedTuple

import msgspec

ShortDigest = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,16}$")]
_FORK_INDEX: Final = 2**62
Index = Annotated[int, msgspec.Meta(ge=0, le=_FORK_INDEX)]


class Cursor(msgspec.Struct, frozen=True):
    """The last log entry that a backup holds. `mark` tells it from another entry with that index, if it is known.

    A cursor may carry a `ForkNotice` instead.
    """

    history: ShortDigest = ""
    index: Index = 0
    mark: ShortDigest = ""


class ForkNotice(NamedTuple):
    """Tells a node that a folder's history, `branch`, has forked from the history `origin` at an unknown entry.

    Released keepers and nodes exchange it as a cursor whose index no log can reach.
    """

    origin: str
    branch: str

    @classmethod
    def in_cursor(cls, cursor: Cursor) -> ForkNotice | None:
        """Return the notice that a cursor carries, or None if the cursor names a log entry."""
        return cls(origin=cursor.history, branch=cursor.mark) if cursor.index == _FORK_INDEX else None

    def as_cursor(self) -> Cursor:
        """Return the cursor that carries this notice."""
        return Cursor(history=self.origin, index=_FORK_INDEX, mark=self.branch)


class FolderFacts(msgspec.Struct, frozen=True):
    """What a node needs to report the folder of a cursor. The keepers of earlier releases say none of it.

    `last_index`, `made_us` and `members` are of its last backup. With `is_unreported`, nothing in the directory shows
    that the owner was told of a fork. `path` is empty on another machine.
    """

    last_index: int = 0
    made_us: int = 0
    members: int = 0
    is_unreported: bool = False
    path: str = ""


UNKNOWN_FOLDER: Final = FolderFacts()


class Changes(msgspec.Struct, frozen=True):
    """What follows a cursor.

    - `entries`: `content` is a round that ends at `end`, or is empty if nothing has changed. `mark` is the cursor's.
    - `gone`: the journal no longer has the entries, so an increment is needed.
    - `other`: this is a different store, or an older copy of the same one.
    - `successor`: this store was restored, recovered or salvaged from that of the cursor.
    """

    verdict: Literal["entries", "gone", "other", "successor"]
    # This is true if the node knows of damage in its databases.
    damaged: bool = False
    mark: ShortDigest = ""
    content: bytes = b""
    end: Cursor = Cursor()
    # This is true if the round has reached its size limit, and further committed entries follow `end`.
    has_more: bool = False
    # This is true if the node asks for a token.
    needs_token: bool = False
