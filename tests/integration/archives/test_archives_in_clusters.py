"""Archives over HTTP, in a cluster whose nodes each have their own disk."""

from __future__ import annotations

from pathlib import Path

import pytest

import shoal
from shoal.errors import InvalidRequest
from shoal.storage.disk.marked import MARKER
from shoal.types import ANY_VERSION
from tests.support.archives import archive_some, archived, disk, folders_with
from tests.support.erasure import erased_everywhere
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


@pytest.mark.slow
async def test_each_member_erases_its_archives_even_if_it_was_down_and_gets_a_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared, own = disk(tmp_path / "shared"), disk(tmp_path / "own")
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        first = await cluster.grow(3, archives=[f"nas={shared}"])
        await cluster.stop("n3")
        settings = {"archives": [f"nas={shared}", f"usb={own}"]}
        third = await cluster.start("n3", **settings)
        await cluster.ready("n3")
        await cluster.restore_leader("n3")
        for name in ("nas", "usb"):
            await archive_some(third.node.node.store("main"), archive=name)
        await cluster.restore_leader("n1")
        await cluster.stop("n3")
        assert (await first.http.call("GET", "/v1/info")).json["node"]["archives"] == ["nas", "usb"]
        assert (await cluster.up["n2"].http.call("DELETE", "/v1/streams/s?hard=true")).status == 204
        await eventually(lambda: folders_with(shared), equal_to([]))
        for member in cluster.up.values():
            await erased_everywhere(member.node.node)
        assert folders_with(own)
        returned = await cluster.start("n3", **settings)
        await eventually(returned.shoald.must_reopen.is_set)  # it has received a copy of the databases
        await cluster.stop("n3")
        await cluster.start("n3", **settings)
        await eventually(lambda: folders_with(own), equal_to([]))


@pytest.mark.slow
async def test_a_recovered_cluster_erases_the_folder_of_its_former_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usb = disk(tmp_path / "usb")
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        last = await cluster.grow(2, archives=[f"usb={usb}"])
        await cluster.restore_leader("n1")
        await archive_some(last.node.node.store("main"))
        await cluster.stop("n2")
        await eventually(lambda: last.node.members.margin < 0 and last.node._driver.leader is None)
        await last.change("recover", node_id="n1", cluster_id="reef")
        await cluster.stop("n1")
        last = await cluster.start("n1", archives=[f"usb={usb}"])
        await cluster.ready("n1")
        await archive_some(last.node.node.store("main"))
        assert len(folders_with(usb)) == 2
        await last.node.node.store("main").streams.delete("s", hard=True)
        await erased_everywhere(last.node.node)
    assert folders_with(usb) == []
