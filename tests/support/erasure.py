"""Helpers for the tests of erasure."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random
from subprocess import run
from typing import Final

import apsw

from shoal.node.node import Node
from shoal.types import ANY_VERSION, NewEvent
from tests.support.waiting import eventually

SECRET: Final = "ada@example.org"


def holders(directory: Path, text: str = SECRET) -> list[str]:
    """Return the files that contain `text`. Another process reads them, so that SQLite keeps its locks."""
    found = run(["grep", "-rlaF", text, "."], cwd=directory, capture_output=True, text=True, check=False)
    return sorted(found.stdout.split())


async def fill(node: Node, rounds: int = 40, store: str = "main", seed: int = 1) -> None:
    """Interleave the streams `person` and `kept`, with rows of all sizes. Only `person` has the secret."""
    random, main = Random(seed), node.store(store)
    for number in range(rounds):
        for stream, text in (("person", SECRET), ("kept", "nothing private")):
            data = [{"text": text * random.choice((1, 1, 9, 70, 300, 700))} for _ in range(3)]
            events = [NewEvent("wrote", each, metadata={"by": text}) for each in data]
            await main.streams.append(stream, ANY_VERSION, events)
            if number % 8 == 0:
                await main.snapshots.save(stream, number, data[0])


async def erased(node: Node) -> None:
    """Wait until the node has erased everything of which it knows."""
    await eventually(lambda: node.failed.done() or not node.jobs.erasure.is_pending)
    assert not node.failed.done(), node.failed.exception()


async def erased_everywhere(node: Node) -> None:
    """Wait until the node has also erased its archives."""
    await erased(node)
    await eventually(lambda: node.failed.done() or not node.jobs.archive_erasure.pending)
    assert not node.failed.done(), node.failed.exception()


def hashes_of(data_dir: Path, stream_id: str = "person") -> list[bytes]:
    """Return the chain hashes that a stopped node has of a stream of its only store."""
    (path,) = data_dir.glob("db/g*/*-*.db")
    sql = (
        "SELECT e.chain FROM event e JOIN stream s ON s.id = e.stream WHERE name = ?1 UNION "
        "SELECT d.chain FROM deletion d JOIN stream s ON s.id = d.stream WHERE name = ?1 UNION "
        "SELECT chain FROM stream WHERE name = ?1"
    )
    with closing(apsw.Connection(str(path))) as connection:
        return [chain for (chain,) in connection.execute(sql, (stream_id,))]


def holders_of_bytes(directory: Path, wanted: list[bytes]) -> list[Path]:
    """Return the files of stopped nodes that contain any of `wanted`."""
    contents = ((path, path.read_bytes()) for path in sorted(directory.rglob("*")) if path.is_file())
    return [path for path, content in contents if any(each in content for each in wanted)]
