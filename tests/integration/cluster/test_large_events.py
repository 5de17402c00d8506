"""Tests for a single node that joins a cluster after storing events above the cluster's size limit."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.config import Config
from shoal.node.node import Node
from shoal.peers.frames import FRAME_BYTES_MAX
from shoal.types import ANY_VERSION, Limits, NewEvent
from tests.support.fixtures.cluster import in_process_cluster, voters
from tests.support.waiting import equal_to, eventually


@pytest.mark.slow
async def test_an_event_larger_than_a_frame_does_not_stop_a_new_member_from_catching_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        alone = Config(
            data_dir=cluster.directory / "n1",
            node_id="n1",
            cluster_id="reef",
            telemetry_handlers=(),
            limits=Limits(body_bytes=2**26, event_bytes=2**26),
        )
        async with await Node.open(alone) as node:
            for data in (bytes(FRAME_BYTES_MAX + 1), 2):
                await node.store("main").streams.append("s", ANY_VERSION, [NewEvent("e", data)])
        first = await cluster.start("n1", bootstrap_expect=1)
        await cluster.ready("n1")
        await cluster.start("n2", bootstrap_expect=0)
        await first.change("join", address=cluster.peer_address("n2"))
        await eventually(lambda: voters(first), equal_to(2))
        second = cluster.up["n2"]
        await eventually(lambda: second.node.monitor._applied() >= first.node.monitor._applied())
        page = await second.http.call("GET", "/v1/streams/s?from=1&consistency=local")
        assert [event["data"] for event in page.json["events"]] == [2]
