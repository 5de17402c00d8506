"""Private documents that are replaced by compare-and-set, if need be in one step with an append.

They are stored like those of shoal.store.documents: no client can name them, and backups leave their secrets out. The
version of the snapshot is the document's revision. A save that is based on an older revision is refused, so it does no
harm if it arrives late or comes from a former leader.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from shoal.errors import InvalidRequest, TooBusy, WrongExpectedVersion
from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.model.machine.commands import AppendAndSave, SaveSnapshot, TimedWrite
from shoal.model.machine.feature_levels import DEVICES
from shoal.model.machine.sizes import proposed_bytes
from shoal.store.pipeline.context import StoreContext
from shoal.store.streams.streams import EVENT_OVERHEAD

T = TypeVar("T")

Decode = Callable[[bytes | None, bytes | None], T]
"""Makes a value from the content and the secrets of a document; it gets None for what is missing."""


class Revision(NamedTuple, Generic[T]):
    """A document as it was loaded. `number` is 0 if it was never saved. `value` is shared, and must not be changed."""

    document_id: str
    number: int
    value: T
    decode: Decode[T]


class RevisedDocuments:
    """The documents of one store. Each one that was loaded stays in memory, so callers must limit their number."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._loaded: dict[str, Revision[Any]] = {}

    async def load(self, name: str, decode: Decode[T]) -> Revision[T]:
        """A document, as far as this node has decided. It is read only if it has changed. Raises Unavailable."""
        context, document_id = self._context, PRIVATE_PREFIX + name
        found = self._loaded.get(document_id)
        if found is None or found.number < context.memory.revisions.get(document_id, 0):
            saved = await context.read_applied(context.queries.snapshots, document_id, None, True)  # noqa: FBT003 - passed by position only
            value = decode(saved[0].data_raw, saved[0].metadata_raw) if saved else decode(None, None)
            found = self._loaded[document_id] = Revision(
                document_id, saved[0].version if saved else 0, value, decode
            )
        return found

    async def save(
        self,
        base: Revision[T],
        content: bytes,
        secrets: bytes | None = None,
        *,
        writes: Sequence[TimedWrite] = (),
        urgent: bool = False,
    ) -> None:
        """Replace the revision `base` and append checked events, all or nothing. See `AppendAndSave`.

        Raises TooBusy if `base` is outdated, InvalidRequest at feature level 1, and the errors of an append.
        """
        context = self._context
        if context.leadership.feature_level < DEVICES:
            raise InvalidRequest(
                f"this needs feature level {DEVICES}: confirm it with `shoal cluster confirm`"
            )
        document = SaveSnapshot(context.name, base.document_id, base.number + 1, content, metadata=secrets)
        command = AppendAndSave(context.name, [*writes], document=document, urgent=urgent)
        size = sum(proposed_bytes(event) + EVENT_OVERHEAD for write in writes for event in write.events)
        try:
            await context.submit(command, base.document_id, size + len(content) + len(secrets or b""))
        except WrongExpectedVersion as error:
            raise TooBusy("another request has changed the same data meanwhile: try again") from error
        self._loaded[base.document_id] = base._replace(
            number=document.version, value=base.decode(content, secrets)
        )
