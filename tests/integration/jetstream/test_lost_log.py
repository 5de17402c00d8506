"""A node whose entries NATS has lost keeps them, and no other node begins a new history beside it."""

from __future__ import annotations

import asyncio
import re
import shlex
import shutil

import pytest

from shoal.jetstream import peers
from tests.support.fixtures import tokens
from tests.support.fixtures.cli import run
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.servers.nats import nats_servers
from tests.support.waiting import equal_to, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("hurried")]
LOST = "NATS has lost entries that the node n1 has"


@pytest.fixture
def nats(tmp_path):
    with nats_servers(tmp_path / "nats") as servers:
        yield servers


@pytest.fixture
async def cluster(tmp_path, nats, monkeypatch):
    monkeypatch.setattr("shoal.jetstream.service.ROLL_CALL_MS", 600)
    async with jetstream_cluster(tmp_path, nats.urls) as made:
        yield made


async def swap_store(nats, *, save: str, load: str = "") -> None:
    """Restart NATS. Its data is saved under the name `save`, and replaced by the data `load` or by nothing."""
    directory = nats.servers[0].directory

    def swap() -> None:
        nats.stop()
        (directory / "store").rename(directory / save)
        if load:
            shutil.copytree(directory / load, directory / "store")

    await asyncio.to_thread(swap)
    nats.start()
    await asyncio.to_thread(nats.wait_ready)


async def outgrown(cluster, nats):
    """Start n1 with the events 0 and 1. The saved state `older` of NATS has only the first."""
    first = await cluster.start("n1")
    await first.append(0)
    await swap_store(nats, save="older", load="older")
    await eventually(lambda: first.node._connection.problem is None)
    await first.append(1)
    return first


async def follow(advice: str, cluster, nats) -> None:
    """Run the two commands in the advice, and stop all nodes between them."""
    advice = advice.replace("MONITORS", nats.servers[0].monitor_url)
    backup, restore = (
        shlex.split(command.replace("FILE", str(cluster.directory / "file")).replace("URLS", nats.urls[0]))
        for command in re.findall(r"`shoal (.*?)`", advice)
    )
    result = await asyncio.to_thread(run, *backup)
    assert result.exit_code == 0, result.output
    for name in list(cluster.up):
        await cluster.stop(name)
    result = await asyncio.to_thread(run, *restore)
    if result.exit_code:
        assert "choose another --cluster-id" in " ".join(result.output.split())
        cluster.settings["cluster_id"] = "other"
        restore[restore.index("--cluster-id") + 1] = "other"
        result = await asyncio.to_thread(run, *restore)
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize(
    ("state", "restarted"),
    [
        ("", False),
        ("older", True),
        *(pytest.param(*each, marks=pytest.mark.soak) for each in [("", True), ("older", False)]),
    ],
)
async def test_a_new_node_waits_and_its_advice_brings_all_events_back(cluster, nats, state, restarted):
    await outgrown(cluster, nats)
    if restarted:
        await cluster.stop("n1")
    await swap_store(nats, save="newer", load=state)
    if restarted:
        await cluster.start("n1", ready=False)
    new = await cluster.start("n2", ready=False)
    advice = await new.until_reported(LOST)
    await eventually(lambda: new.node._has_called_roll and cluster.up["n1"].node._tokens.is_current)
    refusal = await new.http.append("s", "forked")
    assert (refusal.status, advice in refusal.json["detail"]) == (503, True)
    assert (await cluster.up["n1"].http.call("GET", "/v1/health")).json["problems"][0] == advice
    assert (await cluster.up["n1"].http.call("GET", "/v1/backup")).status == 200
    assert new.node.node.consensus.term == (1 if state else 0)
    await follow(advice, cluster, nats)
    assert await (await cluster.start("n3")).data() == [0, 1]


async def test_a_new_node_waits_before_the_other_has_noticed_the_loss(cluster, nats, monkeypatch):
    monkeypatch.setattr("shoal.jetstream.identity.MISSING_MS", 60_000)
    await outgrown(cluster, nats)
    await swap_store(nats, save="newer", load="older")
    new = await cluster.start("n2", ready=False)
    advice = await new.until_reported("If this lasts")
    await eventually(lambda: new.node.node.clock.monotonic_ms() > new.node._driver._log._claim_ms + 900)
    assert new.node.node.consensus.term == 1
    await follow(advice, cluster, nats)
    assert await (await cluster.start("n3")).data() == [0, 1]


async def test_all_nodes_continue_when_nats_gets_its_data_back(cluster, nats):
    first = await cluster.start("n1")
    await first.append(0)
    await swap_store(nats, save="right")
    new = await cluster.start("n2", ready=False)
    await new.until_reported(LOST)
    await swap_store(nats, save="empty", load="right")
    await cluster.reopen("n1")
    await eventually(lambda: new.node.why_unavailable() is None)
    await new.append(1)
    assert await new.data() == [0, 1]


@pytest.mark.parametrize("compacted", [pytest.param(False, marks=pytest.mark.soak), True])
async def test_a_node_that_returns_to_a_forked_log_keeps_its_events_and_halts_the_others(
    cluster, nats, monkeypatch, compacted
):
    await outgrown(cluster, nats)
    await cluster.stop("n1")
    await swap_store(nats, save="newer", load="older")
    fork = await cluster.start("n2")
    await fork.append(*"abcdef")
    for _ in range(2 * compacted):
        await fork.node._copies.make()
    returned = await cluster.start("n1", ready=False)
    await fork.until_reported(LOST)
    assert (await fork.http.append("s", "g")).status == 503
    await eventually(lambda: returned.node._tokens.is_current)
    assert await returned.data("local") == [0, 1]

    await cluster.stop("n1")
    assert LOST in fork.node.findings()[0].what  # the node may only be restarting
    monkeypatch.setattr(peers, "LISTED_MS", 500)
    await eventually(lambda: fork.node.why_unavailable() is None)
    assert await fork.data() == [0, *"abcdef"]


async def test_a_node_without_its_log_lets_in_only_the_tokens_that_it_knew(cluster, nats):
    first = await cluster.start("n1")
    kept, revoked = [await tokens.add(cluster.directory / "n1", "admin") for _ in range(2)]
    await eventually(lambda: len(first.node.node.shared_tokens.tokens), equal_to(2))
    await tokens.revoke(cluster.directory / "n1", revoked)
    await eventually(lambda: first.node.node.shared_tokens.revoked)
    await cluster.stop("n1")
    await swap_store(nats, save="gone")
    first = await cluster.start("n1", ready=False)
    await eventually(lambda: first.node._tokens.is_current)
    headers = ({}, tokens.bearer(revoked), tokens.bearer(kept))
    assert [(await first.http.call("GET", "/v1/backup", headers=each)).status for each in headers] == [
        401,
        401,
        200,
    ]


async def test_a_purge_beyond_the_end_leaves_the_node_running_for_a_backup(cluster, nats):
    first = await cluster.start("n1")
    await first.append(0)
    connection = first.node._connection
    await connection.api(f"STREAM.PURGE.{connection.names.stream}", {"seq": 1_000})
    advice = await first.until_reported("NATS has lost entry")
    await follow(advice.replace("--url URL", f"--url {first.http.url}"), cluster, nats)
    assert await (await cluster.start("n2")).data() == [0]
