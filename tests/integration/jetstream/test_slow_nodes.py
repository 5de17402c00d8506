"""One node that stays slow must not hold up the others, and must not look healthy."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import pytest

from shoal.cluster import member_progress
from shoal.observe.cluster_findings import of_own_view
from shoal.observe.cluster_view import Cluster
from shoal.storage.engine import writer
from shoal.store.pipeline import sequencer
from shoal_host.lab.proxy import Direction, Proxy
from tests.support.servers.jetstream_cluster import Replica, jetstream_cluster
from tests.support.servers.nats import shared_nats
from tests.support.waiting import containing, eventually

pytestmark = pytest.mark.slow


@contextmanager
def hanging_writer(replica: Replica) -> Iterator[None]:
    released = threading.Event()
    replica.node.node._threads.writer.submit(released.wait)
    try:
        yield
    finally:
        released.set()


async def test_a_leader_with_a_slow_link_gives_way(tmp_path: Path) -> None:
    server, link = urlsplit(shared_nats().urls[0]), Direction()
    proxy = Proxy(server.hostname, server.port, link, link)
    await proxy.start()
    try:
        async with jetstream_cluster(tmp_path) as cluster:
            slow = await cluster.start("slow", **{"nats.servers": [f"nats://{proxy.address}"]})
            quick = await cluster.start("quick")
            assert slow.node.node.leads
            link.delay_s = 0.35  # Its heartbeats are never missed for long enough to cause an election.
            await eventually(lambda: quick.node.node.leads)
            await quick.append(1)
            link.heal()
    finally:
        await proxy.close()


async def test_a_leader_whose_databases_hang_gives_way_and_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sequencer, "BACKLOG_HIGH", 10)
    monkeypatch.setattr(writer, "BACKLOG_LOW", 5)
    monkeypatch.setattr(member_progress, "STALLED_MS", 500)
    async with jetstream_cluster(tmp_path) as cluster:
        stuck, healthy = await cluster.grow(2)
        with hanging_writer(stuck):

            async def appends_as_the_leader() -> bool:
                reply = await healthy.http.append("s", *range(20))
                return reply.status == 201 and healthy.node.node.leads

            async def findings() -> str:
                view = msgspec.convert((await healthy.http.call("GET", "/v1/cluster")).json, Cluster)
                return " ".join(finding.what for finding in of_own_view(view))

            await eventually(appends_as_the_leader)
            await eventually(findings, containing("n1 makes no progress"))
            assert healthy.node.stats()["quorum_margin"] == 0
        await eventually(lambda: healthy.node.stats()["quorum_margin"] == 1)
