"""Describes InfluxDB's paths for the OpenAPI document."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from shoal.features.connectors.influx.api import CODES, METHODS
from shoal.features.connectors.influx.line_protocol import PRECISIONS
from shoal.types import JSON

_TEXT: Final = {"type": "string"}


def _parameter(name: str, description: str, **schema: Any) -> dict[str, Any]:
    return {"name": name, "in": "query", "description": description, "schema": _TEXT | schema}


def _json(description: str, *fields: str) -> dict[str, Any]:
    schema = {"type": "object", "required": fields}
    return {"description": description, "content": {JSON: {"schema": schema}}}


def _errors(*fields: str) -> dict[str, Any]:
    return {str(status): _json(code, *fields) for status, code in {**CODES, 503: "unavailable"}.items()}


_PRECISION: Final = (
    "The unit of the timestamps. Without it, they are nanoseconds, but one that would lie in 1970 takes the unit that "
    "its size shows. A point that is still dated 1970 gets its arrival time."
)
_PASSWORD: Final = _parameter(
    "p", "A shoal token. The header `Authorization` may carry it instead, as `Token`, `Bearer` or `Basic`."
)


def _write(version: int, store: str, *error_fields: str) -> dict[str, Any]:
    return {
        "summary": f"Store points, as InfluxDB {version} does",
        "parameters": [
            _parameter(store, "The store. If no store has this name, the points go to `main`."),
            _parameter("precision", _PRECISION, enum=[*PRECISIONS]),
            _PASSWORD,
        ],
        "requestBody": {
            "description": "Line protocol, which may be compressed with gzip.",
            "required": True,
            "content": {"text/plain": {"schema": _TEXT}},
        },
        "responses": {"204": {"description": "All points are stored"}, **_errors(*error_fields)},
        "x-role": "append",
    }


_HEALTH: Final = ("name", "status", "checks", "version")
_OPERATIONS: Final[Mapping[str, Mapping[str, Any]]] = {
    "/write": _write(1, "db", "error"),
    "/api/v2/write": _write(2, "bucket", "code", "message"),
    "/query": {
        "summary": "Accept InfluxDB's CREATE DATABASE, which changes nothing",
        "parameters": [_parameter("q", "The statement, unless a form in the body has it."), _PASSWORD],
        "responses": {"200": _json("The statement is accepted", "results"), **_errors("error")},
        "x-role": "append",
    },
    "/ping": {
        "summary": "Check that the process is running, as an InfluxDB client does",
        "parameters": [_parameter("verbose", "Unless this is `false` or `0`, the response has a body.")],
        "responses": {
            "200": _json("The version of InfluxDB that shoal reports", "version"),
            "204": {"description": "The process is running"},
        },
        "security": [],
    },
    "/health": {
        "summary": "Check that the node can serve requests, as an InfluxDB client does",
        "parameters": [],
        "responses": {"200": _json("The node is ready", *_HEALTH), "503": _json("It is not ready", *_HEALTH)},
        "security": [],
    },
}

PATHS: Final = {
    path: {method.lower(): _OPERATIONS[path] for method in methods if method != "HEAD"}
    for path, methods in METHODS.items()
}
"""The operations by path and method. The document says once that HEAD is supported wherever GET is."""
