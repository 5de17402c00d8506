"""Tests that backup and restore can move a store from a standalone node to JetStream mode, and back."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.backup_directories import content_of, one_round
from tests.support.servers.nats import nats_servers, shared_nats

pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")

from shoal.errors import ConfigError, Unavailable
from shoal.jetstream import restore as restore_module
from shoal.jetstream.copies import recorded_copies
from shoal.jetstream.restore import restore_log
from shoal.jetstream.streams import stream_state
from shoal.node.node import Dependencies
from shoal.storage.transfer.backup_file import BackupFile
from shoal.types import ANY_VERSION
from tests.support.fixtures.backups import back_up, fill, restored
from tests.support.fixtures.cli import run
from tests.support.fixtures.nodes import commit, events, everything, opened, small
from tests.support.jetstream_copies import Log, new_log


@pytest.fixture
async def log(tmp_path: Path) -> AsyncIterator[Log]:
    async with new_log(shared_nats().urls, tmp_path) as made:
        yield made


async def board_backup(directory: Path) -> tuple[BackupFile, dict[str, Any]]:
    async with opened(small(directory / "board")) as board:
        await fill(board)
        return await back_up(board, directory / "board.shoal"), await everything(board)


async def restore(log: Log, backup: BackupFile) -> None:
    await restore_log([backup], log.config("restore"), Dependencies(), lambda _: None)


@pytest.mark.slow
async def test_a_store_moves_to_jetstream_and_back_with_a_new_history_each_time(
    log: Log, tmp_path: Path
) -> None:
    async with opened(small(tmp_path / "board")) as board:
        await fill(board)
        whole = await back_up(board, tmp_path / "whole")
        await board.store("main").streams.append("a", ANY_VERSION, events(2))
        await back_up(board, tmp_path / "increment", whole)
        content, first_history = await everything(board), board.store("main").history

    files = [str(tmp_path / name) for name in ("whole", "increment")]
    result = await asyncio.to_thread(
        run, "restore", *files, *shared_nats().options, "--cluster-id", log.cluster_id
    )
    assert result.exit_code == 0, result.output
    assert "shoal tokens create" in result.output
    async with log.node("a") as node:
        assert await everything(node) == content
        await node.store("main").streams.append("a", ANY_VERSION, events(1))
        assert node.store("main").head == content["main"]["head"] + 1
        second_history = node.store("main").history
        await log.copies(node).make()
    async with log.node("b") as node:
        assert node.store("main").history == second_history
        content, backup = await everything(node), await back_up(node, tmp_path / "back")

    async with opened(await restored([backup], tmp_path / "board-again")) as board:
        assert await everything(board) == content
        assert len({first_history, second_history, board.store("main").history}) == 3


@pytest.mark.slow
async def test_two_restores_of_one_backup_have_different_histories(log: Log, tmp_path: Path) -> None:
    backup, _ = await board_backup(tmp_path)
    async with new_log(shared_nats().urls, tmp_path) as other:
        for each in (log, other):
            await restore(each, backup)
        (first,), (second,) = [await recorded_copies(each.connection) for each in (log, other)]
    assert first.state.configuration != second.state.configuration


@pytest.mark.slow
async def test_a_log_that_is_in_use_is_left_untouched(log: Log, tmp_path: Path) -> None:
    backup, _ = await board_backup(tmp_path)
    async with log.node("a"):
        with pytest.raises(ConfigError, match="not empty: choose another --cluster-id"):
            await restore(log, backup)
    assert (await stream_state(log.connection)).first_seq == 1
    assert await log.folders() == set()


@pytest.mark.slow
async def test_no_node_starts_on_an_interrupted_restore_and_it_can_be_run_again(
    log: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lost(*_: object) -> None:
        raise Unavailable("the connection broke")

    backup, content = await board_backup(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(restore_module, "publish", lost)
        with pytest.raises(Unavailable, match="broke"):
            await restore(log, backup)
    with pytest.raises(Unavailable, match="`shoal restore` was interrupted"):
        async with log.node("a"):
            pass
    await restore(log, backup)
    assert len(await log.folders()) == 1
    with pytest.raises(ConfigError, match="not empty"):
        await restore(log, backup)
    async with log.node("a") as node:
        assert await everything(node) == content


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ((), "either --data-dir or --nats"),
        (("--data-dir", "new", "--nats", "127.0.0.1:1"), "either --data-dir or --nats"),
        (("--data-dir", "new", "--nats-credentials", "file"), "need --nats"),
        (("--nats", "127.0.0.1:1", "--node-id", "a"), "creates no node"),
    ],
)
def test_options_that_do_not_fit_together_are_refused(options: tuple[str, ...], message: str) -> None:
    result = run("restore", __file__, *options)
    assert (result.exit_code, message in result.output) == (2, True)


@pytest.mark.slow
async def test_a_restored_log_survives_the_kill_of_all_three_servers(tmp_path: Path) -> None:
    backup, content = await board_backup(tmp_path)
    with nats_servers(tmp_path / "nats", 3) as servers:
        async with new_log(servers.urls, tmp_path) as log:
            command = (
                "restore",
                str(backup.path),
                *servers.options,
                "--cluster-id",
                log.cluster_id,
                "--json",
            )
            result = await asyncio.to_thread(run, *command)
            assert result.exit_code == 0, result.output
            assert json.loads(result.stdout)["cluster_id"] == log.cluster_id
            servers.kill()
            servers.start()
            await asyncio.to_thread(servers.wait_ready)
            async with log.node("a") as node:
                assert await everything(node) == content
                await node.store("main").streams.append("a", ANY_VERSION, events(1))


@pytest.mark.slow
async def test_a_directory_is_restored_to_jetstream_and_continued_there(log: Log, tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    async with opened(small(tmp_path / "board")) as board:
        await one_round(board, disk)
        await board.store("main").streams.append("a", ANY_VERSION, events(2))
        await one_round(board, disk)
        content = await everything(board)
    result = await asyncio.to_thread(
        run, "restore", str(disk), *shared_nats().options, "--cluster-id", log.cluster_id
    )
    assert result.exit_code == 0, result.output
    async with log.node("a") as node:
        assert await everything(node) == content
        await one_round(node, disk)
        await node.store("main").streams.append("a", ANY_VERSION, events(1))
        assert "round" in await one_round(node, disk)
        (folder,) = await asyncio.to_thread(list, disk.glob("*-from-1"))
        assert await content_of(folder) == await content_of(disk) == await everything(node)
        cache = node.config.data_dir
    (cache / "CACHE").unlink()
    async with opened(small(cache)) as alone:
        await alone.store("main").streams.append("a", ANY_VERSION, events(1))
        await commit(alone)
        await one_round(alone, disk)
        assert await asyncio.to_thread(list, disk.glob("*-from-2"))
        assert await content_of(disk) == await everything(alone)
