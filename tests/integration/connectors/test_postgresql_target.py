"""Tests for the PostgreSQL output, against a real PostgreSQL server."""

from __future__ import annotations

import asyncio
import random
import shutil
import ssl
import sys
from contextlib import asynccontextmanager, closing, suppress
from decimal import Decimal
from urllib.parse import quote

import asyncpg
import cbor2
import pytest
from msgspec.structs import replace

from shoal.features.connectors.outputs import postgresql
from shoal.features.connectors.outputs.engine import create_target
from shoal.features.connectors.outputs.postgresql_errors import failure_of
from shoal.features.connectors.outputs.postgresql_table import Table
from shoal.features.connectors.outputs.target import Origin, Outage, Refused, Suspect, WrongSetup
from shoal.model.lost import placeholder
from shoal.security.certificates import make_ca, make_key, make_request, sign
from shoal.types import BINARY, CBOR, Event
from tests.support.fakes.tcp_server import tcp_server
from tests.support.servers.postgresql import PASSWORD, Postgresql, shared_postgresql
from tests.support.waiting import eventually

NOW_US = 1_800_000_000_123_456
ORIGIN = Origin("central", "main", "first")


def event(position, data=b"{}", **more):
    return replace(Event("cellar", position - 1, position, f"id{position}", "read", NOW_US, data), **more)


@pytest.fixture
def server():
    return shared_postgresql()


@pytest.fixture
def url(server):
    return server.url(server.new_database())


@pytest.fixture
async def database(url):
    connection = await asyncpg.connect(url, ssl=False)
    yield connection
    connection.terminate()


@asynccontextmanager
async def connected(url, origin=ORIGIN):
    target = create_target(url, origin)
    try:
        await target.connect()
        yield target
    finally:
        await target.close()


async def send(url, *events, origin=ORIGIN):
    async with connected(url, origin) as target:
        return await target.send(events)


async def column(database, expression, table="shoal_events"):
    return [row[0] for row in await database.fetch(f"SELECT {expression} FROM {table} ORDER BY position")]


@pytest.mark.slow
async def test_each_kind_of_payload_and_time_is_stored_exactly(url, database):
    times = [NOW_US, -62_135_596_800_000_000, 253_402_300_799_999_999, -1, 0]
    events = [
        event(1, b'{"t": 19.10000000000000000001}', metadata_raw=b'{"a": "\xc3\xa4"}', tags_raw=b'["x"]'),
        event(2, b"9" * 4000),
        event(3, b"\0\xff", content_type=BINARY),
        event(4, cbor2.dumps({"b": b"\0", "d": Decimal("0.10")}), content_type=CBOR),
        event(5, rb'"\\u0000"'),
    ]
    assert await send(url, *(replace(e, clock_raw=t) for e, t in zip(events, times, strict=True))) == {}
    assert await column(database, "data") == [
        '{"t": 19.10000000000000000001}',
        "9" * 4000,
        None,
        '{"b": "AA==", "d": 0.10}',
        r'"\\u0000"',
    ]
    assert await column(database, "payload") == [None, None, b"\0\xff", events[3].data_raw, None]
    assert await column(database, "(extract(epoch FROM time) * 1000000)::bigint") == times
    first = (
        "SELECT stream_id, event_type, event_id, version, metadata, tags FROM shoal_events WHERE position = 1"
    )
    assert tuple(await database.fetchrow(first)) == ("cellar", "read", "id1", 0, '{"a": "ä"}', '["x"]')


async def test_repeats_are_stored_once_and_lookalikes_are_all_stored(url, database):
    await send(url, event(1), event(3))
    # Simulate a store restored from a backup: it has a new history id, resends event 1 with a corrected time, and
    # replays the parked event 2.
    restored = Origin("renamed", "main", "second")
    await send(url, event(1, clock_raw=NOW_US + 5), event(2), event(3), event(3), origin=restored)
    assert await column(database, "(extract(epoch FROM time) * 1000000)::bigint") == [NOW_US] * 3
    # Simulate events from another store. They have the stream, id and position of event 1, but a different time or
    # data, so they are not duplicates.
    await send(url, event(1, epoch_us=NOW_US + 1), event(1, b"[]"))
    assert await column(database, "position") == [1, 1, 1, 2, 3]


async def test_only_a_missing_table_waits_for_another_output_that_creates_one(url, database):
    await send(url, event(1))
    async with database.transaction():
        await database.execute(postgresql._LOCK_CREATION)
        await send(url, event(2))
        sending = asyncio.create_task(send(f"{url}?table=other", event(3)))
        await eventually(lambda: database.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted"))
        await database.execute(Table("other").create)
    await sending
    assert (await column(database, "position"), await column(database, "position", "other")) == ([1, 2], [3])


async def test_bad_content_is_refused_and_the_connection_stays_open(url, database):
    async with connected(url) as target:
        nul = [event(1, rb'"\u0000"'), event(2, metadata_raw=rb'{"\\\u0000": 1}'), event(3)]
        refused = await target.send(nul)
        assert list(refused) == [1, 2]
        assert "NUL" in refused[1]
        await database.execute("ALTER TABLE shoal_events ADD CHECK (data <> '13')")
        for data in (rb'"\ud800"', b"1e-99999999", b"13"):
            with pytest.raises(Suspect, match="PostgreSQL: "):
                await target.send([event(4), event(5, data)])
            with pytest.raises(Suspect if data == b"13" else Refused):
                await target.send([event(5, data)])
        await target.send([event(6)])
    assert await column(database, "position") == [3, 6]


@pytest.mark.slow
async def test_a_wrong_setup_names_its_remedy(server, url, database):
    async def check(remedy, wrong_url=url):
        with pytest.raises(WrongSetup, match=remedy) as raised:
            await send(wrong_url, event(1))
        assert PASSWORD not in str(raised.value)

    await check("correct the user and the password", url.replace(PASSWORD, PASSWORD + "x"))
    await check("CREATE DATABASE", url + "missing")
    await check("offers no TLS", url + "?sslmode=require")
    await check("readable PEM file", url + "?sslrootcert=/missing.pem")
    await check("CREATE SCHEMA", url + "?table=missing.events")

    name = await database.fetchval("SELECT current_database()")
    await database.execute(f"CREATE USER guest_{name} PASSWORD 'x'")
    guest = server.url(name, f"guest_{name}", "x")
    await check("CREATE ON SCHEMA", guest)
    await send(url)
    await check("GRANT INSERT, SELECT", guest)
    await database.execute(f"GRANT INSERT, SELECT (recorded_at, fingerprint) ON shoal_events TO guest_{name}")
    assert await send(guest, event(2)) == {}
    await database.execute(
        "ALTER TABLE shoal_events ENABLE ROW LEVEL SECURITY; CREATE POLICY everyone ON shoal_events USING (true)"
    )
    assert await send(guest, event(3)) == {}
    assert await column(database, "position") == [2, 3]

    like = "CREATE TABLE {} (LIKE shoal_events INCLUDING ALL{})"
    await database.execute(
        "CREATE TABLE other (time timestamp, stream_id varchar(3)); CREATE TABLE keyless (LIKE shoal_events);"
        f"{like.format('wider', ', site text NOT NULL')}; {like.format('split', '')} PARTITION BY RANGE (recorded_at)"
    )
    await check("lacks the columns time timestamp with time zone, stream_id text, ", url + "?table=other")
    await check("needs PRIMARY KEY", url + "?table=keyless")
    await check('"site".*a default', url + "?table=wider")
    await check("no partition.*create a partition", url + "?table=split")
    await database.execute(f"ALTER DATABASE {name} SET default_transaction_read_only = on")
    await check("address of the primary")


@pytest.mark.parametrize(
    ("state", "kind"),
    [("53100", WrongSetup), ("53300", Outage), ("57P03", Outage), ("40P01", Outage), ("XX001", WrongSetup)],
)
def test_trouble_on_the_server_parks_nothing(state, kind):
    assert type(failure_of({"sqlstate": state, "message": "text"}, {})) is kind


async def test_outputs_create_a_table_together_and_again_after_it_is_dropped(url, database):
    async def table_id():
        target = create_target(url, ORIGIN)
        try:
            return await target.connect()
        finally:
            await target.close()

    await asyncio.gather(*(send(url, event(position)) for position in (1, 2, 3)))
    assert await column(database, "position") == [1, 2, 3]
    first_id = await table_id()
    async with connected(url) as target:
        await database.execute("DROP TABLE shoal_events")
        with pytest.raises(Outage, match="filled again"):
            await target.send([event(4)])
    assert await table_id() == await table_id() != first_id
    await send(url, event(4))
    assert await column(database, "position") == [4]


async def test_an_output_notices_that_another_one_has_recreated_its_dropped_table(url, database):
    async with connected(url) as target:
        await database.execute("DROP TABLE shoal_events")
        await send(url, event(1))
        with pytest.raises(Outage, match="filled again"):
            await target.send([event(2)])
    assert await column(database, "position") == [1]


async def test_a_table_name_is_never_read_as_sql(url, database):
    name = """A"; DROP TABLE x; --'$1{0}%s"""
    await send(f"{url}?table=public.{quote(name)}", event(1))
    await send(f"{url}?table={quote(name)}", event(1))
    assert await database.fetchval("SELECT tablename FROM pg_tables WHERE schemaname = 'public'") == name
    assert await column(database, "position", '"' + name.replace('"', '""') + '"') == [1]


@pytest.mark.parametrize(
    "query", ["table=a.b.c", "table=.a", "table=a%00", "table=" + "ä" * 32, "table=", "sslmode=on", "host=x"]
)
def test_wrong_options_are_refused(query):
    with pytest.raises(ValueError, match=r"table|sslmode"):
        create_target(f"postgres://ada@127.0.0.1/db?{query}", ORIGIN)


async def test_a_missing_library_is_reported_with_the_install_command(monkeypatch):
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    with pytest.raises(WrongSetup, match='pip install "asyncpg'):
        await send("postgresql://ada@127.0.0.1:1/db")


async def test_a_connection_that_hangs_can_be_cancelled_and_closed(server, url, database):
    hanging, swallowed = asyncio.Event(), asyncio.Event()

    async def relay(reader, writer):
        async def copy(source, sink):
            while chunk := await source.read(65536):
                if hanging.is_set():
                    swallowed.set()
                else:
                    sink.write(chunk)

        answers, requests = await asyncio.open_connection("127.0.0.1", server.port)
        try:
            await asyncio.gather(copy(reader, requests), copy(answers, writer))
        finally:
            requests.close()

    async with tcp_server(relay) as port, connected(url.replace(f":{server.port}/", f":{port}/")) as target:
        hanging.set()
        sending = asyncio.create_task(target.send([event(1)]))
        await swallowed.wait()
        sending.cancel()
        with pytest.raises(asyncio.CancelledError):
            await sending
    await send(url, event(1))
    assert await column(database, "position") == [1]


@pytest.mark.slow
@pytest.mark.parametrize("kills", [1, pytest.param(15, marks=pytest.mark.soak)])
async def test_each_event_is_stored_once_although_the_server_is_killed(server, url, kills):
    chance, delivered = random.Random(kills), 0

    async def send_until_killed(target):
        nonlocal delivered
        with suppress(Outage, OSError):
            while True:
                end = delivered + chance.randint(1, 200)
                await target.send([event(n + 1) for n in range(max(0, delivered - 20), end)])
                delivered = end

    for _ in range(kills):
        async with connected(url) as target:
            sending = asyncio.create_task(send_until_killed(target))
            await asyncio.sleep(chance.uniform(0.02, 0.1))
            await asyncio.to_thread(server.kill)
            await asyncio.to_thread(server.start)
            await sending
    await send(url, *(event(n + 1) for n in range(delivered, delivered + 200)))
    counts = "SELECT count(*), count(DISTINCT position) FROM shoal_events"
    assert server.sql(counts, url.rpartition("/")[2]) == [f"{delivered + 200}|{delivered + 200}"]


@pytest.mark.slow
async def test_sslmode_says_what_is_verified(tmp_path):
    authority, key = make_ca("test"), make_key()
    (tmp_path / "ca.pem").write_bytes(authority.certificate)
    with closing(Postgresql()) as server:
        pem = server.data / "server.crt"
        pem.write_bytes(sign(authority, make_request("n", key, ["db.example"]), "test", "n") + key)
        pem.chmod(0o600)
        shutil.chown(pem, server.data.stat().st_uid)
        (server.data / "postgresql.auto.conf").write_text("ssl = on\nssl_key_file = 'server.crt'\n")
        (server.data / "pg_hba.conf").write_text("hostssl all all 127.0.0.1/32 scram-sha-256\n")
        server.kill()
        server.start()
        url, ca = server.url("postgres"), f"sslrootcert={tmp_path}/ca.pem"
        for query in ("", "sslmode=require", f"sslmode=verify-ca&{ca}"):
            assert await send(f"{url}?{query}", event(1)) == {}
        for query, reason in (("sslmode=verify-full", "issuer|self-signed"), (ca, "mismatch")):
            with pytest.raises(ssl.SSLCertVerificationError, match=reason):
                await send(f"{url}?{query}")
        with pytest.raises(WrongSetup, match="allow this node"):
            await send(f"{url}?sslmode=disable")


async def test_a_placeholder_differs_from_an_event_of_its_type(url, database):
    lost = Event.of_row(placeholder("cellar", 0, 1, NOW_US))
    assert await send(url, lost, event(2, event_type="$lost")) == {}
    assert await column(database, "content_type") == ["lost", "application/json"]
