"""The HTTP server, built on aiohttp.

`service` dispatches requests to the handlers in `routes`, which build on `formats` and `protocol`. The other modules
generate the OpenAPI document, forward requests to the leader, and define the interface of a `feature`.
"""

from typing import TYPE_CHECKING

from shoal.http.protocol.connections import Connections

if TYPE_CHECKING:
    from shoal.http.service import Service

__all__ = ["Connections", "Service"]


def __getattr__(name: str) -> object:
    """Import `Service` lazily, so that the board's agent can use this package without loading the store's routes."""
    if name != "Service":
        raise AttributeError(name)
    from shoal.http.service import Service

    return Service
