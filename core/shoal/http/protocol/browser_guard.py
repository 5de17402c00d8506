"""Protects a node that has no tokens against requests from other sites' web pages.

A browser lets any page send requests to 127.0.0.1, so the node refuses origins not listed in `http.allowed_origins`. It
also refuses unknown `Host` names. This prevents DNS rebinding, in which a site points its own name at 127.0.0.1 to pass
as the same origin. A node with tokens needs neither check, because other pages have no token.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from aiohttp import web

from shoal.base.address import is_loopback
from shoal.errors import Forbidden
from shoal.system.aiohttp_private import RawRequestMessage

_HOST: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^:\[\]]+)(:[0-9]*)?")
_OWN: Final = frozenset({"same-origin", "none"})
"""The values of `Sec-Fetch-Site` that mean the request came from the node's own page or from the address bar."""
_REQUEST_METHOD: Final = "Access-Control-Request-Method"
_EXPOSED: Final = "ETag, Link, Location, Retry-After, Shoal-History, Shoal-Node, Shoal-Position, Shoal-Role"
_PREFLIGHT_S: Final = 600

RequestHead = web.BaseRequest | RawRequestMessage
"""Either kind of aiohttp request object. This module reads only the method and the headers."""


class BrowserGuard:
    """Checks the headers that only browsers send. Requests without these headers are allowed."""

    def __init__(self, hosts: Iterable[str], origins: Iterable[str]) -> None:
        self._hosts = frozenset(hosts)
        self._origins = frozenset(origins)

    def check_host(self, request: RequestHead) -> None:
        """Raise Forbidden if the `Host` header is neither local nor allowed. Used only on nodes without tokens."""
        for host in request.headers.getall("Host", []):
            if not _is_own(host, self._hosts):
                raise Forbidden(
                    f"a node without tokens accepts only local host names, and {host[:200]!r} is not one: "
                    "use localhost or 127.0.0.1, add the name to http.allowed_hosts, or create a token",
                    reason="no-tokens",
                )

    def check(self, request: RequestHead) -> None:
        """Raise Forbidden if the request may come from a web page of another site. For nodes without access tokens."""
        self.check_host(request)
        headers = request.headers
        origin = headers.get("Origin")
        site = headers.get("Sec-Fetch-Site")
        if origin in self._origins:
            return
        if site is None and origin is not None:
            foreign = origin.partition("://")[2].lower() not in {
                host.lower() for host in headers.getall("Host", [])
            }
        else:
            foreign = site is not None and site not in _OWN
        if foreign:
            raise Forbidden(
                f"the request is from another origin ({(origin or 'unknown')[:200]}), and the node has no "
                "tokens: add the page's origin to http.allowed_origins to give it full access",
                reason="no-tokens",
            )

    def preflight(self, request: web.BaseRequest) -> web.Response | None:
        """The response to a CORS preflight request from an allowed origin; None for any other request."""
        requested = request.headers.get(_REQUEST_METHOD) if request.method == "OPTIONS" else None
        if requested is None or request.headers.get("Origin") not in self._origins:
            return None
        headers = {"Access-Control-Allow-Methods": requested, "Access-Control-Max-Age": str(_PREFLIGHT_S)}
        if wanted := request.headers.get("Access-Control-Request-Headers"):
            headers["Access-Control-Allow-Headers"] = wanted
        return web.Response(status=204, headers=headers)

    def add_cors_headers(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        """Add the CORS headers that let a page of an allowed origin read the response."""
        if not self._origins or response.prepared:
            return
        if "Origin" not in response.headers.getall("Vary", ()):
            response.headers.add("Vary", "Origin")
        origin = request.headers.get("Origin")
        if origin in self._origins:
            response.headers["Access-Control-Allow-Origin"] = str(origin)
            response.headers["Access-Control-Expose-Headers"] = _EXPOSED


@lru_cache(maxsize=32)  # Parsing an IP address for every request is slow.
def _is_own(host: str, allowed: frozenset[str]) -> bool:
    parts = _HOST.fullmatch(host)
    if parts is None:
        return False
    name = parts[1].strip("[]").removesuffix(".").lower()
    return is_loopback(name) or name.endswith(".localhost") or name in allowed
