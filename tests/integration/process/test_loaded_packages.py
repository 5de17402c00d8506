"""Which of shoal's packages a program loads that uses a store."""

from __future__ import annotations

import asyncio
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.fixtures.http_node import running_node
from tools.manual import DOCS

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
SESSION = """
import asyncio, sys
import shoal

async def main(place):
    async with shoal.open(data_dir=place) as store:
        for _ in range(6):
            await store.streams.append("a", shoal.ANY_VERSION, [shoal.NewEvent("t", {"n": 1})] * 1_000)
        await store.snapshots.save("a", 5, {"n": 1})
        await store.aggregate("a")
        await store.subscriptions.create("all", None, "s")
        async with store.subscriptions.subscribe("all", None, "s") as consumer:
            await store.streams.append("b", shoal.ANY_VERSION, [shoal.NewEvent("t", {})])
            await consumer.ack(await anext(aiter(consumer)))
        await store.subscriptions.unsubscribe("s")
        await store.streams.scavenge("a", keep_versions=5_500, require_snapshot=False, force=True)
    async with shoal.open(data_dir=place) as store:
        series = await store.series("a", "n", increase=True)
        assert sum(point.count for point in series.points) == 5_500
        await store.streams.delete("a", hard=True)

asyncio.run(main(sys.argv[1]))
print(*sys.modules)
"""
SERVER = ("http", "node", "raft", "storage", "store.pipeline", "store.reads", "store.state", "store.streams")


async def modules_loaded(place: str, source: str = PROGRAM) -> set[str]:
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-c", source, place, stdout=asyncio.subprocess.PIPE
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


async def test_a_session_with_an_embedded_store_loads_nothing_about_sensors(tmp_path):
    loaded = await modules_loaded(str(tmp_path / "data"), SESSION)
    assert "shoal.storage.series.summaries" in loaded
    assert "shoal.sensors" not in loaded


def size_of(modules: set[str]) -> list[int]:
    files = [Path(find_spec(name).origin) for name in modules if name.partition(".")[0] == "shoal"]
    return [len(files), sum(each.read_bytes().count(b"\n") for each in files)]


def stated_size() -> list[int]:
    page = (DOCS / "design/architecture.md").read_text()
    found = re.search(r"about (\d+) modules with ([\d,]+) lines", page)
    return [int(each.replace(",", "")) for each in found.groups()]


async def test_the_architecture_states_the_size_of_the_core(tmp_path):
    loaded = await modules_loaded(str(tmp_path / "data"))
    assert await asyncio.to_thread(size_of, loaded) == pytest.approx(
        await asyncio.to_thread(stated_size), rel=0.03
    )
