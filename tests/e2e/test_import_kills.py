"""`kill -9` during an import into three real nodes: no append is torn, and all members end with the same copy."""

from __future__ import annotations

import asyncio
import os
from asyncio.subprocess import PIPE
from collections import Counter
from contextlib import ExitStack
from functools import partial

import pytest

from shoal_host.local.cluster_layout import places_on_free_ports
from tests.support.imported_shop import SHOAL, STREAMS, TRANSFER_EVENTS, answers_at, command, exported_shop
from tests.support.processes.shoald import BlockingNode, clean_environ
from tests.support.waiting import equal_to, eventually

pytestmark = pytest.mark.slow

# A member commits nothing to its database by itself, so that a restart replays its journal.
CONFIG = "[storage]\ncommit_interval_ms = 3_600_000\ncommit_rows = 100_000\nsegment_bytes = 65_536\n"


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    return exported_shop(tmp_path_factory.mktemp("shop"), transfers=250)


@pytest.fixture
def nodes(tmp_path):
    """Three running members, and a node that is not started and may join them."""
    places = places_on_free_ports(tmp_path, "abcd")
    made = [*(BlockingNode(place, places[:3]) for place in places[:3]), BlockingNode(places[3], places)]
    made[3].found_no_cluster()
    made[3].address = places[3].peer_listen
    (config := tmp_path / "node.toml").write_text(CONFIG)
    for node in made:
        node._command += ["--config", str(config)]
    with ExitStack() as stack:
        stack.callback(lambda: [node.kill() for node in made if hasattr(node, "process")])
        for node in made[:3]:
            node.start()
        yield made


async def get(node, path):
    """Repeat a read until the node can serve it."""
    return await eventually(lambda: asyncio.to_thread(node.call, "GET", path), ignoring=OSError)


async def local_order(node):
    events = (await get(node, "/v1/events?limit=10000&consistency=local"))["events"]
    # The events that were stored together share their timestamp.
    together = Counter(it["epoch_us"] for it in events if it["stream_id"].startswith("account-"))
    assert not any(count % TRANSFER_EVENTS for count in together.values()), "an append is torn"
    order = [(it["stream_id"], it["version"], it["event_id"], it["data"]) for it in events]
    return [each for each in order if each[0] in STREAMS]


async def local_streams(node):
    """The streams with their beginnings and positions, as this member has them."""
    return [await get(node, f"/v1/streams/{name}?limit=3&consistency=local") for name in STREAMS]


async def require_copies(members, shop):
    assert await answers_at(members[-1].url) == shop.answers
    for node in members:
        await eventually(partial(local_order, node), equal_to(shop.answers["order"]))
        assert await local_streams(node) == await local_streams(members[0])


async def kill_during_import(members, shop, victim, pipe):
    """Feed the command through a pipe, so that it cannot end before the kill."""
    os.mkfifo(pipe)
    urls = [part for node in members for part in ("--url", node.url)]
    process = await asyncio.create_subprocess_exec(
        *SHOAL, "import", pipe, *urls, stdout=PIPE, stderr=PIPE, env=clean_environ()
    )
    try:
        content = await asyncio.to_thread(shop.file.read_bytes)
        cuts = [len(content) * tenths // 10 for tenths in (5, 9)]
        with await asyncio.to_thread(pipe.open, "wb", buffering=0) as file:
            await asyncio.to_thread(file.write, content[: cuts[0]])
            await eventually(lambda: local_order(members[0]))
            leader = (await get(members[0], "/v1/cluster"))["leader"]
            node = next(each for each in members if (each.name == leader) == (victim == "leader"))
            await asyncio.to_thread(file.write, content[cuts[0] : cuts[1]])
            if victim == "command":
                process.kill()
            else:
                await asyncio.to_thread(node.kill)
                await asyncio.to_thread(file.write, content[cuts[1] :])
        _, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
    if victim != "command":
        assert process.returncode == 0, errors
        await asyncio.to_thread(node.start)


@pytest.mark.parametrize("victim", ["leader", "follower", "command"])
async def test_all_members_have_the_same_copy_after_a_kill_and_a_repeat(shop, nodes, tmp_path, victim):
    members = nodes[:3]
    await get(members[0], "/v1/streams?consistency=linearizable")
    await kill_during_import(members, shop, victim, tmp_path / "pipe.jsonl")
    for node in members:
        order = await local_order(node)
        assert order == shop.answers["order"][: len(order)]
    repeat = await command("import", shop.file, "--url", members[0].url)
    assert repeat["stored"] + repeat["already_there"] == len(shop.answers["order"])
    assert (repeat["stored"] > 0, repeat["already_there"] > 0) == (victim == "command", True)
    await require_copies(members, shop)
    for node in members:
        await asyncio.to_thread(node.kill)
    for node in members:
        checked = await command("verify", "--data-dir", node.data_dir)
        assert checked["ok"]
        assert checked["pending"]
        await asyncio.to_thread(node.start)
    await require_copies(members, shop)


async def test_a_later_member_gets_the_import_with_a_copy_of_the_database(shop, nodes, tmp_path):
    first, late = nodes[0], nodes[3]
    await get(first, "/v1/streams?consistency=linearizable")
    await command("import", shop.file, "--url", first.url)
    # An erasure drops the journals, so that the log cannot bring the new member up to date.
    await command("append", "erased", "t", "1", "--url", first.url)
    await command("delete", "erased", "--hard", "--yes", "--url", first.url)
    await eventually(
        lambda: [each for each in nodes if (each.data_dir / f"journal/{1:016}.seg").exists()], equal_to([])
    )
    await asyncio.to_thread(late.start)
    await asyncio.to_thread(first.call, "POST", "/v1/cluster/join", {"address": late.address})
    await eventually(partial(local_order, late), equal_to(shop.answers["order"]))
    await eventually(
        lambda: get(first, "/v1/cluster"),
        lambda view: {each["id"]: each["role"] for each in view["members"]}.get(late.name) == "follower",
    )
    await command("cluster", "transfer-leader", late.name, "--url", first.url)
    await require_copies(nodes, shop)
    for node in nodes:
        await asyncio.to_thread(node.kill)
        assert (await command("verify", "--data-dir", node.data_dir))["ok"]
