"""A call that loses a response has the effect and the result of an undisturbed call, or says that it cannot know."""

from __future__ import annotations

import ast
import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec import json
from yarl import URL

import shoal
import shoal_host
from shoal.client.alarms import RemoteAlarms
from shoal.client.connectors import RemoteConnectors, RemoteSites
from shoal.client.retry import RetryPolicy
from shoal.errors import InvalidRequest, ShoalError
from shoal.features.alarms.rules import AlarmRule, SilentCondition
from shoal.features.connectors.definitions import OutputDefinition
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.model.time.views import ShownCorrection
from shoal.types import EventFilter, NewEvent, Query, QueryItem, StreamWrite
from shoal_host.admin import adopt, cluster_client, token_client
from shoal_host.arguments.options import Target
from shoal_host.commands.boards import cluster, cluster_time
from shoal_host.invitations import inviter
from shoal_host.mp import registry
from shoal_host.mp.releases import signed_release
from tests.support.fakes.cluster_views import cluster_view
from tests.support.random_calls import METHODS, Call, Caller, Lease, comparable

NUMBERS = count()
THEN = "2020-01-01T00:00:00Z"
NEW = [NewEvent("t", {}, occurred_at=THEN)] * 2
NAMED = [NewEvent("t", {}, event_id="new", occurred_at=THEN)]
RULE = AlarmRule(SilentCondition("s"), for_ms=3_600_000)
REMOVAL = {"keep_versions": 1, "require_snapshot": False, "force": True}
KEY = Ed25519PrivateKey.generate()
CORRECTION = ShownCorrection("c", 1, 2, 1_000_000)


def call(method, *args, **named):
    return Call(method, args, named)


RECOVERED = [
    call("streams.append", "s", 9, NEW),
    call("streams.append", "s", -2, NEW, skip_known=True),
    call("streams.append", "s", 0, NEW),
    call(
        "streams.append_many", [StreamWrite("s", 9, NEW), StreamWrite("t", -1, NEW), StreamWrite("u", -2, [])]
    ),
    call("streams.delete", "s", hard=True),
    call("streams.scavenge", "s", limit=2, dry_run=True, **REMOVAL),
    call("streams.scavenge_matching", "s*", dry_run=True, **REMOVAL),
    call("subscriptions.create", "all", None, "other", start_from="end"),
    call("subscriptions.unsubscribe", "sub"),
    call("subscriptions.unsubscribe", "missing"),
    call("subscriptions.pull", "sub", 2),
    call("subscriptions.ack", "s", "sub", 1),
    call("subscriptions.ack_leases", "sub", leases=[Lease(1)]),
    call("subscriptions.ack_through", "sub", 3),
    call("subscriptions.ack_events", "sub", [("s", 1)]),
    *(
        call("subscriptions.nack", "sub", leases=[Lease(1)], action=each)
        for each in ("retry", "park", "skip")
    ),
    call("subscriptions.extend", "sub", leases=[Lease(1)]),
    call("subscriptions.leave", "sub", "default"),
    call("alarms.set", "new", RULE),
    call("alarms.mute", "alarm", 60_000),
    call("alarms.unmute", "alarm"),
    call("alarms.mark_diagnostic", "s", "n"),
    call("connectors.set", "new"),
    call("connectors.test", "out"),
    call("host._confirm_level"),
    call("host._save"),
    call("host._remove"),
    call("host._make_store"),
    call("host.request", "PUT", "devices/{}"),
    call("host.request", "POST", "devices/{}/rotate"),
    call("host.request", "PUT", "releases/{}"),
]
"""Calls whose repeat finds out what the first attempt did."""
UNKNOWN = [
    call("streams.delete", "s"),
    call("streams.delete", "s", hard=True, expected_version=9),
    call("streams.scavenge", "s", limit=2, **REMOVAL),
    call("streams.scavenge", "s", **REMOVAL),
    call("streams.scavenge_matching", "s*", limit=2, **REMOVAL),
    call("streams.scavenge_matching", "s*", **REMOVAL),
    call("snapshots.save", "s", 2, {}),
    call("snapshots.delete", "s"),
    call("snapshots.delete_at", "s", 0),
    call("subscriptions.update", "sub", max_retries=3),
    call("subscriptions.reset", "sub", "end"),
    call("subscriptions.replay_parked", "sub", 1),
    call("subscriptions.skip_parked", "sub"),
    call("retention.set", "x*", max_count=1),
    call("retention.remove", "policy"),
    call("alarms.test", "alarm"),
    call("alarms.remove", "alarm"),
    call("alarms.set_default_targets", []),
    call("connectors.remove", "out"),
    *(call(f"sites.{name}", "unnamed") for name in ("dismiss", "forget")),
    call("host.request", "DELETE", "devices/{}"),
    call("host.request", "DELETE", "releases/{}"),
]
"""Calls that are sent once, and say that their outcome is unknown."""
READS = [
    *(call(f"streams.{name}", "s") for name in ("read", "read_page", "get_version", "exists")),
    *(call(f"streams.{name}") for name in ("read_all", "list_streams", "list_page")),
    *(call(f"streams.{name}", "s", THEN) for name in ("read_until", "version_at")),
    *(call(f"streams.{name}", ["t"]) for name in ("read_by_event_types", "read_by_tags")),
    *(call(f"streams.{name}", EventFilter(), 0) for name in ("read_events", "tail")),
    *(call("streams.read_event", "s", 1), call("streams.read_range", "s", THEN, THEN)),
    *(call("streams.query", Query([QueryItem()])), call("streams.find_event", "e1"), call("aggregate", "s")),
    call("series", "s", "n", every="1d"),
    *(call(f"snapshots.{name}", "s") for name in ("load", "list", "exists")),
    *(call(f"snapshots.{name}", "s", 0) for name in ("load_at", "exists_at")),
    *(
        call(f"subscriptions.{name}", "sub")
        for name in ("get", "exists", "stats", "parked", "parked_page", "failing")
    ),
    call("subscriptions.wait_for", "sub", 0),
    *(call("subscriptions.all_stats"), call("retention.get", "policy"), call("alarms.default_targets")),
    *(call(f"{part}.list") for part in ("subscriptions", "retention", "alarms", "connectors", "sites")),
    *(call(method, "e1") for method in METHODS if method.startswith("causation")),
    call("host._corrections"),
]
TESTED_ELSEWHERE = {"host.change", "host.create_token", "host.revoke_token", "host._revoke_elsewhere"}
"""A change of the members is sent once and then looked up, which takes a cluster (tests/integration/cli).

The others change tokens, and have a test of their own below.
"""


class LossyProxy:
    """Forwards requests and frames of appends to a node, and loses the response to the one with the number `lost`."""

    def __init__(self, url, session):
        self.url, self._session = url, session
        self.requests, self.lost, self.gateway = 0, None, False

    async def forward(self, request):
        if request.path == "/v1/cluster":  # The client would learn the node's own address.
            return web.Response(status=404)
        if request.path.endswith("/read-channel"):  # Its opening is no call, and must not use up the loss.
            return web.Response(status=404)
        if request.path.endswith("/append-channel"):
            return await self._forward_frames(request)
        self.requests += 1
        losing = self.requests == self.lost
        url, body = URL(self.url + request.raw_path, encoded=True), await request.read()
        headers = {name: value for name, value in request.headers.items() if name != "Host"}
        async with self._session.request(request.method, url, data=body or None, headers=headers) as reply:
            if losing:
                if not self.gateway:
                    request.transport.abort()
                return web.Response(status=502)
            if reply.content_type == "text/event-stream":
                return web.Response(
                    body=await reply.content.readuntil(b"caught-up") + await reply.content.readuntil(b"\n\n"),
                    content_type=reply.content_type,
                )
            return web.Response(status=reply.status, body=await reply.read(), headers=reply.headers)

    async def _forward_frames(self, request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async with self._session.ws_connect(self.url + request.raw_path) as node:
            async for message in socket:
                self.requests += 1
                await node.send_bytes(message.data)
                response = await node.receive_bytes()
                if self.requests == self.lost:
                    request.transport.abort()
                    break
                await socket.send_bytes(response)
        return socket


class Trial:
    """A new store that has something of everything, and a client that reaches it through a `LossyProxy`."""

    def __init__(self, store, proxy, target):
        self.store, self.proxy, self._target = store, proxy, target
        self._caller = Caller(store)
        store.connectors = store.outputs

    async def prepare(self, method):
        store = self.store
        await store.streams.append(
            "s", -1, [NewEvent("t", {}, event_id=f"e{n}", occurred_at=THEN) for n in range(10)]
        )
        await store.snapshots.save("s", 0, {})
        await store.retention.set("y*", name="policy", max_count=1)
        await store.subscriptions.create("all", None, "sub", backoff_ms=[3_600_000], ordered=False)
        await self.make(call("subscriptions.pull", "sub", 3))
        await self.make(call("subscriptions.nack", "sub", leases=[Lease(0)], action="park"))
        if method.startswith("alarms"):
            await store.alarms.set("alarm", RULE)
        if method.startswith("connectors"):
            await self.make(call("connectors.set", "out"))
        if method.startswith("sites"):
            copy = {"stream_id": "copy", "event_id": "1", "event_type": "t", "occurred_at": 0, "data": 1}
            url = f"{self.proxy.url}/v1/stores/{self._target.store}/copies"
            (await self.proxy._session.post(url, json={"events": [copy]})).release()
        if method == "host._remove":
            await self.make(call("host._save"))
        if method == "host.request":
            await self.make(call(method, "PUT", "devices/{}"))
            await self.make(call(method, "PUT", "releases/{}"))

    async def make(self, made):
        """Return the comparable result or error of a call."""
        if made.method == "connectors.set":
            url = self.proxy.url.replace("http", "shoal+http")
            made = call(made.method, *made.args, OutputDefinition(url, stream_pattern="nothing", start="now"))
        if not made.method.startswith("host."):
            return self._general(await self._caller.outcome(made))
        try:
            return self._general(comparable(await self._as_the_command_line(made.method[5:], *made.args)))
        except ShoalError as error:
            return comparable(error)

    async def _as_the_command_line(self, method, *args):
        target, name = self._target, self._target.store
        if method == "_make_store":
            return await adopt._make_store(target, name)
        if method == "request":
            verb, path = args
            body = {"key": "ab" * 32} if "devices" in path else signed_release({"app.py": b""}, name, 1, KEY)
            body = json.encode(body) if verb == "PUT" else None
            reply = await asyncio.to_thread(registry.request, target, verb, path.format(name), body)
            return reply and {key: value for key, value in json.decode(reply).items() if key != "salt"}
        command, *args = {
            "_save": (cluster_time, name, CORRECTION),
            "_remove": (cluster_time, name, "c"),
            "_corrections": (cluster_time, name),
            "_confirm_level": (cluster, LATEST_LEVEL),
        }[method]
        async with cluster_client.open_cluster(target) as client:
            return await getattr(command, method)(client, *args)

    async def effect(self, method):
        """Return all that can be read from the store, apart from ids and counts of deliveries."""
        found = [
            [
                (e.stream_id, e.version, e.position, e.clock_us if e.stream_id == "s" else 0)
                for e in await self.store.streams.read_all(allow_removed=True)
            ],
            *[await self.make(call(f"{part}.list")) for part in ("subscriptions", "retention")],
            await self.make(call("snapshots.list", "s")),
            await self.make(call("subscriptions.parked", "sub")),
            [(each.in_flight, each.waiting, each.lag) for each in await self.store.subscriptions.all_stats()],
            await self.make(call("host._corrections")),
        ]
        if method.startswith(("alarms", "connectors")):
            found.append(await self.make(call(f"{method.partition('.')[0]}.list")))
        if method.startswith("sites"):
            found.append([each.name for each in (await self.store.sites.list()).sites])
        if method == "host.request":
            found += [await self.make(call(method, "GET", path)) for path in ("devices/{}", "releases/{}")]
        return found

    def _general(self, outcome):
        """Remove what differs between two trials: names, addresses, times, and how often an event was sent."""
        if isinstance(outcome, dict):
            return {key: self._general(value) for key, value in outcome.items() if key not in _OF_A_TRIAL}
        if isinstance(outcome, list):
            return [*map(self._general, outcome)]
        if isinstance(outcome, float):
            return outcome
        return outcome.replace(self._target.store, "").replace(self._target.urls[0].rpartition(":")[2], "")


_OF_A_TRIAL = {"attempt", "status", "since", "until"}


@asynccontextmanager
async def new_trial(shoald, method):
    name = f"trial-{next(NUMBERS):04}"
    async with AsyncExitStack() as stack:
        await shoald._node.create_store(name)
        stack.push_async_callback(shoald._node.drop_store, name)
        proxy = LossyProxy(shoald.urls[0], await stack.enter_async_context(aiohttp.ClientSession()))
        url = str((await stack.enter_async_context(RawTestServer(proxy.forward))).make_url(""))
        store = shoal.connect(url, store=name, retry=RetryPolicy(base_ms=1), timeout_ms=30_000)
        trial = Trial(await stack.enter_async_context(store), proxy, Target((url,), None, name))
        await trial.prepare(method)
        proxy.requests = 0
        yield trial


def _id(made):
    return "-".join([made.method, *made.named, *(each for each in made.args if isinstance(each, str))])


@pytest.mark.sampled
@pytest.mark.parametrize(
    "made",
    [
        pytest.param(each, marks=() if "limit" in each.named or "pull" in each.method else pytest.mark.slow)
        for each in RECOVERED + UNKNOWN
    ],
    ids=_id,
)
async def test_a_lost_response_changes_neither_effect_nor_result(shoald, made):
    async with new_trial(shoald, made.method) as trial:
        result, requests = await trial.make(made), trial.proxy.requests
        effect = await trial.effect(made.method)
    assert "InvalidRequest" not in str(result)
    async with new_trial(shoald, made.method) as trial:
        trial.proxy.lost = requests
        disturbed = await trial.make(made)
        if made in UNKNOWN:
            assert (disturbed["outcome"], trial.proxy.requests) == ("str 'unknown'", requests)
        else:
            assert trial.proxy.requests > requests
            assert disturbed == result
        assert await trial.effect(made.method) == effect


@pytest.mark.slow
async def test_a_lost_response_does_not_change_what_a_read_returns(shoald):
    async with new_trial(shoald, "") as trial:
        for made in READS:
            result = await trial.make(made)
            trial.proxy.lost = trial.proxy.requests + 1
            assert await trial.make(made) == result, made
            assert trial.proxy.requests > trial.proxy.lost, made


async def test_a_repeated_append_of_chosen_ids_stores_them_once_and_finds_them_stored(shoald):
    async with new_trial(shoald, "") as trial:
        trial.proxy.lost = 1
        appended = await trial.store.streams.append("s", 9, NAMED)
        assert (appended, appended.duplicate, await trial.store.streams.get_version("s")) == (10, True, 10)


async def test_a_removal_in_several_requests_does_not_claim_to_have_changed_nothing(shoald, monkeypatch):
    monkeypatch.setattr("shoal.client.streams._SCAVENGE_BATCH", 2)
    async with new_trial(shoald, "") as trial:
        forward = trial.proxy._session.request

        def refuse_the_second(method, url, **options):
            return forward(method, url if trial.proxy.requests == 1 else url.with_query(wrong=1), **options)

        trial.proxy._session = SimpleNamespace(request=refuse_the_second)
        with pytest.raises(InvalidRequest) as raised:
            await trial.store.streams.scavenge("s", **REMOVAL)
        assert raised.value.outcome == "unknown"


async def test_a_change_of_tokens_is_sent_once(shoald, capsys):
    async with new_trial(shoald, "") as trial:
        proxy, target = trial.proxy, trial._target
        proxy.gateway, proxy.lost = True, 1
        with pytest.raises(ShoalError) as raised:
            await asyncio.to_thread(token_client.create_token, target, "read", "", [], 0)
        assert (raised.value.outcome, proxy.requests) == ("unknown", 1)
        proxy.lost = 2
        await inviter._revoke_elsewhere(target, cluster_view(members=[{"url": target.urls[0]}]), None)
        assert (proxy.requests, "may be left over" in capsys.readouterr().err) == (2, True)


@pytest.mark.slow
async def test_no_call_is_left_out():
    parts = {"alarms": RemoteAlarms, "connectors": RemoteConnectors, "sites": RemoteSites}
    offered = {
        *METHODS,
        *(f"{part}.{name}" for part, cls in parts.items() for name in vars(cls) if name[0] != "_"),
    }
    sources = (path.read_text() for path in Path(shoal_host.__file__).parent.rglob("*.py"))
    offered |= {"host._corrections"} | {
        f"host.{node.name}"
        for source in sources
        if "Effect." in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)) and "Effect." in ast.unparse(node)
    }
    assert {each.method for each in RECOVERED + UNKNOWN + READS} | TESTED_ELSEWHERE == offered
