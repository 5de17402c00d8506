"""A token with the role `read` changes nothing, whichever route it calls."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import aiohttp
import pytest

import shoal
from shoal.errors import Forbidden
from shoal_host.local.cluster_layout import free_port
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.fixtures.tokens import add, bearer
from tests.support.routes import ROUTES

IDS = {"stream_id": "orders", "version": "0", "event_id": "second", "id": "c", "name": "it", "store": "main"}
QUERIES = {
    "/streams/{stream_id}/version_at": "at=2100-01-01T00:00:00Z",
    "/series": "stream=orders&field=n",
    "/related": "causation_id=first",
    "/overrides": "stream=orders",
    "/subscriptions/{name}/events": "consumer=real",
}
DOCUMENTS = ("subscriptions", "subscription-stats", "subscriptions/it/parked", "streams/orders/snapshots")


async def fill(admin: HttpNode) -> str:
    """Give the store one of everything, and orders that are parked, leased and waiting. Return the lease."""
    orders = [
        {"event_type": "t", "data": {"n": 1}, "event_id": name, "metadata": metadata}
        for name, metadata in (
            ("first", {}),
            ("second", {"causation_id": "first"}),
            ("third", {}),
            ("fourth", {}),
        )
    ]
    for method, path, body in (
        ("PUT", "inputs/it", {"url": f"mqtt://127.0.0.1:{free_port()}", "topics": ["a"]}),
        ("PUT", "outputs/it", {"url": f"mqtt://127.0.0.1:{free_port()}", "stream_pattern": "none"}),
        ("PUT", "alarms/it", {"condition": {"kind": "value", "stream": "none", "field": "n", "above": 5}}),
        ("PUT", "subscriptions/it", {"type": "stream", "selector": "orders", "ordered": False}),
        ("POST", "streams/orders", orders),
        ("PUT", "streams/orders/snapshots/0", {"data": {}}),
    ):
        reply = await admin.call(method, f"/v1/{path}", body)
        assert reply.status < 300, (path, reply)
    pulled = await admin.call("POST", "/v1/subscriptions/it/pull", {"count": 2, "consumer": "real"})
    parked, leased = (str(each["lease"]) for each in pulled.json["events"])
    await admin.call("POST", "/v1/subscriptions/it/nack", {"leases": [parked], "action": "park"})
    return leased


async def state(admin: HttpNode) -> dict[str, Any]:
    """The length of the log, which has every durable change, and the leases and consumers, which it lacks."""
    found = {path: (await admin.call("GET", f"/v1/{path}")).json for path in (*DOCUMENTS, "tokens")}
    return found | {"log": (await admin.call("GET", "/v1/cluster")).json["last_index"]}


async def call_every_route(node: HttpNode, lease: str) -> dict[tuple[str, str], int]:
    """Send each route a request that it would carry out, and return the statuses."""
    bodies = {
        "/query": {"items": [{}]},
        # This leaves an event for the live route.
        "/subscriptions/{name}/pull": {"count": 1, "consumer": "real"},
        "/export/beginnings": {"streams": [{"stream_id": "orders", "version": 1, "through": 3}]},
        "/subscriptions/{name}/wait": {"position": 3, "wait_ms": 1, "stream_id": "other"},
        **{f"/subscriptions/{{name}}/{verb}": {"leases": [lease]} for verb in ("ack", "nack", "extend")},
        "/subscriptions/{name}/attend": {"consumer": "reader", "wait_ms": 1},
        "/subscriptions/{name}/leave": {"consumer": "real"},
    }
    statuses = {}
    for route in ROUTES:
        path = route.paths()[0]
        url = node.url + "/".join(
            IDS.get(each.strip("{}"), "x") if "{" in each else each for each in path.split("/")
        )
        if route.path.endswith("-channel"):
            try:
                async with node.session.ws_connect(url):
                    statuses[route.method, route.path] = 101
            except aiohttp.WSServerHandshakeError as error:
                statuses[route.method, route.path] = error.status
        elif route.role is not None:
            body = None if route.body is None else bodies.get(route.path, {})
            query = QUERIES.get(route.path, "")
            async with node.session.request(route.method, f"{url}?{query}", json=body) as response:
                statuses[route.method, route.path] = response.status
                if response.content_type == "text/event-stream":
                    await response.content.readuntil(b"lease")
                else:
                    await response.read()
    return statuses


@pytest.mark.parametrize(("role", "changes"), [("read", False), ("consume", True)])
async def test_the_state_after_a_call_of_every_route(tmp_path: Path, role: Any, changes: bool) -> None:
    """The case of `consume` shows that the calls would have an effect, and that `state` would show it."""
    texts = [await add(tmp_path, "admin"), await add(tmp_path, role)]
    async with (
        running_node(tmp_path) as node,
        aiohttp.ClientSession(headers=bearer(texts[0])) as of_admin,
        aiohttp.ClientSession(headers=bearer(texts[1])) as of_caller,
    ):
        admin = HttpNode(node.url, of_admin)
        lease = await fill(admin)
        before = await state(admin)
        statuses = await call_every_route(HttpNode(node.url, of_caller), lease)
        assert (await state(admin) != before) is changes
        if not changes:
            # A new route fails here until it gets a request that it accepts.
            assert {route: status for route, status in statuses.items() if 300 <= status != 403} == {}
            for seen in ("stats", "parked"):
                assert statuses["GET", f"/subscriptions/{{name}}/{seen}"] == 200


async def test_a_reader_watches_a_subscription_and_a_consumer_gets_its_events(tmp_path: Path) -> None:
    texts = [await add(tmp_path, role) for role in ("append", "consume", "read")]
    async with (
        running_node(tmp_path) as node,
        shoal.connect(node.url, token=texts[0]) as owner,
        shoal.connect(node.url, token=texts[1]) as consumer,
        shoal.connect(node.url, token=texts[2]) as reader,
    ):
        await owner.subscriptions.create("stream", "orders", "shipping")
        await owner.streams.append("orders", shoal.ANY_VERSION, [shoal.NewEvent("ordered", {})])
        with pytest.raises(Forbidden, match="needs the role consume, but the token has read"):
            await reader.subscriptions.pull("shipping")
        assert (await reader.subscriptions.stats("shipping")).lag == 1
        assert len(await consumer.subscriptions.pull("shipping")) == 1
        assert (await reader.subscriptions.stats("shipping")).in_flight == 1
