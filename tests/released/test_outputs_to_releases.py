"""Tests that an output connector holds back its events while the receiving node runs a release without connectors.

Sending resumes once that node is updated and its feature level is confirmed.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.features.connectors.outputs import engine
from shoal.model.machine.feature_levels import CONNECTORS, LATEST_LEVEL
from shoal.model.receipts import PROGRESS, RECEIPTS
from tests.support.fakes.output_target import set_output, until_status
from tests.support.fixtures.http_node import running_node
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of
from tests.support.released.data import commits_below, commits_from


@pytest.mark.soak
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
async def test_an_output_sends_to_a_release_that_has_connectors(release: Path, tmp_path: Path) -> None:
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
        assert (
            RECEIPTS not in (await target.call("POST", "/v1/copies", {"events": []}, headers=claim)).headers
        )
        assert (await target.call("POST", "/v1/cluster/confirm", {"level": LATEST_LEVEL})).status == 200
        assert RECEIPTS in (await target.call("POST", "/v1/copies", {"events": []}, headers=claim)).headers
