"""Starts one `shoald` as a child process, waits until it is ready, and queries its status."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from shoal.base.address import split_address
from shoal.errors import ConfigError, ShoalError, Unauthorized, Unavailable
from shoal_host.local.children import Child, poll, unless_exited
from shoal_host.local.cluster_layout import shoald_arguments
from shoal_host.local.data_dir import in_use
from shoal_host.local.own_token import OwnToken
from shoal_host.terminal.exits import ERROR, USAGE, Failure, exit_code

if TYPE_CHECKING:
    import aiohttp

READY_S: Final = 60.0
STOP_S: Final = 20.0
_RESPONSE_S: Final = 1.0
_LOOPBACK_FOR_WILDCARD: Final = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}  # noqa: S104 - nothing is bound here


@dataclass(frozen=True, slots=True)
class LocalNode:
    """A running `shoald`. `others` holds the URLs of the other nodes in its cluster."""

    node_id: str
    url: str
    data_dir: Path
    child: Child
    token: OwnToken
    others: tuple[str, ...] = ()

    def fields(self) -> dict[str, object]:
        """Return the fields that `shoal up --json` prints for this node."""
        return {
            "id": self.node_id,
            "url": self.url,
            "pid": self.child.process.pid,
            "data_dir": str(self.data_dir),
        }


class ProcessExited(Failure):
    """A child process exited unexpectedly. The error message includes the process's last lines of output."""

    code = "process-ended"
    title = "A process ended"

    def __init__(self, child: Child, code: int) -> None:
        how = f"was ended by signal {-code}" if code < 0 else f"ended with exit code {code}"
        output = "\n".join(f"  {line}" for line in child.last_lines) or "  (nothing)"
        super().__init__(f"{child.name} {how}; its last output:\n{output}", USAGE if code == USAGE else ERROR)


def require_free(listen: str, choose: str = "--listen {}") -> None:
    """Raise ConfigError if the address `listen` cannot be bound.

    The error suggests another address, formatted with the template `choose`.
    """
    try:
        host, port = split_address(listen)
    except ValueError as error:
        raise ConfigError("--listen", str(error)) from error
    if port == 0:
        raise ConfigError("--listen", "choose a port from 1 to 65535, so that clients can find the node")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            raise ConfigError("--listen", _unusable(listen, port, error, choose)) from error


def _unusable(listen: str, port: int, error: OSError, choose: str) -> str:
    if error.errno != errno.EADDRINUSE:
        return f"cannot listen on {listen}: {error.strerror or error}"
    other = f"{listen.rpartition(':')[0]}:{port + 1 if port < 65_535 else port - 1}"
    return f"port {port} is taken, perhaps by another node: stop it, or choose another with {choose.format(other)}"


def require_unused(data_dir: Path) -> None:
    """Raise ConfigError if a `shoald` is running on `data_dir`. Call this before modifying the directory."""
    if in_use(data_dir):
        raise ConfigError(
            "--data-dir", f"{data_dir} is in use by another shoald: stop it, or choose another directory"
        )


def url_of(listen: str) -> str:
    """Return the URL at which this machine reaches a node that listens on `HOST:PORT`."""
    host, _, port = listen.rpartition(":")
    return f"http://{_LOOPBACK_FOR_WILDCARD.get(host, host)}:{port}"


async def start_node(
    data_dir: Path,
    listen: str,
    token: OwnToken,
    on_output: Callable[[str], None],
    *,
    name: str = "shoald",
    options: Sequence[str] = (),
    wait_ready: bool = True,
) -> LocalNode:
    """Start `shoald` and wait until it responds. With `wait_ready`, wait until it is ready.

    Raises ProcessExited or Unavailable.
    """
    await asyncio.to_thread(token.begin)
    child = await Child.start(name, shoald_arguments(data_dir, listen, options), on_output=on_output)
    url = url_of(listen)
    try:
        info = await _until_ready(child, url, token, "/readyz" if wait_ready else "/livez")
    except ProcessExited as error:
        # shoald's generic exit code does not identify the error, so try to open the data directory here to get a
        # specific code. If `options` are given, the node may be a cluster member, whose directory must not be opened as
        # a single node.
        if error.exit_code == ERROR and not options:
            error.exit_code = await _code_of_opening(data_dir)
        raise
    except BaseException:
        await child.stop(STOP_S)
        raise
    return LocalNode(info["node"]["node_id"], url, data_dir, child, token)


async def _code_of_opening(data_dir: Path) -> int:
    """Reproduce the error that kept `shoald` from opening `data_dir`, and return that error's exit code."""
    from shoal.__main__ import read_config
    from shoal.node.node import Node

    try:
        node = await Node.open(read_config({"data_dir": str(data_dir)}, os.environ))
    except ShoalError as error:
        return exit_code(error)
    except OSError:
        return ERROR
    await node.close()
    return ERROR


async def info_of(node: LocalNode) -> dict[str, Any] | None:
    """Return the node's response to `GET /v1/info`, or None if the request fails or takes over a second.

    If the node has started to require tokens, a token is created for the next call.
    """
    import aiohttp

    with suppress(TimeoutError, aiohttp.ClientError, ConfigError):
        async with (
            asyncio.timeout(_RESPONSE_S),
            _session(node.token.text) as session,
            session.get(f"{node.url}/v1/info") as response,
        ):
            if response.status == 200:
                info: dict[str, Any] = await response.json()
                return info
            if response.status == 401:
                node.token.renew()
    return None


async def wait_token_accepted(node: LocalNode) -> None:
    """Wait until every responding node accepts `node.token`. Nodes reload their tokens a few times a second."""
    import aiohttp

    with suppress(TimeoutError):
        async with asyncio.timeout(READY_S), _session(node.token.text) as session:
            for url in (node.url, *node.others):
                with suppress(TimeoutError, aiohttp.ClientError):
                    await poll(partial(_accepts_token, session, url))


async def is_ok(session: aiohttp.ClientSession, url: str) -> bool:
    """Return whether a GET request to `url` succeeds with status 200."""
    import aiohttp

    with suppress(aiohttp.ClientError):
        async with session.get(url) as response:
            return response.status == 200
    return False


async def _until_ready(child: Child, url: str, token: OwnToken, path: str) -> dict[str, Any]:
    info = await unless_exited(child.process, _info_when_ok(url, token, path), READY_S)
    if info is not None:
        return info
    if not child.running:
        raise ProcessExited(child, await child.ended())
    raise Unavailable(f"shoald was not ready within {READY_S:g} s; --logs shows its log")


async def _info_when_ok(url: str, token: OwnToken, path: str) -> dict[str, Any]:
    """Poll `path` until it responds with 200, then return the node's `/v1/info`."""
    used = token.text
    async with _session(used) as session:
        await poll(partial(is_ok, session, url + path))
    # Reload the access token, because a new node may have just learnt that its cluster requires one.
    await asyncio.to_thread(token.renew)
    async with _session(token.text) as session:
        if token.text != used:
            with suppress(TimeoutError):
                await poll(partial(_accepts_token, session, url))
        return await poll(partial(_info_when_served, session, url))


async def _info_when_served(session: aiohttp.ClientSession, url: str) -> dict[str, Any] | None:
    async with session.get(f"{url}/v1/info") as response:
        if response.status == 503:  # a JetStream node responds with 503 until it has loaded the access tokens
            return None
        if response.status != 200:
            raise Unauthorized(f"the node responds with {response.status}: it does not accept SHOAL_TOKEN")
        info: dict[str, Any] = await response.json()
        return info


async def _accepts_token(session: aiohttp.ClientSession, url: str) -> bool:
    """Return whether a node accepts the session's token. Raises TimeoutError if the node is paused."""
    async with asyncio.timeout(_RESPONSE_S), session.get(f"{url}/v1/info") as response:
        return response.status != 401


def _session(token: str | None) -> aiohttp.ClientSession:
    import aiohttp

    return aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"} if token else {})
