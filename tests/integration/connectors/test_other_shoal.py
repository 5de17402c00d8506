"""Tests that an output copies events to another shoal store exactly once and in order, and never in a loop."""

from __future__ import annotations

import asyncio
import gzip
import json
from decimal import Decimal

import pytest
import pytest_asyncio

import shoal
from shoal import ANY_VERSION, NewEvent
from shoal.features.connectors.outputs import engine
from shoal.features.connectors.outputs.engine import create_target
from shoal.features.connectors.outputs.target import Origin, Outage, Refused, WrongSetup
from shoal.security.certificates import make_ca, make_key, make_request, sign
from shoal.storage.transfer.backup_file import BackupFile
from shoal.types import Event
from tests.support.fakes.output_target import set_output, until_status
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures import tokens
from tests.support.fixtures.backups import restored
from tests.support.fixtures.http_node import HttpNode, running_node

pytestmark = pytest.mark.asyncio(loop_scope="module")

ORIGIN = Origin("out", "main", "history")
ONE = [Event("s", 0, 1, "id", "t", 1_800_000_000_000_000, b"1")]


@pytest.fixture(autouse=True)
def _quick_retries(monkeypatch):
    for name in ("OUTAGE_RETRY_S", "SETUP_RETRY_S", "LINGER_S"):
        monkeypatch.setattr(engine, name, 0.005)


@pytest_asyncio.fixture(loop_scope="module")
async def central(shared_node):
    return await shared_node.fresh()


def url_of(node: HttpNode, token: str = "") -> str:
    return f"shoal+{node.url.replace('://', f'://{token}@' if token else '://')}/{node._store or ''}"


async def events_of(node: HttpNode, *fields: str) -> list[tuple]:
    events = (await node.call("GET", "/v1/events?limit=1000")).json["events"]
    return [tuple(event[field] for field in fields) for event in events]


def copy(stream_id="s", event_id="1", **fields):
    return {
        "stream_id": stream_id,
        "event_id": event_id,
        "event_type": "t",
        "occurred_at": 0,
        "data": 1,
    } | fields


@pytest.mark.slow
async def test_every_kind_of_event_arrives_unchanged_and_in_the_order_of_the_store(
    shared_node, server, central
):
    events = [
        NewEvent("plain", {"exact": Decimal("0.1000000000000000000001"), "nul": "\0"}, {"m": 1}, ["x", "y"]),
        NewEvent("null", None, event_id="own id"),
        NewEvent("binary", b"\xff\x00", data_content_type="image/png"),
        NewEvent("empty", b""),
        NewEvent("cbor", {"bytes": b"\x01"}, {"bytes": b"\x02"}),
        NewEvent("early", 1, occurred_at="1970-02-01T00:00:00Z"),
        NewEvent("future", 1, occurred_at="2999-01-01T00:00:00Z"),
    ]
    async with (
        shoal.connect(server.url, store=server._store) as source,
        shoal.connect(central.url, store=central._store) as target,
    ):
        for number, event in enumerate(events):
            await source.streams.append(f"s{number % 2}", ANY_VERSION, [event])
        await set_output(server, url_of(central), prefix="site/")
        await until_status(server, lag=0, transferred=len(events))
        sent, arrived = await source.streams.read_all(), await target.streams.read_all()
    assert [each.stream_id for each in arrived] == [f"site/{each.stream_id}" for each in sent]
    for field in (
        "version",
        "event_id",
        "event_type",
        "clock_us",
        "data_raw",
        "content_type",
        "metadata",
        "tags",
    ):
        assert [getattr(each, field) for each in arrived] == [getattr(each, field) for each in sent], field
    assert (await shared_node.call("POST", "/v1/verify")).status == 200


async def test_repeats_count_as_skipped_after_a_time_correction_a_removal_or_a_delete(server, central):
    await server.append("a", 1, 2, 3)
    await server.append("b", 4)
    await set_output(server, url_of(central))
    await until_status(server, lag=0, transferred=4)
    await server.call("DELETE", "/v1/outputs/out")
    shift = {"from_position": 1, "to_position": 4, "shift_us": 5_000_000}
    assert (await server.call("POST", "/v1/corrections", shift)).status < 300
    await central.call("POST", "/v1/streams/a/scavenge", {"keep_versions": 2, "require_snapshot": False})
    await central.call("DELETE", "/v1/streams/b")
    await server.append("a", 5)
    await set_output(server, url_of(central))
    await until_status(server, lag=0, parked=0, transferred=1, skipped=4)
    assert await events_of(central, "data") == [(2,), (3,), (5,)]


async def test_the_target_refuses_single_events_and_stores_the_others(central):
    await central.append("taken", {"event_type": "t", "data": "other", "event_id": "1"})
    await central.call("DELETE", "/v1/streams/gone?hard=true")
    sent = [
        copy(),
        copy("taken"),
        copy("gone"),
        copy("$system"),
        copy("x" * 600),
        copy(),
        copy("bad", data_base64="!"),
        copy("bad", metadata_base64="AQ=="),
        copy("bad", metadata=[1]),
        copy("bad", occurred_at="noon"),
        copy("taken", "2"),
    ]
    body = gzip.compress(json.dumps({"events": sent}).encode())
    refused = (await central.call("POST", "/v1/copies", body, headers={"Content-Encoding": "gzip"})).json[
        "refused"
    ]
    assert sorted(map(int, refused)) == list(range(1, 10))
    assert "another event with the id" in refused["1"]
    assert await events_of(central, "stream_id", "event_id") == [("taken", "1"), ("s", "1"), ("taken", "2")]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("prefixes", "streams"),
    [
        ((None, None), ["s0", "s1"]),
        ((None, None, None), ["s0", "s1", "s2"]),
        (("a/", "b/"), ["b/s1", "s0"]),
        (("x/", "x/"), ["s0", "x/s1"]),
        (("a/", "b/", "c/"), ["c/b/s1", "c/s2", "s0"]),
        ((None, "b/"), ["b/s0", "b/s1", "s0"]),
    ],
)
async def test_stores_that_send_in_a_ring_do_not_loop(shared_node, prefixes, streams):
    ring = [await shared_node.fresh() for _ in prefixes]
    for number, (node, prefix) in enumerate(zip(ring, prefixes, strict=True)):
        await node.append(f"s{number}", number)
        await set_output(node, url_of(ring[(number + 1) % len(ring)]), prefix=prefix)
    for node in ring * 4:
        await until_status(node, lag=0, parked=0)
    assert sorted(name for (name,) in await events_of(ring[0], "stream_id")) == streams


async def test_an_event_that_only_looks_like_an_echo_is_stored(server, central):
    await server.append("s", {"event_type": "t", "data": 1, "event_id": "1"})
    await set_output(server, url_of(central), prefix="a/")
    await server.call("POST", "/v1/copies", {"events": [copy("data/s")]})
    assert await events_of(server, "stream_id") == [("s",), ("data/s",)]


@pytest.mark.slow
async def test_a_restored_source_neither_stalls_nor_skips(central, tmp_path):
    async with running_node(tmp_path / "old") as source:
        await source.append("a", 1)
        await set_output(source, url_of(central))
        await until_status(source, lag=0)
        (tmp_path / "backup").write_bytes((await source.call("GET", "/v1/backup")).body)
        await source.append("a", 2, 3, 4)
        await until_status(source, lag=0)
    await restored([await asyncio.to_thread(BackupFile, tmp_path / "backup")], tmp_path / "new")
    async with running_node(tmp_path / "new") as source:
        await source.append("a", 5)
        await until_status(source, lag=0)
    assert await events_of(central, "data") == [(1,), (2,), (3,), (4,), (5,)]


@pytest.mark.slow
async def test_a_target_that_was_replaced_gets_everything_again(server, central, caplog):
    await server.append("a", 1, 2)
    await set_output(server, url_of(central))
    await until_status(server, lag=0)
    await central.call("DELETE", f"/v1/stores/{central._store}")
    await server.append("a", 3)
    assert "does not exist" in (await until_status(server, state="failing"))["last_error"]
    await central.call("PUT", f"/v1/stores/{central._store}")
    await until_status(server, state="running", lag=0)
    assert await events_of(central, "data") == [(1,), (2,), (3,)]
    assert "sends all events again: its target was restored, moved or replaced" in caplog.text


async def test_an_event_beyond_the_limits_of_the_target_is_parked_and_the_others_arrive(server, tmp_path):
    await server.append("a", 1, [[[[[[2]]]]]], "x" * 5_000, 4)
    async with running_node(tmp_path, {"limits.depth": 4, "limits.event_bytes": 4_096}) as strict:
        await set_output(server, url_of(strict))
        status = await until_status(server, lag=0, parked=2)
        assert "nested too deeply" in status["refusals"][0]["reason"]
        assert await events_of(strict, "data") == [(1,), (4,)]
        await server.call("DELETE", "/v1/outputs/out")


async def test_an_output_into_its_own_store_is_reported(server):
    await set_output(server, url_of(server), prefix="again/")
    assert "own store" in (await until_status(server, state="failing"))["last_error"]


@pytest.mark.slow
async def test_tls_and_tokens_are_checked_and_each_mistake_has_a_remedy(server, tmp_path, monkeypatch):
    # The address 127.0.0.2 stands in for another machine.
    monkeypatch.setattr("shoal.http.https_listener.is_loopback", lambda _: False)
    authority, key = make_ca("test"), make_key()
    ca, own = tmp_path / "ca.pem", tmp_path / "server.pem"
    ca.write_bytes(authority.certificate)
    own.write_bytes(sign(authority, make_request("n", key, ["127.0.0.2"]), "test", "n") + key)
    own.chmod(0o600)
    await server.append("a", 1)
    (tmp_path / "data").mkdir()
    token = await tokens.add(tmp_path / "data", "append", ["site/*"])
    async with running_node(
        tmp_path / "data", {"listen": "127.0.0.2:0", "http.tls_cert": str(own), "http.tls_key": str(own)}
    ) as guarded:
        good = url_of(guarded, token)
        for url, remedy in (
            (good, "?ca=FILE"),
            (f"{good}?ca=/missing.pem", "every member can read"),
            (good.replace("https", "http"), "check the scheme"),
            (f"{url_of(guarded, 'wrong')}?ca={ca}", "a token that may append"),
            (f"{good}?ca={ca}", "the token is for the streams site/*"),
        ):
            await set_output(server, url)
            assert remedy in (await until_status(server, state="failing", parked=0))["last_error"]
        await set_output(server, f"{good}?ca={ca}", prefix="site/")
        await until_status(server, lag=0, transferred=1)
        await server.call("DELETE", "/v1/outputs/out")


@pytest.mark.parametrize(
    ("status", "outcome"),
    [
        *((status, WrongSetup) for status in (200, 302, 400, 401, 404)),
        *((status, Outage) for status in (429, 502, 503)),
        (413, Refused),
    ],
)
async def test_only_a_response_about_the_batch_refuses_it_and_a_web_page_is_not_a_delivery(status, outcome):
    script = [
        ("200 OK", '{"members":[],"latest_level":9}'),
        ("200 OK\r\nShoal-History: h", '{"refused":{}}'),
        (f"{status} X", "<html>"),
    ]

    async def proxy(reader, writer):
        head, body = script.pop(0)
        request = (await reader.readuntil(b"\r\n\r\n")).lower()
        if not request.startswith(b"get /v1/cluster "):
            sent = await reader.readexactly(int(request.split(b"content-length: ")[1].split()[0]))
            assert sent.startswith(b'{"events"')
        writer.write(f"HTTP/1.1 {head}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        await writer.drain()

    async with tcp_server(proxy) as port:
        target = create_target(f"shoal+http://127.0.0.1:{port}", ORIGIN)
        await target.connect()
        with pytest.raises(outcome):
            await target.send(ONE)
        await target.close()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("fields", "pointer"),
    [
        ({"url": "shoal+http://127.0.0.1:1/v1/stores/x"}, "/url"),
        ({"url": "shoal+http://127.0.0.1:1?prefix=a"}, "/url"),
        ({"url": "shoal+http://127.0.0.1:1?ca=/ca.pem"}, "/url"),
        ({"url": "shoal+http://a%0Ab@127.0.0.1:1"}, "/url"),
        ({"prefix": "$a"}, "/prefix"),
        ({"table": "t"}, "/table"),
        ({"stream_pattern": "\0"}, "/stream_pattern"),
    ],
)
async def test_a_wrong_definition_is_refused(server, fields, pointer):
    reply = await server.call("PUT", "/v1/outputs/out", {"url": "shoal+http://127.0.0.1:1"} | fields)
    assert (reply.status, reply.json["pointer"]) == (400, pointer)
