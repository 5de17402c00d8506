"""Tests that a hard-deleted stream leaves the nodes' caches, and NATS after two new copies."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.servers.nats import shared_nats

pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")

from shoal.jetstream import copies as copies_module
from shoal.jetstream.streams import get_message
from shoal.node import erasure
from tests.support.erasure import SECRET, erased, fill, holders
from tests.support.jetstream_copies import Log, new_log


async def is_in_nats(log: Log) -> bool:
    names = log.connection.names
    for stream in (names.stream, names.bucket_stream):
        sequence = 0
        while found := await get_message(log.connection, stream, sequence + 1, ">"):
            sequence = found[0]
            if SECRET.encode() in found[1]:
                return True
    return False


@pytest.mark.slow
async def test_the_leader_replaces_both_copies_and_purges_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasure, "GATHER_S", 0.01)
    monkeypatch.setattr(copies_module, "PAUSE_FACTOR", 0)
    async with new_log(shared_nats().urls, tmp_path) as log:
        async with log.node("a") as node, log.node("b", leads=False) as follower:
            copies = log.copies(node)
            await fill(node, 5)
            await copies.make()
            await node.store("main").streams.delete("person", hard=True)
            await follower.sequencer.wait_applied(node.consensus.commit_index, 20_000)
            await erased(node)
            await erased(follower)
            assert holders(tmp_path) == []
            for _ in range(2):
                assert await is_in_nats(log)
                assert "erasure is pending" in copies.findings[0].what
                assert await copies.poll()
            assert not await is_in_nats(log)
            assert not await copies.poll()
            assert copies.findings == []
        for name in ("a", "new"):
            async with log.node(name) as node:
                assert len(await node.store("main").streams.read("kept")) == 15
        assert holders(tmp_path) == []
