"""Backups of nodes in the test's own process, and boards that are made of them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from pathlib import Path

from node_kit import events, small, submit

from shoal.config import Config
from shoal.model.machine.commands import CreateSubscription, Definition, Parked, Settle
from shoal.node.backups import Backups
from shoal.node.node import Means, Node
from shoal.node.restore import restore
from shoal.storage.transfer.backup_file import BackupFile, encode_since
from shoal.storage.verify import verify
from shoal.types import ANY_VERSION, SubscriptionOptions


async def fill(node: Node) -> None:
    """Something of everything, in two stores."""
    await node.create_store("second")
    for name in ("main", "second"):
        store = node.store(name)
        for stream in ("a", "b", "c", "d"):
            await store.streams.append(stream, ANY_VERSION, events(5, tags=["t", stream]))
        await store.snapshots.save("a", 2, {"sum": 3})
        definition = Definition("all", b"{}", "beginning")
        await submit(store, CreateSubscription(name, "mail", definition, SubscriptionOptions(), []))
        life = store._context.memory.subscriptions["mail"].life
        await submit(store, Settle(name, "mail", life, 2, [4], [Parked(3, "a", "no", 1)]))
        await store.streams.delete("b")
        await store.streams.delete("c", hard=True)


async def back_up(node: Node, path: Path, since: BackupFile | None = None) -> BackupFile:
    """A backup of a running node in a file, or an increment."""
    async with aclosing(Backups(node).parts(since and encode_since(since.since))) as made:
        parts = [part async for part in made]
    path.write_bytes(b"".join(parts))
    return await asyncio.to_thread(BackupFile, path)


async def restored(backups: Sequence[BackupFile], data_dir: Path, config: Config | None = None) -> Config:
    """The configuration of the board that was made of them; its directory was verified."""
    config = config or small(data_dir)
    await asyncio.to_thread(restore, backups, config, Means(), lambda _: None)
    found = await asyncio.to_thread(verify, data_dir)
    assert found.ok, found.problems
    return config
