"""The HTTP API: routes, access checks, problem documents, and the OpenAPI document, on top of aiohttp's server."""

from typing import TYPE_CHECKING

from shoal.http.protocol.connections import Connections

if TYPE_CHECKING:
    from shoal.http.service import Service

__all__ = ["Connections", "Service"]


def __getattr__(name: str) -> object:
    """Import `Service` on first use: a board's agent needs this package without the routes of the store."""
    if name != "Service":
        raise AttributeError(name)
    from shoal.http.service import Service

    return Service
