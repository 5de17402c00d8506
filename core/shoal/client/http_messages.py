"""The requests that the client sends to a node, and the responses that it gets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from shoal.types import JSON

HISTORY = "Shoal-History"


class HttpRequest(NamedTuple):
    """A request to a node. `path` is already percent-encoded. The node refuses an outdated `history`."""

    method: str
    path: str
    params: Mapping[str, str] = {}
    body: bytes | None = None
    content_type: str = JSON
    history: str = ""
    headers: Mapping[str, str] = {}


class Response(NamedTuple):
    """A successful response."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    transfer_ms: int = 0
    """How long the body took to arrive after the headers."""
