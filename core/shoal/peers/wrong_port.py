"""Detects that a node's HTTP port was given instead of its peer port, and suggests the right one."""

from __future__ import annotations

import asyncio
import ssl
from typing import Final

import msgspec

from shoal.base.address import join_address, split_address
from shoal.base.transports import abort

DEFAULT_PEER_PORT: Final = 4590
_TIMEOUT_S: Final = 3.0
_BYTES_MAX: Final = 16 * 1024


class _Alive(msgspec.Struct, frozen=True):
    """The part of the response to `GET /livez` that is needed here."""

    peer_port: int | None = None


async def http_port_advice(address: str) -> str:
    """Return advice on which address to use if `address` serves HTTP or HTTPS, or else "". Raises ValueError."""
    host, port = split_address(address)
    for tls in (None, _any_certificate()):
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                response = await _get_livez(host, port, tls)
        except (OSError, TimeoutError):
            continue
        if response.startswith(b"HTTP/1."):
            return f"{address} is an HTTP port, for clients. {_right_port(host, response)}"
    return ""


def _right_port(host: str, response: bytes) -> str:
    _, _, body = response.partition(b"\r\n\r\n")
    try:
        peer_port = msgspec.json.decode(body, type=_Alive).peer_port
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        peer_port = None
    if peer_port is None:
        return f"Use the port for other nodes, {DEFAULT_PEER_PORT} unless that node sets peer_listen"
    return f"The node's port for other nodes is {peer_port}: write {join_address(host, peer_port)}"


async def _get_livez(host: str, port: int, tls: ssl.SSLContext | None) -> bytes:
    reader, writer = await asyncio.open_connection(
        host, port, ssl=tls, server_hostname=None if tls is None else ""
    )
    try:
        writer.write(
            f"GET /livez HTTP/1.1\r\nHost: {join_address(host, port)}\r\nConnection: close\r\n\r\n".encode()
        )
        response = b""
        while len(response) < _BYTES_MAX and (more := await reader.read(_BYTES_MAX)):
            response += more
        return response
    finally:
        abort(writer.transport)


def _any_certificate() -> ssl.SSLContext:
    """A TLS context without verification. That is safe, because nothing secret is sent and no response is trusted."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
