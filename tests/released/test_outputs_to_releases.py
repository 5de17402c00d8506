"""Tests that an output connector holds back its events while the receiving node runs a release without connectors.

Sending resumes once that node is updated and its feature level is confirmed. The receipts of a release stay valid.
"""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from pathlib import Path

import pytest

from shoal.features.connectors.outputs import engine
from shoal.model.machine.feature_levels import CONNECTORS, LATEST_LEVEL, RECEIPTS_KEPT
from shoal.model.receipts import PROGRESS, RECEIPTS
from shoal.storage.transfer.backup_file import BackupFile
from tests.released.test_alarms_of_releases import released_node
from tests.support.copied_sites import WAYS, copy_and_restore
from tests.support.fakes.output_target import set_output, until_status
from tests.support.fixtures.backups import restored
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.processes.shoald import Shoald
from tests.support.released import data as kept
from tests.support.released.build import environ_of
from tests.support.released.data import commits_below, commits_from
from tests.support.released.workload import Writer
from tests.support.sites import Board, hurry_and_forget, readings


@pytest.mark.slow_sampled
@pytest.mark.parametrize("commit", commits_below(CONNECTORS), scope="session")
async def test_an_output_waits_for_the_update_of_its_target(
    release: Path, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(engine, "SETUP_RETRY_S", 0.05)
    old = Shoald(tmp_path / "target", environ=environ_of(release))
    async with running_node(tmp_path / "source") as source:
        await source.append("a", 1, 2)
        try:
            await old.start()
            await set_output(source, f"shoal+{old.url}")
            assert "update it" in (await until_status(source, state="failing", lag=2, parked=0))["last_error"]
            await old.stop()
        finally:
            await old.close()
        async with running_node(old.data_dir, {"listen": f"127.0.0.1:{old.port}"}) as target:
            assert (
                "needs feature level 3" in (await source.call("POST", "/v1/outputs/out/test")).body.decode()
            )
            assert (await target.call("POST", "/v1/cluster/confirm", {"level": LATEST_LEVEL})).status == 200
            await until_status(source, lag=0, transferred=2)


@pytest.mark.slow
@pytest.mark.parametrize("commit", commits_from(CONNECTORS), scope="session")
async def test_an_output_sends_to_a_release_that_has_connectors(
    commit: str, release: Path, tmp_path: Path
) -> None:
    old = Shoald(tmp_path / "target", environ=environ_of(release))
    async with running_node(tmp_path / "source") as source:
        await source.append("a", 1, 2)
        try:
            await old.start()
            await set_output(source, f"shoal+{old.url}")
            await until_status(source, lag=0, transferred=2, parked=0, last_error=None)
        finally:
            await old.close()
    claim = {PROGRESS: "0123456789abcdef=1:2"}
    async with running_node(old.data_dir) as target:
        unconfirmed = await target.call("POST", "/v1/copies", {"events": []}, headers=claim)
        assert (RECEIPTS in unconfirmed.headers) == (kept.LEVELS[commit] >= RECEIPTS_KEPT)
        assert (await target.call("POST", "/v1/cluster/confirm", {"level": LATEST_LEVEL})).status == 200
        assert RECEIPTS in (await target.call("POST", "/v1/copies", {"events": []}, headers=claim)).headers


@pytest.mark.slow
@pytest.mark.parametrize("commit", commits_from(RECEIPTS_KEPT), scope="session")
@pytest.mark.parametrize("name", [kept.BOARD, kept.LOG])
async def test_the_receipts_that_a_release_saved_are_shown(commit: str, name: str, tmp_path: Path) -> None:
    recorded = await asyncio.to_thread(kept.read, commit, f"{name}.json")
    async with running_node(await asyncio.to_thread(kept.unpack, commit, name, tmp_path / "board")) as node:
        assert await Writer(node.session, node.url).receipts() == recorded["receipts"] is not None


async def refill(
    commit: str, folder: Path, *, site_runs: Path | None = None, centre_runs: Path | None = None
) -> None:
    """Restores the recorded centre, and checks that the recorded site sends it only the two events that it lacks."""

    def running(name: str, release: Path | None) -> AbstractAsyncContextManager[HttpNode]:
        return running_node(folder / name) if release is None else released_node(folder / name, release)

    await asyncio.to_thread(kept.unpack, commit, kept.SITES, folder)
    await restored([await asyncio.to_thread(BackupFile, folder / "centre.shoal")], folder / "centre")
    async with running("centre", centre_runs) as centre, running("site", site_runs) as site:
        assert await readings(centre) == [1, 2, 3, 4]
        await set_output(site, f"shoal+{centre.url}")
        status = await until_status(site, state="running", lag=0)
        assert await readings(centre) == [1, 2, 3, 4, 5, 6]
    assert (status["transferred"], status["warnings"]) == (2, [])


@pytest.mark.sampled
@pytest.mark.parametrize("commit", commits_from(RECEIPTS_KEPT), scope="session")
async def test_an_output_of_a_release_continues_from_the_receipt_in_a_backup(
    commit: str, tmp_path: Path
) -> None:
    await refill(commit, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("commit", commits_from(RECEIPTS_KEPT), scope="session")
@pytest.mark.parametrize("not_updated", ["site_runs", "centre_runs"])
async def test_a_receipt_counts_while_one_end_still_runs_the_release(
    commit: str, release: Path, not_updated: str, tmp_path: Path
) -> None:
    await refill(commit, tmp_path, **{not_updated: release})


@pytest.mark.slow
@pytest.mark.parametrize("commit", commits_from(RECEIPTS_KEPT), scope="session")
@pytest.mark.parametrize("way", WAYS)
async def test_a_centre_that_runs_a_release_keeps_two_copies_of_a_site_apart(
    release: Path, way: str, tmp_path: Path, monkeypatch
) -> None:
    hurry_and_forget(monkeypatch)
    async with (
        AsyncExitStack() as running,
        Board(tmp_path / "barn") as barn,
        Board(tmp_path / "shed") as shed,
    ):

        async def restore(backup: BackupFile) -> HttpNode:
            await running.aclose()
            await restored([backup], folder := tmp_path / f"centre-{backup.foot.index}")
            return await running.enter_async_context(released_node(folder, release))

        centre = await running.enter_async_context(released_node(tmp_path / "centre", release))
        await copy_and_restore(await barn.start(), shed, centre, restore, way)
