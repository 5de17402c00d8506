"""Numbers keep all their digits, through every route that writes or reads them."""

from __future__ import annotations

import base64
import json
from decimal import Decimal
from fractions import Fraction
from typing import Any

import cbor2
import pytest

from tests.support.fixtures.http_node import HttpNode

pytestmark = pytest.mark.asyncio(loop_scope="module")

LONG = "0.1234567890123456789"
BIG = 2**70
WRITTEN = f'{{"n": {LONG}, "m": {BIG}, "e": 1.50E-400}}'
VALUE = {"n": Decimal(LONG), "m": BIG, "e": Decimal("1.50E-400")}
AS_CBOR = {"Content-Type": "application/cbor"}
BASE64 = base64.b64encode(WRITTEN.encode()).decode()


def exact(body: bytes) -> Any:
    return json.loads(body, parse_float=Decimal)


@pytest.mark.parametrize(
    "payload",
    [
        f'"data": {WRITTEN}',
        f'"data": {WRITTEN}, "data_content_type": "application/json"',
        f'"data": {WRITTEN}, "data_content_type": "Application/JSON; charset=utf-8"',
        f'"data_base64": "{BASE64}", "data_content_type": "application/json"',
    ],
)
async def test_json_is_kept_as_it_is_written(server: HttpNode, payload: str) -> None:
    event = f'{{"event_type": "t", "metadata": {WRITTEN}, {payload}}}'
    assert (await server.call("POST", "/v1/streams/s", f"[{event}]".encode())).status == 201
    many = f'{{"writes": [{{"stream_id": "t", "events": [{event}]}}]}}'
    assert (await server.call("POST", "/v1/append", many.encode())).status == 201
    for path in ("/v1/streams/s", "/v1/streams/t/0", "/v1/events", "/v1/events?direction=backward"):
        body = (await server.call("GET", path)).body.decode()
        assert (
            body.count(f'"data":{WRITTEN}')
            == body.count(f'"metadata":{WRITTEN}')
            == body.count('"version":0,"pos')
        )
    lines = await server.call("GET", "/v1/streams/s", headers={"Accept": "application/x-ndjson"})
    assert f'"data":{WRITTEN}'.encode() in lines.body


async def test_metadata_keeps_its_digits_next_to_binary_data(server: HttpNode) -> None:
    event = f'[{{"event_type": "t", "metadata": {WRITTEN}, "data_base64": "AA=="}}]'
    assert (await server.call("POST", "/v1/streams/s", event.encode())).status == 201
    assert f'"metadata":{WRITTEN}'.encode() in (await server.call("GET", "/v1/streams/s")).body


async def test_snapshots_are_kept_as_they_are_written(server: HttpNode) -> None:
    body = f'{{"data": {WRITTEN}, "metadata": {WRITTEN}}}'
    assert (await server.call("PUT", "/v1/streams/s/snapshots/3", body.encode())).status == 204
    for path in ("/3", "/latest", ""):
        saved = (await server.call("GET", f"/v1/streams/s/snapshots{path}")).body.decode()
        assert saved.count(WRITTEN) == 2


async def test_cbor_carries_the_same_numbers_both_ways(server: HttpNode) -> None:
    """Numbers from a CBOR response keep their exact values when the client sends them back as CBOR."""
    sent = cbor2.dumps([{"event_type": "t", "data": VALUE, "metadata": VALUE}])
    assert (await server.call("POST", "/v1/streams/s", sent, headers=AS_CBOR)).status == 201
    event = exact((await server.call("GET", "/v1/streams/s/0")).body)
    assert (event["data"], event["metadata"]) == (VALUE, VALUE)
    read = cbor2.loads(
        (await server.call("GET", "/v1/streams/s/0", headers={"Accept": "application/cbor"})).body
    )
    assert (read["data"], read["metadata"]) == (VALUE, VALUE)
    sent = cbor2.dumps({"data": read["data"], "metadata": read["metadata"]})
    assert (await server.call("PUT", "/v1/streams/s/snapshots/0", sent, headers=AS_CBOR)).status == 204
    saved = exact((await server.call("GET", "/v1/streams/s/snapshots/0")).body)
    assert (saved["data"], saved["metadata"]) == (VALUE, VALUE)


async def test_numbers_that_a_double_holds_stay_doubles_in_cbor(server: HttpNode) -> None:
    numbers = [0.1, 1e-7, 0.30000000000000004, 5e-324, 1.7976931348623157e308, -0.0, 100.0]
    assert (await server.append("s", numbers)).status == 201
    read = cbor2.loads(
        (await server.call("GET", "/v1/streams/s/0", headers={"Accept": "application/cbor"})).body
    )
    assert [repr(number) for number in read["data"]] == [repr(number) for number in numbers]


@pytest.mark.parametrize("fold", ["left", "right"])
async def test_an_aggregate_has_the_values_of_its_events(server: HttpNode, fold: str) -> None:
    path = f"/v1/streams/s/aggregate?fold={fold}"
    event = f'{{"event_type": "t", "data": {{"n": {LONG}, "sum": {{"$sum": {LONG}}}}}}}'.encode()
    assert (await server.call("POST", "/v1/streams/s", b"[%b]" % event)).status == 201
    assert exact((await server.call("GET", path)).body)["state"] == {"n": Decimal(LONG), "sum": Decimal(LONG)}
    read = cbor2.loads((await server.call("GET", path, headers={"Accept": "application/cbor"})).body)
    assert read["state"]["n"] == Decimal(LONG)
    assert (await server.call("POST", "/v1/streams/s", b"[%b]" % event)).status == 201
    state = exact((await server.call("GET", path)).body)["state"]
    assert (state["n"], Fraction(state["sum"])) == (Decimal(LONG), 2 * Fraction(LONG))
    body = f'{{"data": {{"old": {LONG}}}}}'.encode()
    assert (await server.call("PUT", "/v1/streams/s/snapshots/1", body)).status == 204
    if fold == "left":
        assert exact((await server.call("GET", path)).body)["state"] == {"old": Decimal(LONG)}


@pytest.mark.parametrize("as_cbor", [False, True], ids=["json", "cbor"])
async def test_a_selector_comes_back_as_it_was_sent(server: HttpNode, as_cbor: bool) -> None:
    body = f'{{"type": "event_payload", "selector": {{"n": {{"$gt": {LONG}}}}}}}'.encode()
    headers = {}
    if as_cbor:
        body, headers = cbor2.dumps(exact(body)), AS_CBOR
    for status in (201, 200):
        made = await server.call("PUT", f"/v1/subscriptions/digits-{as_cbor}", body, headers=headers)
        assert (made.status, exact(made.body)["selector"]) == (status, {"n": {"$gt": Decimal(LONG)}})
