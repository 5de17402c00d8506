"""Converts a problem document (RFC 9457) to the error that the node raised."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from shoal.errors import (
    BodyTooLarge,
    Forbidden,
    InternalError,
    NotFound,
    Outcome,
    ShoalError,
    Timeout,
    TooBusy,
    Unauthorized,
    Unavailable,
    Unreachable,
    rebuild,
)

_ENVELOPE = frozenset({"type", "title", "status", "detail", "instance", "code", "retryable", "outcome"})
_BY_STATUS: Mapping[int, type[ShoalError]] = {
    401: Unauthorized,
    403: Forbidden,
    404: NotFound,
    413: BodyTooLarge,
    429: TooBusy,
}
"""The error class for each HTTP status, for responses without a problem document, such as those of a proxy."""
_GATEWAY_STATUSES = frozenset({408, 502, 503, 504})
"""A proxy may send 408 on an idle connection, so it says nothing about the request that is sent there next."""


def error_of(status: int, body: bytes) -> ShoalError:
    """Return the error that an HTTP error response represents. Never raises."""
    problem = _problem(body)
    code = problem.get("code")
    if not isinstance(code, str):
        return _without_problem(status, body)
    if (
        status == 408
    ):  # The node's code for a slow body is `invalid-request`, but the same request may succeed later.
        code = Timeout.code
    outcome = problem.get("outcome")
    facts = {key: value for key, value in problem.items() if key not in _ENVELOPE}
    if facts.get("reason") == "plain-http":
        # The address is wrong, and not the token, so another address may work, and a sender keeps its events.
        code = Unreachable.code
    error = rebuild(code, str(problem.get("detail", "")), facts)
    if outcome in ("not-applied", "applied", "unknown"):
        error.outcome = outcome
    return error


def _problem(body: bytes) -> dict[str, Any]:
    try:
        return msgspec.json.decode(body, type=dict[str, Any])
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return {}


def _without_problem(status: int, body: bytes) -> ShoalError:
    text = body[:200].decode(errors="replace")
    detail = f"the server returned {status} without a problem document: {text!r}; is this URL a shoal node?"
    if status == 401 and not body:  # the response to HEAD
        detail = "the server returned 401: the token is missing, is not known there, or was revoked"
    if status in _GATEWAY_STATUSES:
        return Unavailable(detail, outcome="unknown")
    outcome: Outcome = "unknown" if status >= 500 else "not-applied"
    return _BY_STATUS.get(status, InternalError)(detail, outcome=outcome)
