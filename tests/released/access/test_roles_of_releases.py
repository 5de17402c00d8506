"""The previous release's `read` tokens keep their rights, and that release meets no role that it cannot load."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.fixtures.tokens import add, bearer
from tests.support.released.build import environ_of
from tests.support.released.cluster import Member, cluster
from tests.support.released.nodes import released_node
from tests.support.waiting import equal_to, eventually

NEEDS_LEVEL = "a token that only reads needs feature level 10, but the data is at level 9"

pytestmark = pytest.mark.slow


async def shoal(release: Path | None, line: str, code: int = 0) -> Any:
    """Run the command of a release, or today's. Return its JSON."""
    command = [sys.executable, "-m", "shoal_host.cli", *line.split(), "--json"]
    done = await asyncio.to_thread(
        subprocess.run, command, env=environ_of(release), capture_output=True, text=True, check=False
    )
    assert done.returncode == code, done.stderr
    return done.stderr if code else json.loads(done.stdout)


async def rights(node: HttpNode, token: str) -> tuple[str | None, bool]:
    """The role that a node names for a token, and whether it lets the token pull."""
    role = (await node.call("GET", "/v1/access", headers=bearer(token))).json.get("role")
    pulled = await node.call("POST", "/v1/subscriptions/none/pull", {}, headers=bearer(token))
    return role, pulled.status == 404


async def test_a_single_node_goes_back_until_it_is_confirmed(tmp_path: Path, release: Path) -> None:
    data = tmp_path / "data"
    on_disk = f"tokens create --data-dir {data} --role"
    admin, former = [(await shoal(release, f"{on_disk} {role}"))["token"] for role in ("admin", "read")]
    consumers = [former]

    async def create_at_level_9(node: HttpNode) -> None:
        for create in (on_disk, f"tokens create --url {node.url} --token {admin} --role"):
            assert NEEDS_LEVEL in await shoal(None, f"{create} read", 2)
            consumers.append((await shoal(None, f"{create} consume"))["token"])
        listed = await shoal(release, f"tokens list --url {node.url} --token {admin}")
        assert [each["role"] for each in listed["tokens"]] == ["admin", *["read"] * len(consumers)]
        assert {await rights(node, each) for each in consumers} == {("read", True)}

    async with released_node(data) as node:
        await create_at_level_9(node)
    assert NEEDS_LEVEL in await shoal(None, f"{on_disk} read", 2)
    async with running_node(data) as node:
        await create_at_level_9(node)
        refused = await node.call("POST", "/v1/tokens", {"role": "read"}, headers=bearer(admin))
        assert NEEDS_LEVEL in refused.json["detail"]
        made = await shoal(None, f"tokens create --url {node.url} --token {admin} --role consume")
        await shoal(release, f"tokens revoke {made['id']} --url {node.url} --token {admin}")
    async with released_node(data) as node:
        assert {await rights(node, each) for each in consumers} == {("read", True)}
    stored = await asyncio.to_thread((data / "tokens.json").read_bytes)
    async with running_node(data) as node:
        await shoal(None, f"cluster confirm --yes --url {node.url} --token {admin}")
        assert {await rights(node, each) for each in consumers} == {("consume", True)}
        assert await asyncio.to_thread((data / "tokens.json").read_bytes) == stored
        for create in (on_disk, f"tokens create --url {node.url} --token {admin} --role"):
            assert await rights(node, (await shoal(None, f"{create} read"))["token"]) == ("read", False)


async def test_a_cluster_of_both_releases_shares_only_roles_that_both_know(
    tmp_path: Path, release: Path
) -> None:
    async with cluster(tmp_path, release) as members, aiohttp.ClientSession() as session:
        new, old, _ = members
        nodes = [HttpNode(each.url, session) for each in members]

        async def upgrade(member: Member) -> None:
            assert await member.node.stop() == 0
            await member.start(None)

        async def until_all(token: str, wanted: tuple[str | None, bool]) -> None:
            for node in nodes:
                await eventually(partial(rights, node, token), equal_to(wanted))

        await upgrade(new)
        on_disk = f"tokens create --data-dir {new.node.data_dir} --role"
        admin = (await shoal(None, f"{on_disk} admin"))["token"]
        await until_all(admin, ("admin", True))
        assert NEEDS_LEVEL in await shoal(None, f"{on_disk} read", 2)

        async def hand_over(leader: Member) -> bool:
            asked = {"node_id": leader.node_id}
            await nodes[1].call("POST", "/v1/cluster/transfer-leader", asked, headers=bearer(admin))
            views = [await each.call("GET", "/v1/cluster", headers=bearer(admin)) for each in nodes]
            return all(each.json["leader"] == leader.node_id for each in views)

        for leader in (old, new):
            await eventually(partial(hand_over, leader))
            refused = await nodes[0].call("POST", "/v1/tokens", {"role": "read"}, headers=bearer(admin))
            assert NEEDS_LEVEL in refused.json["detail"]
            for asked in (new, old):
                made = await shoal(None, f"tokens create --url {asked.url} --token {admin} --role consume")
                await until_all(made["token"], ("read", True))
            made = await eventually(
                lambda: nodes[0].call("POST", "/v1/tokens", {"role": "consume"}, headers=bearer(admin)),
                lambda reply: reply.status != 503,
            )
            assert (made.status, made.json["role"]) == (201, "read")

        # A new node may bring such a token along. It is shared later, and holds up no other change.
        brought = await add(new.node.data_dir, "read")
        await shoal(None, f"tokens revoke {made.json['id']} --data-dir {new.node.data_dir}")
        await until_all(made.json["token"], (None, False))
        assert [await rights(each, brought) for each in nodes] == [
            ("read", False),
            (None, False),
            (None, False),
        ]
        for member in members[1:]:
            await upgrade(member)
        await eventually(
            lambda: nodes[0].call("POST", "/v1/cluster/confirm", {"level": 10}, headers=bearer(admin)),
            lambda reply: reply.status == 200,
        )
        await until_all(brought, ("read", False))
