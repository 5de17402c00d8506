"""Tests for the behaviour that all connectors share, such as definitions, secrets and status reports.

No response, log line or backup has a secret, and a stored secret is never sent to another URL.
"""

from __future__ import annotations

import asyncio
import json

import pytest

import shoal
from shoal.errors import InvalidRequest
from shoal.features.connectors import running_connector, store_connectors
from shoal.features.connectors.connector import Activity, ConnectorError
from shoal.features.connectors.definitions import InputDefinition
from shoal.features.connectors.views import Counts, Refusal
from shoal.security.tokens import TokenFile
from shoal.storage.transfer.backup_file import BackupFile
from shoal.testing.clock import FakeClock
from tests.support.fixtures.backups import restored
from tests.support.fixtures.cluster import PATIENCE_S, in_process_cluster
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import containing, equal_to, eventually

SECRET = "s3cret"
URL = f"mqtt://ada:{SECRET}@127.0.0.1:1"
HIDDEN = "mqtt://***@127.0.0.1:1"
HOME = {"url": URL, "topics": ["a/+"]}


class FakeConnectors:
    """Creates fake connectors that use no network. While `error` is set, the connectors raise it."""

    def __init__(self):
        self.running = []
        self.removed = []
        self.error = None

    def __call__(self, definition, context):
        if getattr(definition, "topics", None) == ("bad",):
            raise InvalidRequest("this filter is not valid", pointer="/topics/0")
        return FakeConnector(self, definition, context)

    async def only(self):
        """Wait until exactly one connector runs, and return it."""
        await eventually(lambda: len(self.running), equal_to(1))
        return self.running[0]


class FakeConnector:
    def __init__(self, fakes, definition, context):
        self.fakes, self.url, self.context = fakes, definition.url, context

    async def run(self):
        await self.test()
        self.context.activity.succeeded(3)
        self.fakes.running.append(self)
        try:
            await asyncio.Event().wait()
        finally:
            self.fakes.running.remove(self)

    async def test(self):
        if self.fakes.error is not None:
            raise self.fakes.error

    async def status(self):
        return Counts(lag=7, skipped=5, parked=2, lost=1, refusals=[Refusal("a/b", f"{SECRET} is wrong")])

    async def remove(self):
        await self.test()
        self.fakes.removed.append(self.context.id)


@pytest.fixture
def fakes(monkeypatch):
    made = FakeConnectors()
    monkeypatch.setattr(running_connector, "create", made)
    monkeypatch.setattr(running_connector, "RETRY_FIRST_S", 0.005)
    monkeypatch.setattr(store_connectors, "WATCH_S", 0.005)
    return made


@pytest.fixture
async def node(tmp_path, fakes):
    async with running_node(tmp_path / "data") as running:
        yield running


async def put(node, body=HOME, path="/v1/inputs/home"):
    reply = await node.call("PUT", path, body)
    assert reply.status == 200, reply.body
    return reply.json


async def test_sending_back_a_get_keeps_the_secret_and_the_progress(node, fakes):
    await put(node)
    first = await fakes.only()
    await first.context.save(b"42")
    shown = (await node.call("GET", "/v1/inputs/home")).json
    assert shown["url"] == HIDDEN
    await put(node, shown)
    assert fakes.running == [first]
    await put(node, shown | {"topics": ["b"]})
    second = await fakes.only()
    assert second is not first
    assert (second.url, second.context.id, second.context.saved) == (URL, first.context.id, b"42")
    assert fakes.removed == []


async def test_an_input_keeps_its_id_and_its_session_at_another_address(node, fakes):
    await put(node)
    first = (await fakes.only()).context
    await first.save(b"42")
    reply = await node.call("PUT", "/v1/inputs/home", HOME | {"url": "mqtt://127.0.0.1:2"})
    assert "another broker" in reply.json["status"]["last_change"]
    second = (await fakes.only()).context
    assert (second.id, second.saved, fakes.removed) == (first.id, b"42", [])


async def test_a_refused_definition_leaves_the_former_one_running(node, fakes, monkeypatch):
    await put(node)
    first = await fakes.only()
    urls = ["mqtt://***@127.0.0.2:1", f"mqtt://ada:1/{SECRET}@127.0.0.1", f"mqtt://ada:{SECRET}", SECRET]
    urls += [f"mqtt://127.0.0.1?password={SECRET}", f"postgresql://ada:{SECRET}@127.0.0.1", f"{URL}\n"]
    for change in [{"topics": ["bad"]}, {"topics": []}, {"topic": "a"}, *({"url": url} for url in urls)]:
        reply = await node.call("PUT", "/v1/inputs/home", HOME | change)
        assert (reply.status, SECRET.encode() in reply.body) == (400, False), change
    for name in ("%24system", "a%2Fb", "a*", "a" * 65):
        assert (await node.call("PUT", f"/v1/inputs/{name}", HOME)).status == 400
    monkeypatch.setattr(store_connectors, "MAX_CONNECTORS", 1)
    assert b"at most 1 inputs" in (await node.call("PUT", "/v1/inputs/second", HOME)).body
    assert fakes.running == [first]
    await put(node, HOME | {"topics": ["b"]})
    await put(node, {"url": URL}, "/v1/outputs/home")


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (ConnectorError(f"{SECRET} is refused"), "*** is refused"),
        (ConnectionRefusedError(111, URL), "connection refused"),
        (ExceptionGroup("", [KeyError(f"x{SECRET}")]), "the exchange with the server failed (KeyError)"),
    ],
)
async def test_a_failure_is_shown_everywhere_logged_once_and_retried(node, fakes, caplog, error, reason):
    fakes.error = error
    await put(node, {"url": URL}, "/v1/outputs/central")
    await eventually(lambda: caplog.text, containing("is failing"))
    assert (await node.call("POST", "/v1/outputs/central/test")).json == {"target": HIDDEN, "error": reason}
    listed, health, metrics = [
        await node.call("GET", path) for path in ("/v1/outputs", "/v1/health", "/metrics")
    ]
    status = listed.json["outputs"][0]["status"]
    assert (status["state"], status["last_error"], status["last_success_at"]) == ("failing", reason, None)
    assert health.json["level"] != "ok"
    assert health.json["problems"] == [
        f"output central is failing: {reason}. Check it with `shoal output test central`"
    ]
    for name, value in {"failing": 1, "lag": 7, "parked": 2, "lost_total": 1}.items():
        assert f'shoal_output_{name}{{output="central",store="main"}} {value}.0' in metrics.body.decode()
    fakes.error = None
    await fakes.only()
    status = (await node.call("GET", "/v1/outputs/central")).json["status"]
    assert (status["state"], status["last_error"], status["transferred"]) == ("running", reason, 3)
    assert (await node.call("GET", "/v1/health")).json["problems"] == []
    assert caplog.text.count("is failing") == 1
    assert SECRET not in caplog.text + (listed.body + health.body + metrics.body).decode()


async def test_a_removal_needs_no_other_side_and_leaves_nothing_behind(node, fakes, caplog):
    await put(node)
    await (await fakes.only()).context.save(b"42")
    fakes.error = ConnectorError("the broker is away")
    assert (await node.call("DELETE", "/v1/inputs/home")).status == 204
    assert "could not clean up" in caplog.text
    assert (await node.call("DELETE", "/v1/inputs/home")).status == 404
    assert b"shoal_input" not in (await node.call("GET", "/metrics")).body
    assert fakes.running == []
    fakes.error = None
    await put(node)
    assert (await fakes.only()).context.saved == b"null"


async def test_a_connector_continues_if_its_change_cannot_be_saved(node, fakes, monkeypatch):
    async def applied_but_unconfirmed(collection, changes):
        await save(collection, changes)
        if changes:
            raise shoal.errors.OutcomeUnknown("no confirmation arrived")

    await put(node)
    save = store_connectors.PrivateCollection.save
    monkeypatch.setattr(store_connectors.PrivateCollection, "save", applied_but_unconfirmed)
    assert (await node.call("DELETE", "/v1/inputs/home")).code == "outcome-unknown"
    monkeypatch.setattr(store_connectors.PrivateCollection, "save", save)
    store = (await fakes.only()).context.store
    await put(node)
    stored = store_connectors.PrivateCollection(store.private_document, "connectors")
    assert [*await stored.load()] == ["input/home"]


async def test_dropping_a_store_stops_its_connectors(node, fakes):
    await put(await node.fresh())
    name = (await fakes.only()).context.store.name
    assert (await node.call("DELETE", f"/v1/stores/{name}")).status == 204
    await eventually(lambda: not fakes.running)


async def test_a_backup_has_the_definitions_without_their_secrets(node, fakes, tmp_path_factory):
    place = tmp_path_factory.mktemp("restore")
    await put(node)
    await (await fakes.only()).context.save(b"42")
    (place / "backup").write_bytes((await node.call("GET", "/v1/backup")).body)
    await node.call("DELETE", "/v1/inputs/home")
    await restored([await asyncio.to_thread(BackupFile, place / "backup")], place / "data")
    assert not any(SECRET.encode() in file.read_bytes() for file in place.rglob("*") if file.is_file())
    async with running_node(place / "data") as new:
        shown = (await new.call("GET", "/v1/inputs/home")).json
        assert "set it again with the full URL" in shown["status"]["last_error"]
        assert (await new.call("PUT", "/v1/inputs/home", shown)).status == 400
        assert fakes.running == []
        await put(new)
        assert (await fakes.only()).context.saved == b"42"


async def test_only_the_leader_runs_a_connector_and_the_next_continues(tmp_path, monkeypatch, fakes):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(2)
        async with shoal.connect(cluster.up["n2"].http.url) as store:
            assert (await store.inputs.set("home", InputDefinition(URL, ("a",)))).url == HIDDEN
            first = await fakes.only()
            await first.context.save(json.dumps([1]).encode())
            await cluster.restore_leader("n2")
            await eventually(lambda: fakes.running and first not in fakes.running)
            second = await fakes.only()
            assert second.context.store is cluster.up["n2"].node.node.store("main")
            assert (second.url, second.context.id, second.context.saved) == (URL, first.context.id, b"[1]")
            assert (await store.inputs.test("home")).error is None
            await store.inputs.remove("home")
            assert (await store.inputs.list()).inputs == []


def test_the_rate_is_the_mean_of_the_last_minute():
    clock = FakeClock()
    activity = Activity("input home", clock)
    rates = []
    for pause_s, count in ((0, 10), (9, 90), (55, 30), (60, 0)):
        clock.advance(pause_s * 1000)
        activity.succeeded(count)
        rates.append(activity.status(Counts()).rate_per_s)
    assert rates == [10, 10, 2, 0]


def test_a_short_password_is_hidden_without_garbling_other_words():
    assert Activity("", FakeClock(), "e").safe("the server refused 'e'\n") == "the server refused '***' "
    assert Activity("", FakeClock(), SECRET).safe(f"ada%3A{SECRET}") == "ada%3A***"


async def test_only_an_admin_changes_connectors_and_a_limited_token_sees_none(tmp_path, fakes):
    async def headers(role, *streams):
        token = await asyncio.to_thread(TokenFile(tmp_path).add, role, streams=streams)
        return {"Authorization": f"Bearer {token}"}

    admin, reader, limited = await headers("admin"), await headers("read"), await headers("admin", "home/*")
    fakes.error = ConnectorError("the broker is away")
    async with running_node(tmp_path) as node:
        for refused in (reader, limited):
            assert (await node.call("PUT", "/v1/inputs/cellar", HOME, headers=refused)).status == 403
        assert (await node.call("PUT", "/v1/inputs/cellar", HOME, headers=admin)).status == 200
        async with asyncio.timeout(PATIENCE_S):
            while b"cellar" not in (await node.call("GET", "/v1/health", headers=reader)).body:
                pass
        await eventually(
            lambda: node.call("GET", "/v1/health", headers=reader), lambda reply: b"cellar" in reply.body
        )
