"""Tests which backups an older release can restore.

A backup keeps the feature level that it was taken at, so an older release can use it only if it supports that level.
"""

from __future__ import annotations

import asyncio
import lzma
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest

from shoal.config import Config
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.node.backups.restore import restore
from shoal.storage.dependencies import Dependencies
from shoal.storage.transfer.backup_file import BackupFile, encode_since
from shoal.storage.verify import verify
from tests.support.fixtures.cli import run
from tests.support.processes.shoald import Shoald
from tests.support.released import data as kept
from tests.support.released.build import environ_of
from tests.support.released.responses import Responses, get_all, lost
from tests.support.released.workload import Writer, readings

TIMEOUT_S = 30.0


@asynccontextmanager
async def running(data_dir: Path, release: Path | None = None) -> AsyncIterator[tuple[Shoald, Writer]]:
    """Runs a node on `data_dir`, and yields the node and a `Writer` that sends requests to it."""
    node = Shoald(data_dir, environ={**environ_of(release), "SHOAL_STORAGE_RESERVE_BYTES": "0"})
    async with aiohttp.ClientSession() as session:
        try:
            await node.start()
            yield node, Writer(session, node.url)
            assert await node.stop() == 0
        finally:
            await node.close()


async def back_up(
    node: Shoald, writer: Writer, path: Path, chain: list[BackupFile], paths: Iterable[str]
) -> Responses:
    """Takes a full backup if `chain` is empty, and an incremental backup otherwise.

    Returns the node's responses to GET requests for `paths`, made right after the backup.
    """
    query = f"?since={encode_since(chain[-1].since)}" if chain else ""
    async with writer.session.get(f"{node.url}/v1/backup{query}") as response:
        assert response.status == 200, await response.text()
        await asyncio.to_thread(path.write_bytes, await response.read())
    chain.append(await asyncio.to_thread(BackupFile, path))
    return await get_all(writer.session, node.url, paths)


async def restored(chain: Sequence[BackupFile], data_dir: Path) -> Path:
    """Restores the backup files into a data directory, and verifies the directory."""
    await asyncio.to_thread(restore, chain, Config(data_dir=data_dir), Dependencies(), lambda _: None)
    assert (await asyncio.to_thread(verify, data_dir)).problems == []
    return data_dir


@pytest.mark.sampled
@pytest.mark.parametrize(
    "backup", sorted(kept.FOLDER.glob(f"*/{kept.BACKUP}")), ids=lambda path: path.parent.name
)
async def test_the_backup_of_a_release_restores_all_its_recorded_data(backup: Path, tmp_path: Path) -> None:
    expected_responses = kept.read(backup.parent.name, "board.json")["answers"]
    del expected_responses["/v1/mp/devices"]  # backups leave out the keys of microcontrollers
    (tmp_path / "backup").write_bytes(lzma.decompress(backup.read_bytes()))
    chain = [await asyncio.to_thread(BackupFile, tmp_path / "backup")]
    async with running(await restored(chain, tmp_path / "board")) as (node, writer):
        assert (
            list(lost(expected_responses, await get_all(writer.session, node.url, expected_responses))) == []
        )


@pytest.mark.parametrize("commit", kept.commits_from(5), scope="session")
async def test_a_directory_of_backups_of_a_release_restores_all_its_data(commit: str, tmp_path: Path) -> None:
    backups, expected = (
        kept.unpack(commit, kept.BACKUPS, tmp_path / "backups"),
        kept.read(commit, "backups.json"),
    )
    done = await asyncio.to_thread(run, "restore", str(backups), "--data-dir", str(tmp_path / "board"))
    assert done.exit_code == 0, done.output
    async with running(tmp_path / "board") as (node, writer):
        assert list(lost(expected, await get_all(writer.session, node.url, expected))) == []


@pytest.mark.soak
async def test_a_release_starts_on_a_backup_from_before_a_confirmation(
    commit: str, release: Path, tmp_path: Path
) -> None:
    expected_responses = kept.read(commit, "board.json")["answers"]
    expected_responses.pop("/v1/mp/devices", None)  # Backups leave out the keys of microcontrollers.
    chain: list[BackupFile] = []
    async with running(kept.unpack(commit, kept.BOARD, tmp_path / "board")) as (node, writer):
        shown = await back_up(node, writer, tmp_path / "0", chain, expected_responses)
        assert list(lost(expected_responses, shown)) == []
        await writer.append("after", readings(700, 3))
        shown_before = await back_up(node, writer, tmp_path / "1", chain, expected_responses)
        await writer.call("POST", "cluster/confirm", {"level": LATEST_LEVEL})
        await writer.append("after", readings(703, 3))
        shown_after = await back_up(node, writer, tmp_path / "2", chain, expected_responses)

    before = await restored(chain[:2], tmp_path / "before")
    for packages in (release, None):
        async with running(before, packages) as (node, writer):
            shown = await get_all(writer.session, node.url, expected_responses)
            # The old release may lack some fields, but every field that it returns must match.
            assert list(lost(shown, shown_before)) == []
            assert (await writer.call("GET", "streams/after"))["version"] == 2
            await writer.append("after", readings(700, 3), 200)

    after = await restored(chain, tmp_path / "after")
    if kept.LEVELS[commit] < LATEST_LEVEL:
        refused = Shoald(after, environ=environ_of(release))
        await refused.launch()
        assert await asyncio.wait_for(refused.ended(), TIMEOUT_S) not in {None, 0}
        assert kept.TOO_NEW.search(refused.log)
    else:
        async with running(after, release) as (node, writer):
            assert list(lost(await get_all(writer.session, node.url, expected_responses), shown_after)) == []
    async with running(after) as (node, writer):
        shown = await get_all(writer.session, node.url, expected_responses)
        assert list(lost(shown_after, shown)) == []
        assert (await writer.call("GET", "streams/after"))["version"] == 5
        assert (await writer.call("GET", "cluster/level"))["confirmed"] == LATEST_LEVEL
