"""Tests that each remedy works on a real PostgreSQL server, and that no single event blocks the output."""

from __future__ import annotations

import json
import re

import pytest

from shoal.features.connectors.outputs import engine
from shoal.features.connectors.outputs.target import Refused, WrongSetup
from tests.integration.connectors.test_postgresql_target import event, send
from tests.support.fakes.output_target import set_output, until_status
from tests.support.servers.postgresql import shared_postgresql

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]

BAD = "data = '13'"
TRIGGER = (
    "CREATE FUNCTION rule() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN IF NEW.{} THEN {}; END IF; RETURN NEW; END$$; "
    "CREATE TRIGGER rule BEFORE INSERT ON shoal_events FOR EACH ROW EXECUTE FUNCTION rule()"
)
NO_TRIGGER = "DROP TRIGGER rule ON shoal_events"
RULES = {
    "constraint": (
        f"ALTER TABLE shoal_events ADD CONSTRAINT rule CHECK (NOT {BAD})",
        "drop that constraint",
        "ALTER TABLE shoal_events DROP CONSTRAINT rule",
    ),
    "trigger": (TRIGGER.format(BAD, "RAISE 'no' USING ERRCODE = '40001'"), "a trigger", NO_TRIGGER),
    "privilege of a trigger": (
        "CREATE TABLE audit (n int); " + TRIGGER.format(BAD, "INSERT INTO audit VALUES (1)"),
        "table audit; a trigger.*grant",
        "GRANT INSERT ON audit TO PUBLIC",
    ),
    "policy": (
        f"ALTER TABLE shoal_events ENABLE ROW LEVEL SECURITY; CREATE POLICY few ON shoal_events USING (NOT {BAD})",
        "CREATE POLICY",
        "CREATE POLICY rest ON shoal_events USING (true)",
    ),
    "generated column": (
        "ALTER TABLE shoal_events ADD n int GENERATED ALWAYS AS (1 / (data::int - 13)) STORED",
        "generated columns",
        "ALTER TABLE shoal_events DROP n",
    ),
}


def new_user(postgresql, database):
    postgresql.sql(f"CREATE USER user_{database} PASSWORD 'unguessable'")
    return postgresql.url(database, f"user_{database}", "unguessable")


@pytest.mark.parametrize("rule", RULES)
async def test_a_rule_parks_events_only_if_the_table_accepts_others(server, monkeypatch, rule):
    monkeypatch.setattr(engine, "BATCH_EVENTS", 2)
    monkeypatch.setattr(engine, "FIRST_RETRY_S", 0.005)
    postgresql, (add, remedy, follow) = shared_postgresql(), RULES[rule]
    database = postgresql.new_database()
    await send(postgresql.url(database))
    postgresql.sql(f"GRANT INSERT, SELECT ON shoal_events TO PUBLIC; {add}", database)
    await server.append("a", *[13] * 5)
    await set_output(server, new_user(postgresql, database))
    assert re.search(remedy, (await until_status(server, state="failing", lag=5, parked=0))["last_error"])
    await server.append("a", 1)
    status = await until_status(server, state="running", lag=0, parked=5, transferred=1)
    assert re.search(remedy, status["refusals"][0]["reason"])
    postgresql.sql(follow, database)
    await server.call("POST", "/v1/subscriptions/%24output:out/parked/replay")
    await until_status(server, lag=0, parked=0)
    assert postgresql.sql("SELECT count(*) FROM shoal_events", database) == ["6"]
    await server.call("DELETE", "/v1/outputs/out")


@pytest.mark.parametrize(
    ("query", "setup", "steps"),
    [
        ("", "REVOKE ALL ON SCHEMA public FROM PUBLIC", 3),
        ("", "", 3),
        ("?table=Site.events", "", 3),
        ("?table=site.events", "CREATE SCHEMA site", 4),
        ("?table=shoal_events", "", 3),
    ],
)
async def test_a_role_without_privileges_gets_there_by_running_each_remedy(query, setup, steps):
    postgresql = shared_postgresql()
    database = postgresql.new_database()
    url = new_user(postgresql, database) + query
    if "shoal_events" in query:
        await send(postgresql.url(database))
    revoke = f"REVOKE ALL ON DATABASE {database} FROM PUBLIC; REVOKE ALL ON FUNCTION pg_control_system() FROM PUBLIC"
    postgresql.sql(f"{revoke}; {setup}", database)
    for _ in range(steps):
        with pytest.raises(WrongSetup) as raised:
            await send(url, event(1))
        postgresql.sql(str(raised.value).rpartition(" run ")[2], database)
    assert await send(url, event(1)) == {}


async def test_added_columns_and_partitions_name_their_remedies():
    postgresql = shared_postgresql()
    database = postgresql.new_database()
    url = new_user(postgresql, database) + "?table=t"
    await send(postgresql.url(database))
    postgresql.sql(
        "CREATE TABLE t (LIKE shoal_events INCLUDING ALL, id serial, site text NOT NULL) "
        "PARTITION BY RANGE (recorded_at); GRANT INSERT, SELECT ON t TO PUBLIC",
        database,
    )
    for remedy, follow in (
        ("GRANT USAGE ON SEQUENCE", "GRANT USAGE ON SEQUENCE t_id_seq TO PUBLIC"),
        ("DEFAULT partition", "CREATE TABLE rest PARTITION OF t DEFAULT"),
        ("give that column a default", "ALTER TABLE t ALTER site SET DEFAULT 'home'"),
    ):
        with pytest.raises(WrongSetup, match=remedy):
            await send(url, event(1))
        postgresql.sql(follow, database)
    assert await send(url, event(1)) == {}


async def test_only_a_character_that_the_encoding_lacks_is_refused():
    postgresql = shared_postgresql()
    for encoding in ("SQL_ASCII", "LATIN1"):
        postgresql.sql(f"CREATE DATABASE in_{encoding} ENCODING '{encoding}' TEMPLATE template0")
    value = ["°C € 🌡", '\\u00b0 \\° "\n\x01']
    escaped = event(1, json.dumps(value).encode())
    assert await send(postgresql.url("in_sql_ascii"), escaped) == {}
    assert json.loads(postgresql.sql("SELECT data FROM shoal_events", "in_sql_ascii")[0]) == value
    assert await send(postgresql.url("in_latin1"), event(2, rb'"\u00B0C"')) == {}
    with pytest.raises(Refused, match="encoding is the cause") as raised:
        await send(postgresql.url("in_latin1"), escaped)
    postgresql.sql(str(raised.value).rpartition("made with ")[2].replace("NAME", "in_utf8"))
    assert await send(postgresql.url("in_utf8"), escaped) == {}
    for unreadable in (
        event(3, rb'"\ud800"'),
        event(3, stream_id="a\0"),
        event(3, b"[" * 10**5 + b"]" * 10**5),
    ):
        with pytest.raises(Refused, match="no PostgreSQL table"):
            await send(postgresql.url("in_sql_ascii"), unreadable)
