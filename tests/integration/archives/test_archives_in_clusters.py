"""Archives over HTTP, in a cluster whose nodes each have their own disk."""

from __future__ import annotations

from pathlib import Path

import pytest

import shoal
from shoal.errors import InvalidRequest
from shoal.storage.disk.marked import MARKER
from shoal.types import ANY_VERSION
from tests.support.archives import archived, disk
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.nodes import events
from tests.support.waiting import equal_to, eventually


async def test_every_node_needs_the_archive_and_a_new_leader_continues_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = disk(tmp_path / "one"), disk(tmp_path / "two")
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        first = await cluster.grow(2, archives=[f"usb={one}", f"nas={one}"])
        await cluster.stop("n2")
        second = await cluster.start("n2", archives=[f"usb={two}"])
        await cluster.ready("n2")
        await cluster.restore_leader("n1")
        await eventually(first.node.members.archives, equal_to({"n2": ("usb",)}))
        async with shoal.connect(first.http.url) as store:
            with pytest.raises(InvalidRequest, match="missing on n2"):
                await store.retention.set("s", max_count=5, archive="nas")
            await store.streams.append("s", ANY_VERSION, events(20))
            stored = await store.streams.read("s")
            assert (await store.retention.set("s", max_count=20, archive="usb")).archive == "usb"
            assert [each.archive for each in await store.retention.list()] == ["usb"]
            await store.streams.scavenge("s", before_version=8, require_snapshot=False)
            await cluster.restore_leader("n2")
            await store.retention.set("s", max_count=5, archive="usb")
            await second.node.node.store("main").retention.enforce()
            kept = archived(one, two) + await store.streams.read("s", allow_removed=True)
            assert [event.event_id for event in kept] == [event.event_id for event in stored]
            assert [event.version for event in archived(two)] == [*range(8, 15)]
        (one / MARKER).unlink()
        (problem,) = (await first.http.call("GET", "/v1/health")).json["problems"]
        assert problem.count("not mounted") == 2
