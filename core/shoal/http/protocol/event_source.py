"""Makes a browser's `EventSource` reconnect after a temporary error."""

# An `EventSource` gives up for good on any status but 200, whereas it reconnects if a response with 200 ends. So a
# temporary error is sent with the status 200, as a single server-sent event that describes it.

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from aiohttp import web

from shoal.errors import AlreadyExists
from shoal.http.protocol.negotiation import SSE
from shoal.http.protocol.problems import PROBLEM_TYPE, Problem
from shoal.system.aiohttp_private import REQUEST_ID


def may_have_sent(headers: Mapping[str, str]) -> bool:
    """Whether a request may be from an `EventSource`. `headers` must find names in lower case.

    An `EventSource` has no header of its own, so this recognises shoal's clients, which need the status to choose
    another node, and other programs that use aiohttp.
    """
    is_program = REQUEST_ID.lower() in headers or "aiohttp/" in headers.get("user-agent", "")
    return headers.get("accept") == SSE and not is_program


def end_block(problem: bytes) -> bytes:
    """Return the server-sent event that tells with a problem document why the response ends."""
    return b"event: end\ndata: %b\n\n" % problem


def adapted(request: web.BaseRequest, response: web.StreamResponse) -> web.StreamResponse:
    """Return `response`, unless it would close an `EventSource` because of a temporary error."""
    if not (
        may_have_sent(request.headers)
        and isinstance(response, web.Response)
        and isinstance(response.body, bytes)
        and response.content_type == PROBLEM_TYPE
    ):
        return response
    problem = msgspec.json.decode(response.body, type=Problem)
    last_id = request.headers.get("Last-Event-ID", "")
    resumes = last_id.isascii() and last_id.isdigit()
    # AlreadyExists means that a subscription's consumer of this name is still connected. For a client that resumes,
    # that is probably its own broken connection, which the leader has not noticed yet. So that error is temporary too.
    if not (problem.retryable or (resumes and problem.code == AlreadyExists.code)):
        return response
    # By the standard, a block without an id would make the reader forget where it was.
    same_id = f"id: {last_id}\n".encode() if resumes else b""
    return web.Response(
        body=same_id + end_block(response.body), content_type=SSE, headers={"Cache-Control": "no-store"}
    )
