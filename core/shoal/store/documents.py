"""Documents that the leader keeps in a store for itself. They are replicated, but no client can read or write them.

A document is a snapshot under an id that no client can name (see `PRIVATE_PREFIX`), so it takes no position. Its
secrets are the snapshot's metadata, which backups leave out.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

import msgspec

from shoal.errors import NoLeader, OutcomeUnknown
from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.model.machine.commands import DeleteSnapshots, SaveSnapshot
from shoal.store.pipeline.context import StoreContext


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


class Item(NamedTuple):
    """An item of a collection: its content and its secrets, both as JSON. A restored item has no secrets."""

    content: bytes
    secrets: bytes | None


class PrivateCollection:
    """Named items, for use during one term of this node as the leader. Call `load` first, and one `save` at a time.

    Before the feature level `separate_from`, all items are in the shared document `name`. From then on, each is in a
    slot of its own: `name/0`, `name/1` and so on. A removal empties a slot instead of deleting it, so that a late save
    of a former leader cannot bring the item back. Slots are reused, and the first that was never saved ends them.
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
        """See PrivateDocument."""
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
            await self._shared.save(*_encode({}))  # until here, a crash only makes the move begin again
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
            raise NoLeader("this board is not the leader any more: try again")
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
