"""Tables continue when their store moves to JetStream, and back."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.servers.nats import shared_nats

pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")

from tests.support.backup_directories import one_round
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.nodes import opened, small
from tests.support.jetstream_copies import new_log
from tests.support.ledger import book, ledger, seen
from tests.support.restored_ledger import assert_continues, assert_refused, command, with_a_past


@pytest.mark.slow
async def test_tables_continue_on_each_node_of_a_restored_log_and_after_the_move_back(tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    first, second, dormant, ahead = (ledger() for _ in range(4))
    async with opened(small(tmp_path / "board")) as board:
        store = board.store("main")
        await one_round(board, disk)
        applied = await with_a_past(store, first, second, dormant)
        assert await one_round(board, disk) == ["round"]
        await book(store)
        await store.project(ahead)
    async with new_log(shared_nats().urls, tmp_path) as log:
        await command("restore", disk, *shared_nats().options, "--cluster-id", log.cluster_id)
        async with log.node("a") as node:
            await assert_continues(node.store("main"), first, applied)
            await assert_refused(node.store("main"), ahead, "Restore a later backup")
            await log.copies(node).make()
        async with log.node("b") as node:
            await assert_continues(node.store("main"), second, await seen(first))
            backup = await back_up(node, tmp_path / "back")
    async with opened(await restored([backup], tmp_path / "board-again")) as board:
        await assert_continues(board.store("main"), dormant, await seen(second))
        await assert_continues(board.store("main"), first, await seen(dormant))
