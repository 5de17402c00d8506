"""Generates the OpenAPI 3.1 document from the routes and from the types that validate their requests."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from inspect import cleandoc
from typing import Any, Final

import msgspec

import shoal
from shoal import errors
from shoal.http.protocol.context import DEFAULT_PAGE, HISTORY
from shoal.http.protocol.negotiation import NDJSON, OPEN_METRICS, PLAIN
from shoal.http.protocol.params import WITHOUT_DEFAULT
from shoal.http.protocol.preconditions import MATCH, NONE_MATCH, READS
from shoal.http.protocol.problems import PROBLEM_TYPE, STATUS, Problem
from shoal.http.protocol.routing import Operations, Response, Route
from shoal.model.capabilities import ACTIVE_CONSUMER, AS_OF, CREATED, KEPT_SNAPSHOTS, PULL_ID, RECEIVED
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.receipts import PROGRESS, PROGRESS_FORM, RECEIPTS
from shoal.model.sites.reports import SITE
from shoal.model.stored_pages import STORED
from shoal.types import MAX_VERSION, Limits

_REF: Final = "#/components/schemas/{name}"
_ID: Final = re.compile(r"\{(\w+)\}")
_ALWAYS: Final = (errors.InvalidRequest, errors.TooBusy, errors.Unavailable, errors.InternalError)
_GUARDED: Final = (errors.Unauthorized, errors.Forbidden)
_WITH_BODY: Final = (errors.UnsupportedMediaType, errors.BodyTooLarge, errors.DiskFull)
_OF_STORE: Final = (errors.NotFound, errors.OtherHistory)
_SLOW_BODY: Final = 408
_PRECONDITION_FAILED: Final = 412
_PAGE_SIZES: Final = frozenset({("SentQuery", "limit"), ("SentPull", "count")})
"""The (schema, field) pairs that give the size of a page, whose default depends on the configured limits."""
_SCHEMA_NAMES: Final = {
    b"DiscoveredNode": b"Met",
    b"MemberRequest": b"Named",
    b"ParkedEventBody": b"SetAside",
    b"SentKeepAlive": b"SentAttendance",
    b"SetTimeRequest": b"Now",
    b"VerificationProblem": b"Flaw",
}
"""Maps class names to schema names where they differ. Generated clients depend on the schema names."""
_RENAMED: Final = re.compile(rb"\b(?:%b)\b" % b"|".join(_SCHEMA_NAMES))

_HEADERS: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    MATCH: (
        "The expected version of the stream in quotes, or `*` for any stream that exists.",
        {"type": "string", "pattern": r'^(\*|"(0|[1-9][0-9]{0,15})")$'},
    ),
    NONE_MATCH: ("`*`: the stream must not exist.", {"type": "string", "enum": ["*"]}),
    KEPT_SNAPSHOTS: (
        "The versions of the snapshots that were kept, separated by commas.",
        {"type": "string"},
    ),
    PROGRESS: (
        "`SENDER=ROUND:POSITION`: how far the output has come. The store saves it with the batch, as a receipt.",
        {"type": "string", "pattern": PROGRESS_FORM},
    ),
    SITE: (
        "An output's prefix, store and counts, as a JSON array. The store keeps them for its list of sites.",
        {"type": "string"},
    ),
    RECEIPTS: (
        (
            "Ids of receipts, separated by commas. A response has those saved or found, as `ID=ROUND:POSITION`. "
            "A request with `Shoal-Progress` may repeat that value, and is refused if the store is behind it."
        ),
        {"type": "string"},
    ),
    PULL_ID: (
        (
            "A new value for each pull. If the consumer's previous pull had the same value, its events are sent again. "
            "On `attend`, it names a pull whose response is still arriving, and restarts the ack timeout of its events."
        ),
        {"type": "string"},
    ),
    AS_OF: (
        (
            "Keeps a late request from undoing a delete. Send 0 first. If the subscription is missing, a 404 may give "
            "the number `as_of`, with which to repeat the request."
        ),
        {"type": "integer", "minimum": 0},
    ),
    CREATED: (
        "The subscription's `created`, in microseconds since 1970. One that was created at another time is not found.",
        {"type": "integer", "minimum": 0},
    ),
    RECEIVED: (
        (
            "The `lease` of the last event that this consumer has received. With it, an ordered subscription also "
            "delivers the next events of the streams whose earlier events the consumer still holds."
        ),
        {"type": "string"},
    ),
    ACTIVE_CONSUMER: (
        "The percent-encoded name of the consumer that the caller has last seen active. A new leader keeps its turn.",
        {"type": "string"},
    ),
    "Shoal-Accept-Removals": ("Works as the parameter `accept_removals`.", {"type": "string"}),
    "Last-Event-ID": (
        "Resume a live response after the event at this position.",
        {"type": "integer", "minimum": 0, "maximum": MAX_VERSION},
    ),
    HISTORY: (
        (
            "The value of this header in an earlier response. The request is refused if the store has since been "
            "restored or recovered, because positions may then refer to other events."
        ),
        {"type": "string"},
    ),
    "ETag": ("The version of the stream, in quotes.", {"type": "string"}),
    "Location": ("The path of the new resource, or of the first event of an append.", {"type": "string"}),
    "Link": ("The path of the next page, if there is one.", {"type": "string"}),
}

_CACHED_ETAGS: Final = (
    "ETags of responses that the client has cached. If one of them is current, the status is 304.",
    {"type": "string", "examples": ['"3"']},
)
"""The description and schema of `If-None-Match` in read requests. For write requests, see `_HEADERS`."""


def document(routes: Sequence[Route[Any]], limits: Limits, *described: Operations) -> bytes:
    """Return the OpenAPI document as JSON. `described` has the operations that are not routes."""
    schemas = _Schemas(routes)
    schemas.limit(limits)
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        for path in route.paths():
            paths.setdefault(path, {})[route.method.lower()] = _operation(route, path, schemas, limits)
    for other_paths in described:
        for path, operations in other_paths.items():
            paths[path] = {
                method: {"operationId": _operation_id(method, path), **operation}
                for method, operation in operations.items()
            }
    _suit_generators([paths, schemas.components])
    encoded = msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {
                "title": "shoal",
                "version": shoal.__version__,
                "description": "An event store for small boards. Paths directly below `/v1` refer to the store `main`; "
                "the same paths below `/v1/stores/{store}` refer to any store. HEAD is supported wherever GET is, "
                "and changes nothing. For names and ids, `maxLength` counts bytes of UTF-8.",
                "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
            },
            # The empty alternative makes the token optional, because a node may run without tokens.
            "security": [{"token": []}, {}],
            "paths": paths,
            "components": {
                "schemas": schemas.components,
                "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            },
        }
    )
    return _RENAMED.sub(lambda name: _SCHEMA_NAMES[name[0]], encoded)


def _suit_generators(part: object) -> None:
    """Rewrite the schemas that generators of clients get wrong, without changing their meaning."""
    if isinstance(part, dict):
        # Some would allow no properties in an object that declares none.
        if part.get("type") in ("object", ["object", "null"]) and "properties" not in part:
            part.setdefault("additionalProperties", True)
        # Some refuse the whole document for this end of a tuple, which `maxItems` states too.
        if part.get("items") is False:
            del part["items"]
        part = [*part.values()]
    for inner in part if isinstance(part, list) else ():
        _suit_generators(inner)


class _Schemas:
    """The schemas of all bodies. They are generated together so that each shared type is defined only once."""

    def __init__(self, routes: Iterable[Route[Any]]) -> None:
        types: list[Any] = [Problem]
        for route in routes:
            types += [success.body for success in route.responses.values() if success.body is not None]
            if route.body is not None:
                types.append(route.body.type)
        self._keys = {repr(kind): index for index, kind in enumerate(types)}
        schemas, self.components = msgspec.json.schema_components(types, ref_template=_REF)
        self._schemas = list(schemas)
        # Remove the docstring's indentation, which Markdown viewers would render as a code block.
        for schema in self.components.values():
            schema["description"] = cleandoc(schema.get("description", ""))

    def limit(self, limits: Limits) -> None:
        """Add the configured limits to the schemas of request bodies."""
        most = _limits_of(limits)
        for name, schema in self.components.items():
            # The types of request bodies are recognised by their names.
            if name.startswith(("Sent", "Query", "Item", "EventName")):
                for field, property_schema in schema.get("properties", {}).items():
                    _constrain(property_schema, most.get(field, {}))
                    if (name, field) in _PAGE_SIZES:
                        property_schema.update(_page_limit(limits))

    def of(self, kind: Any) -> dict[str, Any]:
        """The schema of one body's type."""
        return self._schemas[self._keys[repr(kind)]]


def _constrain(schema: dict[str, Any], constraints: Mapping[str, Any]) -> None:
    """Add constraints to a schema, and keep those that its items already have."""
    for key, value in constraints.items():
        schema[key] = schema.get(key, {}) | value if key == "items" else value


def _limits_of(limits: Limits) -> dict[str, dict[str, Any]]:
    """Map the names of fields and parameters to the constraints that follow from the configured limits.

    The limits count bytes but `maxLength` counts characters, so non-ASCII text reaches the real limit sooner.
    """
    return {
        "events": {"maxItems": limits.events_per_append},
        "writes": {"maxItems": limits.writes_per_append},
        "appends": {"maxItems": limits.writes_per_append},
        "items": {"maxItems": limits.query_items},
        "types": {"maxItems": limits.query_items, "items": {"maxLength": limits.event_type_bytes}},
        "tags": {"maxItems": limits.tags_per_event, "items": {"maxLength": limits.tag_bytes}},
        "event_type": {"maxLength": limits.event_type_bytes},
        "event_id": {"maxLength": limits.event_id_bytes},
        "stream_id": {"maxLength": limits.stream_id_bytes},
        "stream_pattern": {"maxLength": limits.stream_id_bytes},
        "pattern": {"maxLength": limits.stream_id_bytes},
        "consumer": {"maxLength": limits.subscription_name_bytes},
    }


def _page_limit(limits: Limits) -> dict[str, int]:
    return {"default": min(DEFAULT_PAGE, limits.page_events)}


def _operation(route: Route[Any], path: str, schemas: _Schemas, limits: Limits) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": _operation_id(route.method, path),
        "summary": route.summary,
        "parameters": [
            *_path_parameters(route, path, limits),
            *_query_parameters(route.query, limits),
            *(_header_parameter(route, name) for name in (*route.headers, *_history_of(route))),
        ],
        "responses": _responses(route, schemas),
    }
    description = cleandoc(route.query.__doc__ or "")
    if route.query.__struct_fields__:
        operation["description"] = description
    if route.body is not None:
        schema = schemas.of(route.body.type)
        operation["requestBody"] = {
            "required": True,
            "content": {media: {"schema": _body_schema(media, schema)} for media in route.body.media},
        }
    if route.role is None:
        operation["security"] = []
    else:
        operation["x-role"] = route.role
    if route.all_streams:
        operation["x-all-streams"] = True
    return operation


def _operation_id(method: str, path: str) -> str:
    return "_".join([method.lower(), *(part.strip("{}") for part in re.split(r"[/.]", path) if part)])


def _body_schema(media: str, schema: dict[str, Any]) -> dict[str, Any]:
    """Return the schema for one media type. An empty one would make generators lose the types of the others too."""
    if media in PLAIN:
        return schema
    is_text = media.startswith("text/") or media in {NDJSON, OPEN_METRICS}
    return {"type": "string"} if is_text else {"type": "string", "format": "binary"}


def _path_parameters(route: Route[Any], path: str, limits: Limits) -> list[dict[str, Any]]:
    segment = {"type": "string", "minLength": 1, "not": {"enum": [".", ".."]}}
    # Clients may read and scavenge a system stream, but not write to it.
    allows_system = route.method in READS or path.endswith("/scavenge")
    writable = {} if allows_system else {"pattern": f"^[^{SYSTEM_PREFIX}]"}
    schemas: dict[str, Mapping[str, Any]] = {
        "store": {"type": "string", "pattern": "^[A-Za-z0-9_][A-Za-z0-9_.\\-]{0,63}$"},
        "stream_id": {**segment, **writable, "maxLength": limits.stream_id_bytes},
        "event_id": {"type": "string", "minLength": 1, "maxLength": limits.event_id_bytes},
        "id": {"type": "string", "minLength": 1},
        "version": {"type": "integer", "minimum": 0, "maximum": MAX_VERSION},
        "correction": {"type": "string", "pattern": "^[A-Za-z0-9_-]{1,64}$"},
        "name": {**segment, "maxLength": limits.subscription_name_bytes},
        **route.id_schemas,
    }
    return [
        {"name": name, "in": "path", "required": True, "schema": schemas[name]} for name in _ID.findall(path)
    ]


_NOTHING: Final = {"type": "null"}
"""The schema of null. msgspec adds it to every optional parameter, although a query string cannot express null."""


def _query_parameters(struct: type[msgspec.Struct], limits: Limits) -> list[dict[str, Any]]:
    # The second result has the definitions by class name. The first only refers to them.
    whole = msgspec.json.schema_components([struct])[1][struct.__name__]
    required = whole.get("required", ())
    return [
        _query_parameter(name, dict(schema), limits) | ({"required": True} if name in required else {})
        for name, schema in whole["properties"].items()
    ]


def _query_parameter(name: str, schema: dict[str, Any], limits: Limits) -> dict[str, Any]:
    options = []
    if _NOTHING in schema.get("anyOf", ()):
        options = [option for option in schema.pop("anyOf") if option != _NOTHING]
    # A node refuses an empty parameter, so neither null nor "" is a default that a client could send.
    schema = (options[0] if options else {}) | {
        key: value for key, value in schema.items() if value not in (None, "")
    }
    if schema.get("type") == "string":
        schema.setdefault("minLength", 1)
    _constrain(schema, _limits_of(limits).get(name, {}))
    if name == "limit":
        schema |= {} if WITHOUT_DEFAULT in schema else _page_limit(limits)
    parameter: dict[str, Any] = {"name": name, "in": "query", "schema": schema}
    if schema.get("type") == "array":
        parameter |= {"style": "form", "explode": False}
    if "description" in schema:
        parameter["description"] = schema.pop("description")
    return parameter


def _header_parameter(route: Route[Any], name: str) -> dict[str, Any]:
    validates = name == NONE_MATCH and route.method in READS
    description, schema = _CACHED_ETAGS if validates else route.header_schemas.get(name) or _HEADERS[name]
    return {"name": name, "in": "header", "description": description, "schema": schema}


def _responses(route: Route[Any], schemas: _Schemas) -> dict[str, Any]:
    responses = {
        str(status): _success(success, schemas, _history_of(route))
        for status, success in route.responses.items()
    }
    problem = {"content": {PROBLEM_TYPE: {"schema": schemas.of(Problem)}}}
    for status, codes in sorted(_problems(route).items()):
        responses[str(status)] = {"description": ", ".join(f"`{code}`" for code in codes), **problem}
    return responses


def _problems(route: Route[Any]) -> dict[int, list[str]]:
    """Map each HTTP status to the route's possible error codes, including the codes common to all routes."""
    kinds: list[type[errors.ShoalError]] = [*_ALWAYS, *route.problems]
    kinds += _GUARDED if route.role is not None else ()
    kinds += _OF_STORE if route.of_store else ()
    kinds += (errors.NotAcceptable,) if any(success.body for success in route.responses.values()) else ()
    kinds += _WITH_BODY if route.method in {"POST", "PUT", "PATCH", "DELETE"} else ()
    by_status: dict[int, list[str]] = {}
    for kind in dict.fromkeys(kinds):
        by_status.setdefault(STATUS[kind.code], []).append(kind.code)
    if route.body is not None:
        by_status[_SLOW_BODY] = ["invalid-request"]
    if MATCH in route.headers:
        by_status[_PRECONDITION_FAILED] = ["wrong-expected-version"]
    return by_status


def _history_of(route: Route[Any]) -> tuple[str, ...]:
    """Return the history headers that a route uses: `Shoal-History` for a store's route, and none otherwise."""
    return (HISTORY,) if route.of_store else ()


def _success(success: Response, schemas: _Schemas, more_headers: tuple[str, ...]) -> dict[str, Any]:
    response: dict[str, Any] = {"description": success.meaning}
    if success.body is not None:
        schema = schemas.of(success.body)
        # The stored form is only for shoal's own client.
        public = (media for media in success.media if media != STORED)
        response["content"] = {media: {"schema": _body_schema(media, schema)} for media in public}
    headers = (*success.headers, *more_headers)
    if headers:
        response["headers"] = {
            name: {"description": _HEADERS[name][0], "schema": _HEADERS[name][1]} for name in headers
        }
    return response
