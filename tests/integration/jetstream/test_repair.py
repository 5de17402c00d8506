"""Whatever an operator removes from NATS, the leader reports it and makes NATS able to rebuild a node again."""

from __future__ import annotations

import pytest

from shoal.errors import DiskFull
from shoal.jetstream.copies import Copies, recorded_copies
from shoal.jetstream.streams import stream_state
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.servers.nats_connection import edit_stream
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("hurried")]
DANGER = "NATS alone cannot rebuild a node"


@pytest.fixture
async def cluster(tmp_path):
    async with jetstream_cluster(tmp_path) as made:
        yield made


async def remove(what, connection):
    names, api = connection.names, connection.api
    log, bucket = f"STREAM.PURGE.{names.stream}", f"STREAM.PURGE.{names.bucket_stream}"
    copies, state = await recorded_copies(connection), await stream_state(connection)
    match what:
        case "log":
            await api(log)
        case "beginning":
            await api(log, {"seq": state.last_seq})
        case "entry" | "copy":
            await api(log, {"filter": f"{names.log}.{what}"})
        case "max_age" | "max_msgs":
            limit = {what: 10**8 if what == "max_age" else 1}
            await edit_stream(connection, names.stream, **limit, discard="old", duplicate_window=0)
            await eventually(lambda: stream_state(connection), lambda found: found.messages <= 1)
            await edit_stream(connection, names.stream, max_age=0, max_msgs=-1, discard="new")
        case "bucket":
            await api(f"STREAM.DELETE.{names.bucket_stream}")
        case "objects":
            await api(bucket)
        case "chunk":
            for copy in copies:
                subject = f"{names.objects}.C.{copy.files[0].nuid}"
                count = (await api(f"STREAM.INFO.{names.bucket_stream}", {"subjects_filter": subject}))[
                    "state"
                ]
                assert count["subjects"][subject] > 1
                await api(bucket, {"filter": subject, "keep": 1})


@pytest.mark.parametrize(
    ("what", "copies"),
    [(what, 0) for what in ("log", "beginning", "entry", "max_age", "max_msgs")]
    + [(what, 2) for what in ("log", "entry", "copy", "bucket", "objects", "chunk")],
)
async def test_a_removal_is_reported_until_a_new_copy_repairs_it(cluster, monkeypatch, what, copies):
    leader, values = await cluster.start("n1"), ["x" * 300_000, 1, 2]
    await leader.append(values[0])
    for _ in range(copies):
        await leader.node._copies.make()
    await leader.append(*values[1:])

    async def fail(*_):
        raise DiskFull("no space for the temporary copy")

    with monkeypatch.context() as patch:
        patch.setattr(Copies, "_write", fail)
        await remove(what, leader.node._connection)
        await leader.until_reported("no space for the temporary copy")
        assert DANGER in str((await leader.http.call("GET", "/v1/health")).json["problems"])
    await eventually(lambda: not leader.node.findings())
    await cluster.stop("n1")
    assert await (await cluster.start("new")).data() == values


async def test_a_node_behind_a_purge_waits_with_its_data_until_a_better_one_stores_a_copy(cluster):
    first, second = await cluster.grow(2)
    await second.append(0)
    await cluster.stop("n2")
    await first.append(1)
    await first.node._tasks.close()  # no copy is stored before the node stops
    await remove("log", first.node._connection)
    await cluster.stop("n1")

    behind = await cluster.start("n2", ready=False)
    await behind.until_reported("Start a node that has that entry")
    await eventually(lambda: behind.node.why_tokens_unavailable() is None)
    assert (await behind.http.call("GET", "/v1/backup")).status == 200
    assert await behind.data("local") == [0]
    await cluster.start("n1")
    assert await (await cluster.reopen("n2")).data() == [0, 1]
