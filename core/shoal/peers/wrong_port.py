"""Detects that a board's HTTP port was given instead of its peer port, and suggests the right one."""

from __future__ import annotations

import asyncio
import ssl
from typing import Final

import msgspec

from shoal.base.address import join_address, split_address

DEFAULT_PEER_PORT: Final = 4590
_TIMEOUT_S: Final = 3.0
_BYTES_MAX: Final = 16 * 1024


class _Alive(msgspec.Struct, frozen=True):
    """What a board answers to `GET /livez`, as far as it matters here."""

    peer_port: int | None = None


async def http_port_advice(address: str) -> str:
    """What to write instead of `HOST:PORT` if HTTP or HTTPS is spoken there; empty if it is not. Raises ValueError."""
    host, port = split_address(address)
    for tls in (None, _any_certificate()):
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                answer = await _get_livez(host, port, tls)
        except (OSError, TimeoutError):
            continue
        if answer.startswith(b"HTTP/1."):
            return f"{address} is an HTTP port, for clients. {_right_port(host, answer)}"
    return ""


def _right_port(host: str, answer: bytes) -> str:
    _, _, body = answer.partition(b"\r\n\r\n")
    try:
        told = msgspec.json.decode(body, type=_Alive).peer_port
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        told = None
    if told is None:
        return f"Name the port for other boards, {DEFAULT_PEER_PORT} unless peer_listen says otherwise there"
    return f"The board's port for other boards is {told}: write {join_address(host, told)}"


async def _get_livez(host: str, port: int, tls: ssl.SSLContext | None) -> bytes:
    reader, writer = await asyncio.open_connection(
        host, port, ssl=tls, server_hostname=None if tls is None else ""
    )
    try:
        writer.write(
            f"GET /livez HTTP/1.1\r\nHost: {join_address(host, port)}\r\nConnection: close\r\n\r\n".encode()
        )
        answer = b""
        while len(answer) < _BYTES_MAX and (more := await reader.read(_BYTES_MAX)):
            answer += more
        return answer
    finally:
        writer.transport.abort()


def _any_certificate() -> ssl.SSLContext:
    """Nothing secret is sent, and nothing that is answered is trusted."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
