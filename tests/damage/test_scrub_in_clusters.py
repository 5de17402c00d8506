"""The background check of a member or a JetStream cache finds a changed byte, and the node repairs itself."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from shoal.node import scrub
from shoal.types import ANY_VERSION, NewEvent
from tests.damage.worn_store import database_of
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.nodes import commit, events
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow
SMALL = {"storage.segment_bytes": 2**16}


def change_a_byte(data_dir: Path) -> None:
    content = database_of(data_dir).read_bytes()
    assert b"celsius=19" in content
    database_of(data_dir).write_bytes(content.replace(b"celsius=19", b"celsius=79"))


@pytest.mark.parametrize("victim", ["n1", "n3"])
@pytest.mark.parametrize("mode", ["cluster", "jetstream"])
async def test_a_changed_byte_is_found_and_repaired(tmp_path, monkeypatch, mode, victim):
    async with (
        in_process_cluster(tmp_path, monkeypatch)
        if mode == "cluster"
        else jetstream_cluster(tmp_path) as cluster
    ):
        await cluster.grow(3, **SMALL)
        streams, node = cluster.up["n1"].node.node.store("main").streams, cluster.up[victim].node.node
        await streams.append("s", ANY_VERSION, [NewEvent("t", "celsius=19")])
        # The node's own journal must not suffice for the repair.
        async with asyncio.timeout(30):
            while node._journal.first_index == 1:
                await streams.append("pad", ANY_VERSION, events(1, size=20_000))
                await commit(node)
        await cluster.stop(victim)
        await asyncio.to_thread(change_a_byte, tmp_path / victim)

        with monkeypatch.context() as patched:
            patched.setattr(scrub, "START_S", 1.0)
            member = (await cluster.start(victim, **SMALL)).node
            # A member keeps working until it has a copy, and `shoald` then opens it again. A cache is filled again.
            await eventually(member.must_reopen.is_set if mode == "cluster" else member.node.failed.done)
        assert member.node.failed.done() == (mode == "jetstream")
        assert "position 1 cannot be read" in member.node.info()["damage"][0]
        await cluster.stop(victim)

        repaired = await cluster.start(victim, **SMALL)
        await eventually(lambda: repaired.node.why_unavailable() is None)
        read = await repaired.http.call("GET", "/v1/streams/s?consistency=local")
        assert [event["data"] for event in read.json["events"]] == ["celsius=19"]
        assert (await repaired.http.call("POST", "/v1/verify")).json["ok"]
