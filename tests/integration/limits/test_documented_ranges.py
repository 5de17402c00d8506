"""Tests that a real node accepts each bound that its OpenAPI document states, and refuses the value beyond it."""

from __future__ import annotations

import re
from uuid import uuid4

import pytest
import pytest_asyncio

from shoal.model.delivery.definitions import OPTION_RANGES
from shoal.model.delivery.lease_tokens import Lease

pytestmark = pytest.mark.asyncio(loop_scope="module")

EVENT = {"event_type": "t", "data": 1}
LEASE = Lease(1, 1, 1, 1).token
ALL = {"type": "stream", "selector": "s"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def document(shared_node):
    return (await shared_node.call("GET", "/openapi.json")).json


def edges(schema, item="a"):
    """Yield each value at a bound of `schema`, with its neighbour beyond that bound."""
    for option in schema.get("anyOf", ()):
        yield from edges(option)
    for key, step, make in (
        *(("minimum", -1, int), ("maximum", 1, int), ("maxLength", 1, lambda length: "a" * length)),
        ("maxItems", 1, lambda count: [item(n) if callable(item) else item for n in range(count)]),
    ):
        if key in schema:
            yield make(schema[key]), make(schema[key] + step)
    if schema.get("minItems") == 1:
        yield [item(0) if callable(item) else item], []
    for inside, beyond in edges(schema["items"]) if "items" in schema else ():
        yield [inside], [beyond]


async def check(schema, send, item="a"):
    pairs = list(edges(schema, item))
    assert any(key in str(schema) for key in ("maximum", "maxLength", "maxItems")), "no upper bound is stated"
    for inside, beyond in pairs:
        accepted = await send(inside)
        assert accepted.status in {200, 201, 204, 404, 409}, accepted.body
        assert (await send(beyond)).status in {400, 413}, beyond


@pytest.mark.sampled
@pytest.mark.parametrize("option", OPTION_RANGES)
async def test_subscription_options(server, document, option):
    schemas = document["components"]["schemas"]
    schema = schemas["SentSubscription"]["properties"][option]
    assert schema == schemas["SentOptions"]["properties"][option]
    await check(schema, lambda v: server.call("PUT", f"/v1/subscriptions/{uuid4()}", ALL | {option: v}), 0)


@pytest.mark.parametrize(
    ("name", "field", "target", "body"),
    [
        ("SentNack", "delay_ms", "POST subscriptions/x/nack", lambda f: {"leases": [LEASE]} | f),
        ("SentNack", "reason", "POST subscriptions/x/nack", lambda f: {"leases": [LEASE]} | f),
        (
            "SentNack",
            "leases",
            "POST subscriptions/x/nack",
            lambda f: {"leases": [LEASE for _ in f["leases"]]},
        ),
        ("SentPull", "consumer", "POST subscriptions/x/pull", dict),
        ("SentPull", "count", "POST subscriptions/x/pull", dict),
        ("EventName", "stream_id", "POST subscriptions/x/ack", lambda f: {"events": [{"version": 0} | f]}),
        *(
            ("SentEvent", field, "POST streams/s", lambda f: [EVENT | f])
            for field in ("event_type", "event_id", "tags")
        ),
        *(("Item", field, "POST query", lambda f: {"items": [f]}) for field in ("types", "tags")),
        *(
            ("SentPolicy", field, "PUT retention/p", lambda f: {"pattern": "p", "max_count": 1} | f)
            for field in ("pattern", "max_age_ms", "max_count", "max_bytes")
        ),
        *(
            ("SentRemoval", field, "POST streams/s/scavenge", lambda f: {"keep_versions": 1} | f)
            for field in ("before_version", "keep_versions", "limit")
        ),
    ],
)
async def test_fields_of_bodies(server, document, name, field, target, body):
    method, path = target.split()
    schema = document["components"]["schemas"][name]["properties"][field]
    await check(schema, lambda value: server.call(method, f"/v1/{path}", body({field: value})), str)


async def test_the_number_of_appends_in_a_request(server, document):
    schema = document["components"]["schemas"]["SentAppends"]["properties"]["appends"]
    append = {"stream_id": "s", "events": [EVENT]}
    await check(schema, lambda appends: server.call("POST", "/v1/appends", {"appends": appends}), append)


@pytest.mark.parametrize("name", ["limit", "wait_ms", "types", "tags", "stream_pattern"])
async def test_query_parameters(server, document, name):
    def send(value):
        return server.call(
            "GET", f"/v1/events?{name}={','.join(value) if isinstance(value, list) else value}"
        )

    parameters = document["paths"]["/v1/events"]["get"]["parameters"]
    await check(next(each["schema"] for each in parameters if each["name"] == name), send, str)


@pytest.mark.parametrize("kind", ["subscriptions", "retention", "alarms", "outputs"])
async def test_names_in_paths(server, document, kind):
    body = {
        "subscriptions": ALL,
        "retention": {"pattern": "p", "max_count": 1},
        "alarms": {"condition": {"kind": "disk", "above": 99}},
        "outputs": {"url": f"shoal+{server.url}", "stream_pattern": "none"},
    }[kind]
    schema = document["paths"][f"/v1/{kind}/{{name}}"]["put"]["parameters"][0]["schema"]
    await check(schema, lambda name: server.call("PUT", f"/v1/{kind}/{name}", body))


async def test_a_removal_has_no_default_limit(document):
    assert document["components"]["schemas"]["SentRemoval"]["properties"]["limit"].get("default") is None


@pytest.mark.parametrize(
    ("method", "path", "query", "body", "status"),
    [
        ("post", "/write", "db=main&precision=s", b"m v=1", 204),
        ("post", "/write", "precision=days", b"m v=1", 400),
        ("post", "/api/v2/write", "bucket=main", b"m v=1", 204),
        ("post", "/api/v2/write", "", b"no fields", 400),
        ("get", "/query", "q=CREATE+DATABASE+d", None, 200),
        ("post", "/query", "q=SELECT", None, 400),
        ("get", "/ping", "", None, 204),
        ("get", "/ping", "verbose=true", None, 200),
        ("get", "/health", "", None, 200),
    ],
)
async def test_the_paths_of_influxdb_respond_as_documented(
    server, document, method, path, query, body, status
):
    reply = await server.call(method, f"{path}?{query}", body, headers={"Content-Type": "text/plain"})
    assert reply.status == status
    content = document["paths"][path][method]["responses"][str(status)].get("content")
    fields = content["application/json"]["schema"]["required"] if content else []
    assert set(reply.json if reply.body else ()) == set(fields)


@pytest.mark.parametrize(
    ("method", "rest", "body"),
    [
        ("GET", "", None),
        ("POST", "", [EVENT]),
        ("DELETE", "", None),
        ("POST", "/scavenge", {"before_version": 1}),
        ("GET", "/snapshots", None),
        ("DELETE", "/snapshots", None),
        ("PUT", "/snapshots/{version}", {"data": 1}),
        ("DELETE", "/snapshots/{version}", None),
    ],
)
async def test_the_document_says_which_routes_refuse_a_system_stream(server, document, method, rest, body):
    operation = document["paths"]["/v1/streams/{stream_id}" + rest][method.lower()]
    (schema,) = (each["schema"] for each in operation["parameters"] if each["name"] == "stream_id")
    response = await server.call(method, "/v1/streams/$own" + rest.format(version=0), body)
    if re.search(schema.get("pattern", ""), "$own"):
        assert response.status in {200, 404}, response.body
    else:
        assert (response.status, response.json["pointer"]) == (400, "stream_id"), response.body
