"""The tokens of a board's agent and program end with its membership, and no other token does."""

import asyncio
from functools import partial

import pytest

from shoal.cluster.token_sync import TokenSync
from shoal.security.tokens import TokenFile, token_id
from tests.support.fixtures.cli import run
from tests.support.fixtures.cluster import in_process_cluster, voters
from tests.support.fixtures.tokens import bearer, lets_in, until_known
from tests.support.waiting import equal_to, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        await made.grow()
        made.owner = await shared(made, "n1", "admin")
        yield made


async def create(cluster, node, name, role="admin", created_us=1):
    file = TokenFile(cluster.directory / node)
    return await asyncio.to_thread(partial(file.add, role, name=name, created_us=created_us))


async def shared(cluster, *arguments, **options):
    token = await create(cluster, *arguments, **options)
    await until_known(cluster.up.values(), token)
    return token


async def shoal(cluster, node, line):
    access = ("--url", cluster.up[node].shoald.urls[0], "--token", cluster.owner)
    result = await asyncio.to_thread(run, *line.split(), *access)
    assert result.exit_code == 0, result.output
    return result.output


def line_with(token, said):
    return next(line for line in said.splitlines() if token_id(token) in line)


async def test_a_running_leader_that_is_removed_through_its_own_address_is_locked_out(cluster):
    of_board = [
        await create(cluster, "n1", "board agent"),
        await create(cluster, "n1", "agent on n1", created_us=0),
        await create(cluster, "n1", "app on n1", "append", created_us=0),
    ]
    sensor = await create(cluster, "n1", "ds18b20", "append")
    others = [await shared(cluster, "n1", "app on phone"), await shared(cluster, "n2", "board agent")]
    removed, *rest = cluster.up.values()
    spare = await removed.http.call("POST", "/v1/tokens", {"role": "admin"}, headers=bearer(of_board[0]))

    said = await shoal(cluster, "n1", "cluster remove n1")

    for member in rest:
        assert [await lets_in(member, token) for token in of_board] == [False] * 3
        assert [await lets_in(member, token) for token in (cluster.owner, sensor, *others)] == [True] * 4
    assert all("are revoked" in line_with(token, said) for token in of_board)
    assert "created with an agent's token" in line_with(spare.json["token"], said)
    assert "to a program on n1" in line_with(sensor, said)
    assert not [token for token in (cluster.owner, *others) if token_id(token) in said]
    # The removed node still takes the token, but must not get a change to the cluster with it.
    forged = await create(cluster, "n1", "forged")
    again = await removed.http.call("POST", "/v1/tokens", {"role": "admin"}, headers=bearer(of_board[0]))
    assert again.status >= 400
    await until_known(rest, await create(cluster, "n2", "later"))
    assert not await lets_in(rest[0], forged)


async def test_each_successor_of_the_same_name_keeps_only_its_own_token(cluster):
    former = await shared(cluster, "n3", "board agent")
    for _ in range(2):
        await cluster.stop("n3")
        await cluster.wipe("n3")
        own = await create(cluster, "n3", "agent on n3", created_us=0)
        await cluster.start("n3")
        await shoal(cluster, "n2", "cluster add n3")
        await until_known(cluster.up.values(), own)
        await until_known(cluster.up.values(), former, known=False)
        await eventually(lambda: voters(cluster.up["n1"]), equal_to(3))
        former = own


async def test_a_token_that_the_leader_has_left_is_named_and_revoked_later(cluster, monkeypatch):
    agent = await shared(cluster, "n3", "board agent")
    await cluster.stop("n3")
    with monkeypatch.context() as as_released:
        as_released.setattr(TokenSync, "revoke_those_of_former_members", lambda _: asyncio.sleep(0))
        as_released.setattr("shoal_host.admin.lock_out.ATTEMPTS", 1)
        assert "may still be valid" in line_with(agent, await shoal(cluster, "n2", "cluster remove n3"))
    await until_known(cluster.up.values(), agent, known=False)


async def test_tokens_that_an_earlier_release_has_shared_are_named_and_stay(cluster, monkeypatch):
    with monkeypatch.context() as as_released:
        as_released.setattr("shoal.cluster.token_sync.tied_to", lambda _, token: token)
        agents = [await shared(cluster, node, "board agent") for node in ("n2", "n3")]
    said = await shoal(cluster, "n1", "cluster remove n3")
    for token in agents:
        assert "may hold one of these" in line_with(token, said)
        assert await lets_in(cluster.up["n1"], token)
