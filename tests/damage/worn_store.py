"""A small data directory whose old events exist only in the database, and damage that destroys a few of them."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import msgspec

from shoal.config import Config, StorageConfig
from shoal.node.node import Node
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.backups import back_up
from tests.support.waiting import eventually

EVENTS = 600
PAGE_BYTES = 4096


def make_store(data_dir: Path, backup: Path, stream: str = "freezer", **names: str) -> None:
    """Store `EVENTS` events in `stream`, and back them up. The data of each event has its version as `n`."""
    storage = StorageConfig(segment_bytes=2**16, reserve_bytes=2**16, commit_rows=20)

    async def fill() -> None:
        node = await Node.open(msgspec.structs.replace(Config(data_dir, storage=storage), **names))
        try:
            for first in range(0, EVENTS, 20):
                events = [
                    NewEvent("measured", {"n": n, "note": "cold " * 100}) for n in range(first, first + 20)
                ]
                await node.store("main").streams.append(stream, ANY_VERSION, events)
            await back_up(node, backup)
            # Segments are dropped in the background after a commit, and a salvage would find the early events in them.
            await eventually(node.hold, lambda _: node._journal.segment_count <= 2)
        finally:
            await node.close()

    asyncio.run(fill())


def database_of(data_dir: Path) -> Path:
    (database,) = data_dir.glob("db/*/main-*.db")
    return database


def zero_a_page(data_dir: Path) -> range:
    """Destroy the page that holds an early event, and return the versions that it held."""
    with database_of(data_dir).open("r+b") as file:
        content = file.read()
        start = content.index(b'{"n":50,') // PAGE_BYTES * PAGE_BYTES
        file.seek(start)
        file.write(bytes(PAGE_BYTES))
    versions = [int(n) for n in re.findall(rb'\{"n":(\d+),', content[start : start + PAGE_BYTES])]
    return range(min(versions), max(versions) + 1)


def contents(directory: Path) -> dict[Path, bytes]:
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}
