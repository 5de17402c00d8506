"""A fork that an earlier release has noticed is still reported after an update."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.fixtures.http_node import running_node
from tests.support.released import data as kept
from tests.support.waiting import containing, eventually


@pytest.mark.parametrize("commit", kept.commits_from(7), scope="session")
async def test_a_fork_that_a_release_found_is_reported_without_the_backups(commit, tmp_path):
    data_dir = await asyncio.to_thread(kept.unpack, commit, kept.FORKED, tmp_path / "data")
    async with running_node(data_dir) as node:

        async def findings():
            return [each["kind"] for each in (await node.call("GET", "/v1/health")).json["findings"]]

        await eventually(findings, containing("history-forked"))
        events = (await node.call("GET", "/v1/streams/orders")).json["events"]
        assert [event["data"] for event in events] == ["early", "new"]
