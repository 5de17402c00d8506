"""The requests that the client sends to a node, and the responses that it gets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from shoal.types import JSON

HISTORY = "Shoal-History"
STORE = "Shoal-Store"


class HttpRequest(NamedTuple):
    """A request to a node. `path` is already percent-encoded. The node refuses an outdated `history`.

    If a read channel can take the request's place, `page_of` is the id of the stream.
    """

    method: str
    path: str
    params: Mapping[str, str] = {}
    body: bytes | None = None
    content_type: str = JSON
    history: str = ""
    headers: Mapping[str, str] = {}
    page_of: str = ""


class Response(NamedTuple):
    """A response. Beyond `HttpExchange`, it is always a successful one."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    transfer_ms: int = 0
    """How long the body took to arrive after the headers."""
