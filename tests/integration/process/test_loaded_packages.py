"""Which of shoal's packages a program loads that only appends and reads."""

from __future__ import annotations

import asyncio
import sys

from tests.support.fixtures.http_node import running_node

PROGRAM = """
import asyncio, sys
import shoal

async def main(place):
    async with shoal.connect(place) if "://" in place else shoal.open(data_dir=place) as store:
        await store.streams.append("a", shoal.ANY_VERSION, [shoal.NewEvent("t", {})])
        assert len(await store.streams.read("a")) == 1

asyncio.run(main(sys.argv[1]))
print(*sys.modules)
"""
SERVER = ("http", "node", "raft", "storage", "store.pipeline", "store.reads", "store.state", "store.streams")


async def modules_loaded(place: str) -> set[str]:
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-c", PROGRAM, place, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await program.communicate()
    assert program.returncode == 0
    return set(output.decode().split())


async def test_a_client_loads_nothing_of_the_server(tmp_path):
    async with running_node(tmp_path / "data") as node:
        loaded = await modules_loaded(node.url)
    assert not {f"shoal.{name}" for name in SERVER} & loaded
    assert "shoal.client" in loaded


async def test_an_embedded_store_loads_no_network_feature_projection_or_consumer(tmp_path):
    loaded = await modules_loaded(str(tmp_path / "data"))
    assert not {f"shoal.{name}" for name in ("client", "cluster", "features", "http", "peers")} & loaded
    assert not {"shoal.store.api.projections.runner", "shoal.store.consumer.consumer"} & loaded
    assert "shoal.node" in loaded
