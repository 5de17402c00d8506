"""Clusters whose `tokens.json` is, or was, a Kubernetes secret that is mounted over the volume."""

import asyncio
import errno
import shutil
from functools import partial
from operator import not_

import pytest

from shoal.cluster import token_sync
from shoal.security import tokens
from shoal.security.tokens import TokenFile, token_id
from shoal.system.node_files import SECRET_TOKENS_FILE, TOKENS_FILE
from tests.support.fixtures.cluster import PATIENCE_S, in_process_cluster
from tests.support.fixtures.tokens import add, bearer, revoke, until_known
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow
NAMES = ("n1", "n2", "n3")


class Pods:
    """Three members. `mounted` has the files that cannot be replaced, as on a mount point."""

    def __init__(self, cluster):
        self.cluster, self.secret, self.mounted = cluster, cluster.directory / "secret", set()

    async def restart(self, name, *, with_secret, underneath=b""):
        if name in self.cluster.up:
            await self.cluster.stop(name)
        path = self.cluster.directory / name / TOKENS_FILE
        content = (
            await asyncio.to_thread((self.secret / TOKENS_FILE).read_bytes) if with_secret else underneath
        )
        await asyncio.to_thread(path.write_bytes, content)
        (self.mounted.add if with_secret else self.mounted.discard)(path)
        await self.cluster.start(name)
        await self.cluster.leader()

    async def roll(self, *, with_secret):
        for name in NAMES:
            await self.restart(name, with_secret=with_secret)

    async def copy_secret(self, name):
        target = self.cluster.directory / name / SECRET_TOKENS_FILE
        await asyncio.to_thread(shutil.copy, self.secret / TOKENS_FILE, target)

    async def call(self, name, token, method="GET", path="/v1/info", body=None):
        return await self.cluster.up[name].http.call(method, path, body, headers=bearer(token))

    async def until_status(self, token, status, names=NAMES):
        for name in names:
            await eventually(partial(self.call, name, token), lambda reply: reply.status == status)

    async def findings(self, name):
        health = (await self.call(name, self.admin, path="/v1/health")).json
        return [each for each in health["findings"] if each["kind"] == "tokens-stuck"]

    async def jam(self):
        """Try to create a token over the network, and then replace a token in the secret."""
        reply = await self.call("n1", self.admin, "POST", "/v1/tokens", {"role": "read"})
        assert reply.status >= 500
        await revoke(self.secret, self.leaked)
        self.later = await add(self.secret, "read")
        await self.roll(with_secret=True)


@pytest.fixture
async def pods(tmp_path, monkeypatch):
    write = tokens.write_durably

    def unless_mounted(path, content):
        if path in made.mounted:
            raise OSError(errno.EBUSY, "Device or resource busy")
        write(path, content)

    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setattr(tokens, "write_durably", unless_mounted)
    monkeypatch.setattr(token_sync, "RESPONSE_TIMEOUT_S", 2.0)
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        made = Pods(cluster)
        await cluster.grow()
        made.admin, made.leaked = [await add(made.secret, role) for role in ("admin", "append")]
        await made.roll(with_secret=True)
        for name in NAMES:
            await until_shared(cluster.up[name], 2)
        yield made


async def until_shared(member, count):
    await eventually(lambda: len(member.node.node.shared_tokens.tokens) == count and member.node.tokens.index)


async def test_a_revocation_that_cannot_be_stored_fails_is_reported_and_locks_the_token_out(pods):
    assert await pods.findings("n1") == []
    reply = await pods.call("n1", pods.admin, "DELETE", f"/v1/tokens/{token_id(pods.leaked)}")
    assert reply.status >= 500
    assert "steps of release 0.7.0" in reply.json["detail"]
    await pods.until_status(pods.leaked, 401)
    for name in NAMES:
        (finding,) = await pods.findings(name)
        assert "must not be mounted" in finding["remedy"]

    await revoke(pods.secret, pods.leaked)
    await pods.roll(with_secret=True)
    for name in NAMES:
        await eventually(partial(pods.findings, name), not_)


async def test_a_token_that_has_left_the_secret_is_refused_although_the_cluster_still_has_it(pods):
    await pods.jam()
    await pods.until_status(pods.leaked, 401)
    await pods.until_status(pods.later, 200)


async def test_after_the_move_exactly_the_tokens_of_the_secret_are_valid(pods):
    await pods.jam()
    for name in NAMES:
        await pods.copy_secret(name)
    await pods.roll(with_secret=True)  # A restart with the former manifest must not use the copy up.
    for name in NAMES:
        await pods.restart(name, with_secret=False)
        async with asyncio.timeout(PATIENCE_S):
            while (await pods.call(name, pods.later)).status != 200:
                assert (await pods.call(name, pods.leaked)).status != 200
                await asyncio.sleep(0.01)
    await pods.until_status(pods.leaked, 401)
    for name in NAMES:
        await until_shared(pods.cluster.up[name], 2)
        listed = (await pods.call(name, pods.admin, path="/v1/tokens")).json["tokens"]
        assert {each["id"] for each in listed} == {token_id(pods.admin), token_id(pods.later)}
        assert not await asyncio.to_thread((pods.cluster.directory / name / SECRET_TOKENS_FILE).exists)

    reply = await pods.call("n2", pods.admin, "DELETE", f"/v1/tokens/{token_id(pods.later)}")
    assert (reply.status, reply.json["waits_for"]) == (200, [])
    await until_known(pods.cluster.up.values(), pods.later, known=False)


async def test_a_pod_that_moves_late_keeps_what_was_changed_meanwhile(pods):
    for name in NAMES:
        await pods.copy_secret(name)
    await pods.cluster.stop("n1")
    for name in ("n2", "n3"):
        await pods.restart(name, with_secret=False)
        await pods.until_status(pods.admin, 200, [name])
    new = await add(pods.cluster.directory / "n2", "admin")
    await revoke(pods.cluster.directory / "n2", pods.admin)
    await until_known(pods.cluster.up.values(), pods.admin, known=False)

    await pods.restart("n1", with_secret=False)
    await pods.until_status(new, 200)
    await pods.until_status(pods.admin, 401)
    await pods.until_status(pods.leaked, 200)


async def test_a_second_move_takes_the_secret_and_not_the_file_that_the_first_has_left(pods):
    left = await asyncio.to_thread((pods.secret / TOKENS_FILE).read_bytes)
    new = await add(pods.secret, "admin")
    await revoke(pods.secret, pods.admin)
    await pods.roll(with_secret=True)
    for name in NAMES:
        await pods.copy_secret(name)
        await pods.restart(name, with_secret=False, underneath=left)
    await pods.until_status(new, 200)
    await pods.until_status(pods.admin, 401)


@pytest.mark.parametrize("copy", [None, b"", b'{"format": 1, "tokens": ['])
async def test_without_a_whole_copy_a_pod_admits_nobody_and_revokes_nothing(pods, copy):
    await pods.jam()
    directory = pods.cluster.directory / "n3"
    if copy is not None:
        await asyncio.to_thread((directory / SECRET_TOKENS_FILE).write_bytes, copy)
    await pods.restart("n3", with_secret=False)
    await eventually(lambda: pods.cluster.up["n3"].node.tokens.file_error is not None)
    for token in (pods.admin, pods.leaked, ""):
        assert "steps of release 0.7.0" in (await pods.call("n3", token)).json["detail"]
    with pytest.raises(tokens.ConfigError, match=r"steps of release 0\.7\.0"):  # as in `shoal tokens create`
        await asyncio.to_thread(TokenFile(directory).clear_if_wiped)
    assert pods.cluster.up["n3"].node.node.shared_tokens.revoked == ()
    await pods.until_status(pods.admin, 200, ("n1", "n2"))

    await pods.copy_secret("n3")
    await pods.until_status(pods.later, 200)
    await pods.until_status(pods.leaked, 401)
