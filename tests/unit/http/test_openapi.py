"""The OpenAPI document is checked against the routes that it is generated from, and against the rules of OpenAPI."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from shoal.http import openapi
from shoal.http.protocol import problems
from shoal.types import MAX_VERSION, Limits
from tests.support.routes import ROUTES

DOCUMENT: dict[str, Any] = json.loads(openapi.document(ROUTES, Limits()))
OPERATIONS = [
    (method, path, operation)
    for path, operations in DOCUMENT["paths"].items()
    for method, operation in operations.items()
]


def references(value: Any) -> set[str]:
    """All `$ref` targets inside a value."""
    if isinstance(value, dict):
        found = {value["$ref"]} if "$ref" in value else set()
        return found.union(*(references(inner) for inner in value.values()))
    return set().union(*(references(inner) for inner in value)) if isinstance(value, list) else set()


def test_the_document_has_every_route_and_no_other() -> None:
    routes = {(route.method.lower(), path) for route in ROUTES for path in route.paths()}
    assert {(method, path) for method, path, _ in OPERATIONS} == routes


def test_no_two_routes_are_the_same() -> None:
    served = [(route.method, path) for route in ROUTES for path in route.paths()]
    assert len(set(served)) == len(served)
    ids = [operation["operationId"] for _, _, operation in OPERATIONS]
    assert len(set(ids)) == len(ids)


def test_every_reference_resolves() -> None:
    for reference in references(DOCUMENT):
        assert reference.removeprefix("#/components/schemas/") in DOCUMENT["components"]["schemas"]


def test_no_description_is_indented() -> None:
    """A Markdown viewer would show an indented paragraph as a block of code."""
    schemas = DOCUMENT["components"]["schemas"].values()
    texts = [each.get("description", "") for each in (*schemas, *(operation for *_, operation in OPERATIONS))]
    assert any("\n" in text for text in texts)
    assert not [text for text in texts if "\n " in text]


def test_no_query_parameter_may_be_empty() -> None:
    parameters = [each for *_, operation in OPERATIONS for each in operation.get("parameters", ())]
    schemas = [each["schema"] for each in parameters if each["in"] == "query"]
    texts = [each for each in schemas if each.get("type") == "string"]
    assert texts
    assert not [each for each in texts if not each.get("minLength") or each.get("default") == ""]


def test_schema_names_are_valid() -> None:
    for name in DOCUMENT["components"]["schemas"]:
        assert re.fullmatch(r"[A-Za-z0-9._-]+", name)


@pytest.mark.parametrize(("method", "path", "operation"), OPERATIONS, ids=lambda value: str(value)[:60])
def test_each_operation_is_complete(method: str, path: str, operation: dict[str, Any]) -> None:
    """Each operation has unique parameters, a success, the common errors, and only statuses that shoal uses."""
    parameters = [(each["in"], each["name"]) for each in operation["parameters"]]
    assert len(set(parameters)) == len(parameters)
    assert {name for place, name in parameters if place == "path"} == set(re.findall(r"\{(\w+)\}", path))
    responses = operation["responses"]
    assert any(status.startswith(("101", "2")) for status in responses)
    assert {"400", "429", "500", "503"} <= responses.keys()
    known = {*map(str, problems.STATUS.values()), "304", "408", "412"}
    assert {status for status in responses if not status.startswith(("101", "2"))} <= known
    if "requestBody" in operation:
        assert {"408", "413", "415"} <= responses.keys()
    without_body = {
        "/v1/stores/{store}",
        "/v1/verify",
        "/v1/device/reboot",
        "/v1/device/confirm",
        "/v1/device/ignore-app",
        "/v1/device/rollback",
    }
    assert ("requestBody" in operation) is (
        method in {"post", "put", "patch"}
        and path not in without_body
        and not path.endswith(("/dismiss", "/replay", "/rotate", "/skip", "/test"))
    )


def test_limits_are_those_of_the_configuration() -> None:
    document = json.loads(openapi.document(ROUTES, Limits(page_events=77, stream_id_bytes=33)))
    parameters = {
        each["name"]: each for each in document["paths"]["/v1/streams/{stream_id}"]["get"]["parameters"]
    }
    assert parameters["limit"]["schema"]["default"] == 77
    assert parameters["stream_id"]["schema"]["maxLength"] == 33


def test_pull_and_replay_limits_follow_the_configuration() -> None:
    """A pull's default count is the configured page size. A replay of parked events has no default limit."""
    document = json.loads(openapi.document(ROUTES, Limits(page_events=77)))
    count = document["components"]["schemas"]["SentPull"]["properties"]["count"]
    assert count["default"] == 77  # the default count is the configured page size
    path = "/v1/subscriptions/{name}/parked/replay"
    limit = next(
        each["schema"] for each in document["paths"][path]["post"]["parameters"] if each["name"] == "limit"
    )
    assert limit["maximum"] == MAX_VERSION
    assert "default" not in limit


def test_a_push_documents_406_although_it_has_one_media_type() -> None:
    live = [operation for _, path, operation in OPERATIONS if path.endswith("/{name}/events")]
    assert live
    for operation in live:
        assert list(operation["responses"]["200"]["content"]) == ["text/event-stream"]
        assert "406" in operation["responses"]


def test_parameter_schemas_match_what_the_code_checks() -> None:
    parameters = {
        each["name"]: each for each in DOCUMENT["paths"]["/v1/streams/{stream_id}"]["get"]["parameters"]
    }
    assert parameters["direction"]["schema"]["enum"] == ["backward", "forward"]
    assert parameters["limit"]["schema"] == {
        "type": "integer",
        "minimum": 1,
        "maximum": MAX_VERSION,
        "default": 100,
    }
    assert parameters["from"]["schema"] == {"type": "integer", "minimum": 0, "maximum": 2**53 - 1}


def test_a_parameter_without_a_default_is_required_and_a_time_may_be_a_number() -> None:
    def parameter(path: str, name: str) -> dict[str, Any]:
        return next(each for each in DOCUMENT["paths"][path]["get"]["parameters"] if each["name"] == name)

    at = parameter("/v1/streams/{stream_id}/version_at", "at")
    since = parameter("/v1/events", "since")
    assert (at.get("required"), since.get("required")) == (True, None)
    assert at["schema"]["anyOf"] == since["schema"]["anyOf"]
    assert at["schema"]["anyOf"][0] == {"format": "date-time"}


def test_every_body_has_a_type_in_every_format() -> None:
    for _, path, operation in OPERATIONS:
        for body in (operation.get("requestBody", {}), *operation["responses"].values()):
            content = body.get("content", {})
            assert all(each["schema"] for each in content.values()), path
            if "application/cbor" in content:
                assert content["application/cbor"] == content["application/json"], path


@pytest.mark.parametrize(("name", "field"), [("SentEvent", "metadata"), ("Folded", "state")])
def test_an_object_of_the_user_allows_any_fields(name: str, field: str) -> None:
    assert DOCUMENT["components"]["schemas"][name]["properties"][field]["additionalProperties"] is True
