"""A recovery may lose events, so tables do not continue after one."""

from __future__ import annotations

from pathlib import Path

import pytest

import shoal
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.ledger import ledger
from tests.support.restored_ledger import assert_refused, command, with_a_past
from tests.support.waiting import eventually


@pytest.mark.slow
async def test_tables_are_refused_after_a_recovery_and_after_a_restore_of_its_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        last = await cluster.grow(2)
        async with shoal.connect(last.http.url) as store:
            await with_a_past(store, projection := ledger())
        await cluster.stop("n2")
        await eventually(lambda: last.node.members.margin < 0 and last.node._driver.leader is None)
        await last.change("recover", node_id="n1", cluster_id="reef")
        await cluster.stop("n1")
        last = await cluster.start("n1")
        await cluster.ready("n1")
        async with shoal.connect(last.http.url) as store:
            await assert_refused(store, projection, "restored, recovered or replaced")
        await command("backup", tmp_path / "backup", "--url", last.http.url)
    await command("restore", tmp_path / "backup", "--data-dir", tmp_path / "moved")
    async with shoal.open(data_dir=tmp_path / "moved") as store:
        await assert_refused(store, projection, "restored, recovered or replaced")
