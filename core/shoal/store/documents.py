"""Documents that the leader keeps in a store for itself. They are replicated, but no client can read or write them.

A document is a snapshot under an id that no client can name (see `PRIVATE_PREFIX`), so it takes no position. Its
secrets are the snapshot's metadata, which backups leave out. There are two ways to keep a late save from replacing a
newer one: `PrivateDocument` orders saves by the leader's term, and `RevisedDocuments` uses compare-and-set.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Generic, NamedTuple, TypeVar

import msgspec

from shoal.errors import InvalidRequest, NoLeader, OutcomeUnknown, TooBusy, WrongExpectedVersion
from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.model.machine.commands import AppendAndSave, DeleteSnapshots, SaveSnapshot, TimedWrite
from shoal.model.machine.feature_levels import DEVICES
from shoal.model.machine.sizes import proposed_bytes
from shoal.store.pipeline.context import StoreContext
from shoal.store.streams.streams import EVENT_OVERHEAD

T = TypeVar("T")

_NOT_LEADER: Final = "this node is no longer the leader: try again"


class PrivateDocument:
    """A JSON document, for use during one term of this node as the leader. Call `load` first.

    A node that has lost the leadership forwards its queued commands to the new leader, so a save can arrive late. A
    late save must not replace a newer one. Each leader therefore saves under a higher version than all leaders before
    it, and only the highest version counts.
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

    @property
    def feature_level(self) -> int:
        """The feature level under which a save would be decided."""
        return self._context.leadership.feature_level

    async def load(self) -> tuple[bytes | None, bytes | None]:
        """The content and the secrets; None for what is missing. Raises Unavailable."""
        context = self._context
        saved = await context.read_applied(
            partial(context.queries.snapshots, version=None, latest=False), self._id
        )
        self._outdated = [snapshot.version for snapshot in saved]
        # The term alone is not enough, because terms start again after a restore.
        self._version = max(self._outdated, default=0) + self._term
        return (saved[-1].data_raw, saved[-1].metadata_raw) if saved else (None, None)

    async def save(self, content: bytes, secrets: bytes) -> None:
        """Replace the document. Raises Unavailable."""
        context = self._context
        if not self.writable:
            raise NoLeader(_NOT_LEADER)
        command = SaveSnapshot(context.name, self._id, self._version, content, metadata=secrets)
        await context.submit(command, self._id, len(content) + len(secrets))
        if not self.writable:
            raise OutcomeUnknown("the leader changed while this was being saved: try again")
        while self._outdated:
            await context.submit(DeleteSnapshots(context.name, self._id, self._outdated.pop()), self._id, 0)


class Item(NamedTuple):
    """An item of a collection: its content and its secrets, both as JSON. A restored item has no secrets."""

    content: bytes
    secrets: bytes | None


class PrivateCollection:
    """Named items, for use during one term of this node as the leader. Call `load` first, and one `save` at a time.

    Before the feature level `separate_from`, all items are in the shared document `name`. From then on, each is in a
    slot of its own: `name/0`, `name/1` and so on. A removal empties a slot instead of deleting it, so that a late save
    of a former leader cannot bring the item back. Slots are reused, and loading stops at the first unsaved one.
    """

    def __init__(self, document: Callable[[str], PrivateDocument], name: str, separate_from: int) -> None:
        self._document = document
        self._name = name
        self._separate_from = separate_from
        self._shared = document(name)
        self._shared_items: dict[str, Item] = {}
        self._slots: list[PrivateDocument] = []
        self._slot_of: dict[str, int] = {}
        self._first_free: int | None = None

    @property
    def writable(self) -> bool:
        """Whether the store is open, and this node still leads in the same term."""
        return self._shared.writable

    @property
    def separate(self) -> bool:
        """Whether each item is saved on its own."""
        return bool(self._slot_of) or self._shared.feature_level >= self._separate_from

    async def load(self) -> dict[str, Item]:
        """All items. Raises Unavailable."""
        self._shared_items = _decode(*await self._shared.load())
        items: dict[str, Item] = {}
        while (saved := await self._load_next_slot()) is not None:
            items |= saved
            self._slot_of |= dict.fromkeys(saved, len(self._slots) - 1)
        # A former leader's last new item may still arrive in this slot. If the same name were saved in another one
        # first, it would be there twice.
        self._first_free = self._lowest_free()
        return items | self._shared_items

    async def save(self, changes: Mapping[str, Item | None]) -> None:
        """Replace items, or remove them with None. Raises Unavailable; those names must then be saved again.

        Once the level allows it, this first moves the items of the shared document to slots, even without changes.
        """
        if not self.separate:
            if changes:
                merged = {**self._shared_items, **changes}
                self._shared_items = {name: item for name, item in merged.items() if item is not None}
                await self._shared.save(*_encode(self._shared_items))
            return
        if self._shared_items:
            for name, item in self._shared_items.items():
                await self._save_slot(name, item)
            await self._shared.save(*_encode({}))  # a crash before this only restarts the move
            self._shared_items = {}
        for name, changed in changes.items():
            if changed is not None or name in self._slot_of:
                await self._save_slot(name, changed)

    async def _load_next_slot(self) -> dict[str, Item] | None:
        slot = self._document(f"{self._name}/{len(self._slots)}")
        content, secrets = await slot.load()
        self._slots.append(slot)
        return None if content is None else _decode(content, secrets)

    def _lowest_free(self) -> int:
        return min(set(range(len(self._slot_of) + 1)) - set(self._slot_of.values()))

    async def _save_slot(self, name: str, item: Item | None) -> None:
        if name not in self._slot_of:
            self._slot_of[name] = self._lowest_free() if self._first_free is None else self._first_free
            self._first_free = None
        if self._slot_of[name] == len(self._slots):
            await self._load_next_slot()
        if not self.writable:  # a slot that was loaded just now would belong to a later term
            raise NoLeader(_NOT_LEADER)
        await self._slots[self._slot_of[name]].save(*_encode({} if item is None else {name: item}))
        if item is None:
            del self._slot_of[name]


def _encode(items: Mapping[str, Item]) -> tuple[bytes, bytes]:
    content = {name: msgspec.Raw(item.content) for name, item in items.items()}
    secrets = {name: msgspec.Raw(item.secrets) for name, item in items.items() if item.secrets is not None}
    return msgspec.json.encode(content), msgspec.json.encode(secrets)


def _decode(content: bytes | None, secrets: bytes | None) -> dict[str, Item]:
    contents, hidden = (
        msgspec.json.decode(raw or b"{}", type=dict[str, msgspec.Raw]) for raw in (content, secrets)
    )
    return {
        name: Item(bytes(raw), bytes(hidden[name]) if name in hidden else None)
        for name, raw in contents.items()
    }


Decode = Callable[[bytes | None, bytes | None], T]
"""Makes a value from the content and the secrets of a document; it gets None for what is missing."""


class Revision(NamedTuple, Generic[T]):
    """A document as it was loaded. `number` is 0 if it was never saved. `value` is shared, and must not be changed."""

    document_id: str
    number: int
    value: T
    decode: Decode[T]


class RevisedDocuments:
    """The documents of one store that are replaced by compare-and-set, optionally in one step with an append.

    The version of the snapshot is the document's revision. A save that is based on an older revision is refused. Each
    document that was loaded stays in memory, so callers must limit their number.
    """

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._loaded: dict[str, Revision[Any]] = {}

    async def load(self, name: str, decode: Decode[T]) -> Revision[T]:
        """The latest revision that this node knows. It is read again only after a change. Raises Unavailable."""
        context, document_id = self._context, PRIVATE_PREFIX + name
        found = self._loaded.get(document_id)
        if found is None or found.number < context.memory.revisions.get(document_id, 0):
            saved = await context.read_applied(context.queries.snapshots, document_id, None, True)  # noqa: FBT003 - the arguments are passed by position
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
