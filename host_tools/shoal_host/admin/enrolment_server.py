"""Enrols nodes from the operator's machine, so that no node needs the key of the certificate authority."""

from __future__ import annotations

import asyncio
import logging
import signal
import socket
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

from shoal.base import timeouts
from shoal.base.clock import SystemClock
from shoal.base.portable.signals import forget_signal, on_signal
from shoal.cluster.enrolment.signer import Enroller, Inviter
from shoal.errors import ConfigError
from shoal.security.authority import load_authority
from shoal.security.identity import ENROLMENT, TlsIdentity, issue, load_identity
from shoal.system.listening import bind_address, close_listeners
from shoal_host.terminal.logs import logged_to

NODE_ID: Final = "enrolment-desk"
"""The node id in the temporary certificate that the enrolment server issues to itself."""


async def serve_enrolment(
    ca_dir: Path, listen: str, *, ready: Callable[[tuple[str, int]], None], report: Callable[[str], None]
) -> None:
    """Serve enrolment requests until SIGTERM or Ctrl-C. Raises ConfigError.

    `ready` is called with the listening address, and `report` is called with each log message.
    """
    async with enrolling(ca_dir, listen, report) as place:
        ready(place)
        await _wait_for_signal()


@asynccontextmanager
async def enrolling(
    ca_dir: Path, listen: str, report: Callable[[str], None], inviter: Inviter | None = None
) -> AsyncIterator[tuple[str, int]]:
    """Serve enrolment requests within the block, and yield the listening address. Raises ConfigError."""
    identity = await asyncio.to_thread(_own_identity, ca_dir)
    identity.accept.set_alpn_protocols([ENROLMENT])
    enroller = Enroller(ca_dir, lambda: identity.key_hash, clock=SystemClock(), inviter=inviter)
    logging.getLogger("shoal.enrolment").setLevel(logging.INFO)
    async with AsyncExitStack() as listening:
        listening.enter_context(logged_to("shoal.enrolment", report))
        listening.push_async_callback(enroller.close)
        for bound in await _bind(listen):
            server = await asyncio.get_running_loop().create_server(
                enroller.protocol,
                sock=bound,
                ssl=identity.accept,
                ssl_handshake_timeout=timeouts.LONG.connect_ms / 1000,
            )
            listening.push_async_callback(close_listeners, server)
        yield bound.getsockname()[:2]


def _own_identity(ca_dir: Path) -> TlsIdentity:
    authorities = load_authority(ca_dir)
    with tempfile.TemporaryDirectory(prefix="shoal-") as place:
        issue(authorities.signing, NODE_ID, Path(place), ca_pem=authorities.ca_pem)
        return load_identity(Path(place))


async def _bind(listen: str) -> list[socket.socket]:
    try:
        return await bind_address(listen)
    except (OSError, ValueError) as error:
        raise ConfigError("--listen", f"cannot listen on {listen}: {error}") from error


async def _wait_for_signal() -> None:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        on_signal(number, stop.set)
    try:
        await stop.wait()
    finally:
        for number in (signal.SIGTERM, signal.SIGINT):
            forget_signal(number)
