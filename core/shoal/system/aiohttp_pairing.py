"""A client session that pairs each response with its request.

It overrides undocumented methods of aiohttp, which `tests/unit/libraries/test_aiohttp.py` names. It is apart from
`aiohttp_private`, so that a client does not load aiohttp's server.
"""

from __future__ import annotations

import os
from typing import Any, Final
from weakref import WeakSet

import aiohttp
from aiohttp import HttpVersion11

from shoal.base import silence
from shoal.base.portable.sockets import reset_at_close

REQUEST_ID: Final = "Shoal-Request-Id"
_used_connections: Final = WeakSet[object]()


class _NamedRequest(aiohttp.ClientRequest):
    async def send(self, conn: Any) -> aiohttp.ClientResponse:
        self.headers[REQUEST_ID] = os.urandom(8).hex()
        silence.uses(conn.transport and conn.transport.get_extra_info("socket"))
        return await super().send(conn)


class _PairedResponse(aiohttp.ClientResponse):
    """A response that must repeat its request's id, so that it cannot be mistaken for that of another request."""

    async def start(self, connection: Any) -> aiohttp.ClientResponse:
        protocol = connection.protocol
        sent = self.request_info.headers
        is_first = protocol not in _used_connections
        _used_connections.add(protocol)
        await super().start(connection)
        echo = self.headers.get(REQUEST_ID)
        # aiohttp pairs the handshake of a WebSocket by its key.
        if echo == sent[REQUEST_ID] or (self.status == 101 and "Upgrade" in sent):
            return self
        # Without the id, the connection is not used again. It is closed with a TCP reset, which frees the port at
        # once. Otherwise, a few hundred requests per second would use up all ports.
        if protocol.is_connected():
            reset_at_close(protocol.transport.get_extra_info("socket"))
        protocol.force_close()
        if self.connection is None:  # the response is complete, so its connection is back in the pool
            protocol.close()
        # A response without any id is still accepted in three cases:
        # - It is the first on its connection, and so cannot belong to an earlier request.
        # - A proxy refuses a large body (413).
        # - A server cannot handle the request at all, and closes the connection.
        hangs_up = self.version != HttpVersion11 or self.headers.get("Connection") == "close"
        if echo is None and (
            is_first or self.status == 413 or (hangs_up and self.status in {400, 414, 431, 500})
        ):
            return self
        raise aiohttp.ClientConnectionError(
            f"a response with the status {self.status} did not name this request"
        )


def paired_session(**options: Any) -> aiohttp.ClientSession:
    """Return a session that takes a response only if it repeats the request's id, or is the first on its connection."""
    jar = aiohttp.DummyCookieJar()  # a real jar would log the text of a malformed cookie
    return aiohttp.ClientSession(
        request_class=_NamedRequest, response_class=_PairedResponse, cookie_jar=jar, **options
    )
