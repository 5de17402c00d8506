"""Documents that the leader keeps in a store for itself. They are replicated, but no client can read or write them.

A document is a snapshot under an id that no client can name (see `PRIVATE_PREFIX`), so it takes no position. Its
secrets are the snapshot's metadata, which backups leave out.
"""

from __future__ import annotations

from functools import partial

from shoal.errors import NoLeader, OutcomeUnknown
from shoal.model.commands import DeleteSnapshots, SaveSnapshot
from shoal.model.names import PRIVATE_PREFIX
from shoal.store.context import StoreContext


class PrivateDocument:
    """A JSON document, for use during one term of this node as the leader. Call `load` first.

    A board that has lost the leadership passes its queued commands on to the new leader, so a save can arrive late.
    It must not replace a newer one. Each leader therefore saves under a higher version than all leaders before it, and
    only the highest version counts.
    """

    def __init__(self, context: StoreContext, name: str) -> None:
        self._context = context
        self._id = PRIVATE_PREFIX + name
        self._term = context.leadership.term
        self._version = 0
        self._outdated: list[int] = []

    @property
    def writable(self) -> bool:
        """Whether the store is open, and this node still leads in the same term."""
        leadership = self._context.leadership
        return self._context.is_open and leadership.serves and leadership.term == self._term

    async def load(self) -> tuple[bytes | None, bytes | None]:
        """The content and the secrets; None for what is missing. Raises Unavailable."""
        context = self._context
        saved = await context.read_applied(
            partial(context.queries.snapshots, version=None, latest=False), self._id
        )
        self._outdated = [snapshot.version for snapshot in saved]
        # The term alone would not do: it begins again after a restore.
        self._version = max(self._outdated, default=0) + self._term
        return (saved[-1].data_raw, saved[-1].metadata_raw) if saved else (None, None)

    async def save(self, content: bytes, secrets: bytes) -> None:
        """Replace the document. Raises Unavailable."""
        context = self._context
        if not self.writable:
            raise NoLeader("this board is not the leader any more: try again")
        command = SaveSnapshot(context.name, self._id, self._version, content, metadata=secrets)
        await context.submit(command, self._id, len(content) + len(secrets))
        if not self.writable:
            raise OutcomeUnknown("the leader changed while this was being saved: try again")
        while self._outdated:
            await context.submit(DeleteSnapshots(context.name, self._id, self._outdated.pop()), self._id, 0)
