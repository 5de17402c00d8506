"""A projection outlasts the loss of a whole cluster, which is restored and grown again by the manual's steps."""

from __future__ import annotations

import asyncio
import json
import shutil

import pytest

import shoal
from tests.e2e.test_invitations import Boards, boards  # noqa: F401 - a fixture
from tests.support.ledger import book, ledger, seen
from tests.support.restored_ledger import assert_continues, assert_refused, with_a_past

pytestmark = pytest.mark.slow

NAMES = ("one", "two", "three")


async def grow(cluster: Boards) -> None:
    await cluster.join("two", *await cluster.invite("two --data-dir one", first=True))
    assert "1 may fail" in await cluster.join("three", *await cluster.invite("three --data-dir one"))


def connect(cluster: Boards, name: str):
    return shoal.connect(f"http://{cluster.listen[name]}", token=cluster.token, timeout_ms=60_000)


async def test_tables_continue_on_the_members_that_join_a_restored_cluster(boards: Boards) -> None:  # noqa: F811 - the fixture
    first, second, ahead = ledger(), ledger(), ledger()
    (boards.root / "disk").mkdir()
    await boards.begin()
    await grow(boards)
    await boards.run(f"backup disk {boards.at('two')}")
    async with connect(boards, "three") as store:
        applied = await with_a_past(store, first, second)
        await boards.run(f"backup disk {boards.at('three')}")
        await book(store)
        await store.project(ahead)
    for name in NAMES:
        await boards.kill(name)
        await asyncio.to_thread(shutil.rmtree, boards.root / name)

    boards.token = json.loads(await boards.run("restore disk --data-dir one --node-id one --json"))[
        "admin_token"
    ]
    await boards.start("one")
    await grow(boards)
    async with connect(boards, "three") as store:
        await assert_continues(store, first, applied)
        await assert_refused(store, ahead, "Restore a later backup")
    await boards.kill("one")
    async with connect(boards, "two") as store:
        await assert_continues(store, second, await seen(first))
