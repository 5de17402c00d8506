"""Turns errors into RFC 9457 problem documents, with a table of the HTTP status for each error code."""

from __future__ import annotations

from typing import Any, Final

import msgspec
from aiohttp import web

from shoal import errors
from shoal.errors import ShoalError
from shoal.model.capabilities import SUPPORTED, SUPPORTS

PROBLEM_TYPE: Final = "application/problem+json"
TYPE_PREFIX: Final = "urn:shoal:problem:"

STATUS: Final[dict[str, int]] = {
    "invalid-request": 400,
    "unauthorized": 401,
    "forbidden": 403,
    "not-found": 404,
    "stream-not-found": 404,
    "not-acceptable": 406,
    "wrong-expected-version": 409,
    "condition-failed": 409,
    "event-id-reused": 409,
    "event-deleted": 409,
    "already-exists": 409,
    "lease-expired": 409,
    "event-parked": 409,
    "events-needed": 409,
    "other-history": 409,
    "other-revision": 409,
    "ambiguous": 409,
    "beginning-removed": 409,
    "events-lost": 409,
    "stream-tombstoned": 410,
    "body-too-large": 413,
    "unsupported-media-type": 415,
    "too-busy": 429,
    "internal-error": 500,
    "storage-error": 500,
    "journal-corrupt": 500,
    "database-corrupt": 500,
    "transfer-refused": 500,
    "enrolment-refused": 403,
    "state-diverged": 500,
    "data-dir-locked": 500,
    "config-error": 500,
    "other-process": 500,
    "outdated-node": 502,
    "unreachable": 502,
    "unavailable": 503,
    "no-leader": 503,
    "no-quorum": 503,
    "shutting-down": 503,
    "timeout": 503,
    "outcome-unknown": 503,
    "disk-full": 507,
}
"""Maps error codes to HTTP statuses. `wrong-expected-version` becomes 412 if a header gave the expected version."""

RETRY_AFTER_S: Final = 1


class Problem(msgspec.Struct, frozen=True):
    """An error (RFC 9457). `detail` explains it to people, and `code` identifies it for programs.

    `retryable` says whether the same request can succeed later. `outcome` is `not-applied`, `applied` or `unknown`, and
    says whether the request took effect. Some errors have further fields, such as `stream_id`.
    """

    type: str
    code: str
    title: str
    status: int
    detail: str
    retryable: bool
    outcome: str


class MethodNotAllowed(errors.InvalidRequest):
    """The path does not support the method. `allowed` lists the methods that it supports."""

    def __init__(self, allowed: list[str], hint: str = "") -> None:
        super().__init__(f"this resource supports only {', '.join(allowed)}{hint}", allowed=allowed)
        self.allowed = allowed


class SlowBody(errors.InvalidRequest):
    """The body did not arrive in time; the connection is closed."""


def status_of(error: ShoalError) -> int:
    """Return the HTTP status for an error. A code that is missing from `STATUS` is a bug, and yields 500."""
    if isinstance(error, MethodNotAllowed):
        return 405
    if isinstance(error, SlowBody):
        return 408
    return STATUS.get(error.code, 500)


def document(error: ShoalError, status: int | None = None) -> dict[str, Any]:
    """Return the problem document for an error, including each non-empty entry of `error.facts`."""
    facts = {name: value for name, value in error.facts.items() if value not in (None, "")}
    fields = facts | {
        "type": TYPE_PREFIX + error.code,
        "code": error.code,
        "title": error.title,
        "status": status_of(error) if status is None else status,
        "detail": error.detail,
        "retryable": error.retryable,
        "outcome": error.outcome,
    }
    # An error may quote a header or a file name that is not UTF-8, which JSON cannot encode.
    return {
        name: value.encode("utf-8", "backslashreplace").decode() if isinstance(value, str) else value
        for name, value in fields.items()
    }


def encode(error: ShoalError, status: int | None = None) -> bytes:
    """Encode the problem document as JSON. Values that JSON cannot express are written as their `repr`."""
    return msgspec.json.encode(document(error, status), enc_hook=repr)


def headers_of(error: ShoalError) -> dict[str, str]:
    """Return the headers that accompany the problem document."""
    headers = {SUPPORTS: SUPPORTED}
    if isinstance(error, errors.Unavailable):
        wait_ms = error.facts.get("retry_after_ms", RETRY_AFTER_S * 1000)
        headers["Retry-After"] = str(max(1, -(-int(wait_ms) // 1000)))
    elif isinstance(error, errors.Unauthorized):
        headers["WWW-Authenticate"] = 'Bearer realm="shoal"'
    elif isinstance(error, MethodNotAllowed):
        headers["Allow"] = ", ".join(error.allowed)
    return headers


def respond(error: ShoalError, status: int | None = None) -> web.Response:
    """The response to a request that failed."""
    status = status_of(error) if status is None else status
    response = web.Response(status=status, body=encode(error, status), content_type=PROBLEM_TYPE)
    response.headers.update(headers_of(error))
    if isinstance(error, SlowBody):
        response.force_close()
    return response


def bug(outcome: errors.Outcome) -> errors.InternalError:
    """Return what a client is told about an unexpected error."""
    return errors.InternalError("this is a bug in shoal; see the node's log", outcome=outcome)


def needs_logging(error: ShoalError) -> bool:
    """Whether the error is the node's own failure, and is not in its log yet."""
    # The authenticator has already logged a ConfigError, and the node has logged its damage.
    return status_of(error) == 500 and not isinstance(error, errors.ConfigError | errors.DatabaseCorrupt)


def free_frames(error: BaseException | None) -> None:
    """Drop the tracebacks of an expected error. Their reference cycles would keep a body in memory until a GC run."""
    while error is not None:
        error.__traceback__, error = None, error.__context__
