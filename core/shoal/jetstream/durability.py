"""Checks the configuration of every NATS server that a node can reach.

The main check is that each server syncs a message to disk before acknowledging it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Any, Final
from urllib.parse import ParseResult

import aiohttp
import msgspec
from msgspec.structs import replace
from nats import errors

from shoal.base.address import join_address
from shoal.base.text import escape_lines
from shoal.errors import ConfigError, ShoalError, Unavailable
from shoal.jetstream.connection import Connection, connect
from shoal.jetstream.credentials import UserKey, tls_context
from shoal.jetstream.requirements import Document, check_greeting, check_sync, check_version
from shoal.jetstream.streams import check_streams

_log = logging.getLogger("shoal.jetstream")

_INTERVAL_S: Final = 60.0
_TIMEOUT_S: Final = 2.0
_STATUS_BYTES: Final = 1024 * 1024


class ServerChecks:
    """Checks that the settings of the NATS servers and streams are safe.

    An unsafe setting prevents startup. If one appears later, the node logs a warning and keeps serving.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._found: list[str] = []

    @property
    def warnings(self) -> list[str]:
        """Return the current problems with the NATS servers and the connection. Each text includes a remedy."""
        return [*filter(None, [self._connection.problem, self._connection.denial]), *self._found]

    async def start(self) -> None:
        """Check once, and log the warnings. Raises ConfigError if a server is known to be unsafe."""
        self._report(await check_servers(self._connection))

    async def run(self, interval_s: float = _INTERVAL_S) -> None:
        """Repeat the checks until the task is cancelled, since servers and streams can be reconfigured."""
        while True:
            await asyncio.sleep(interval_s)
            # Reconnect, because a NATS subscription that was denied is retried only on a new connection.
            if self._connection.problem:
                await self._connection.client.force_reconnect()
            try:
                await check_streams(self._connection)
                self._report(await check_servers(self._connection))
            except Unavailable as error:
                _log.info("the settings of NATS cannot be checked now: %s", error)
            except ShoalError as error:
                self._report([str(error)])

    def _report(self, found: list[str]) -> None:
        for warning in found:
            if warning not in self._found:
                _log.warning("%s", warning)
        self._found = found


async def check_servers(connection: Connection) -> list[str]:
    """Check that the NATS servers sync each message to disk. Raises ConfigError for an unsafe server.

    If a server's `sync_interval` cannot be read, return a warning. The warning is omitted if the node's configuration
    states that the interval is "always".
    """
    settings = connection.settings
    async with asyncio.TaskGroup() as group:
        greetings = {url: group.create_task(_greeting(url)) for url in connection.client.servers}
        monitors = [group.create_task(_monitor(connection, url)) for url in settings.monitor_urls]
    for url, task in greetings.items():
        if greeting := task.result():
            host = url.hostname or ""
            check_greeting(settings, f"the NATS server {join_address(host, url.port or 0)}", host, greeting)
    holders = await _holders(connection)
    results = [task.result() for task in monitors] + await _ask_system_account(connection, holders)
    statuses = {each["server_name"]: each for each in results if not isinstance(each, str)}
    for name in holders & statuses.keys():
        check_version(f"the NATS server {escape_lines(name)}", statuses[name].get("version"))
        check_sync(f"the NATS server {escape_lines(name)}", statuses[name])
    unseen = holders - statuses.keys()
    if not unseen or settings.sync_interval == "always":
        return []
    reasons = "".join(f" ({each})" for each in results if isinstance(each, str))
    warning = (
        f"this node cannot see whether NATS syncs each message on {', '.join(sorted(unseen))}{reasons}, "
        "and by default NATS loses acknowledged events in a power failure. "
        "Set `sync_interval: always` on all servers, and then name their monitoring ports with --nats-monitor "
        "or declare it with SHOAL_NATS_SYNC_INTERVAL=always"
    )
    return [escape_lines(warning)]


async def _holders(connection: Connection) -> set[str]:
    """The names of the NATS servers that store the log or the database copies."""
    names, holders = connection.names, set()
    for stream in (names.stream, names.bucket_stream):
        cluster = (await connection.api(f"STREAM.INFO.{stream}")).get("cluster", {})
        holders |= {cluster.get("leader"), *(peer["name"] for peer in cluster.get("replicas", ()))}
    return set(filter(None, holders)) or {connection.client.greeting["server_name"]}


async def _greeting(url: ParseResult) -> Document | None:
    """Read a NATS server's INFO message, or return None on failure.

    A server that is down now is checked later, when the node connects to it.
    """
    with contextlib.suppress(OSError, ValueError):
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(url.hostname, url.port)
            with contextlib.closing(writer):
                line = await reader.readline()
        return msgspec.json.decode(line.removeprefix(b"INFO "), type=dict[str, Any])
    return None


async def _monitor(connection: Connection, url: str) -> Document | str:
    """Fetch a NATS server's status from its monitoring port at `url`. On failure, return an error message."""
    try:
        tls = await asyncio.to_thread(tls_context, connection.settings) if url.startswith("https") else True
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_TIMEOUT_S)) as session,
            session.get(f"{url.rstrip('/')}/varz", ssl=tls, allow_redirects=False) as response,
        ):
            body = b""
            while part := await response.content.read(_STATUS_BYTES - len(body)):
                body += part
        return _status(msgspec.json.decode(body))
    except (aiohttp.ClientError, OSError, ValueError, ConfigError):
        return f"{url} does not respond as the monitoring port of a JetStream server"


def _status(document: Any) -> Document:
    match document:
        case {"server_name": str(), "jetstream": {"config": dict()}}:
            return dict(document)
    raise ValueError("this is not the status of a JetStream server")


async def _ask_system_account(connection: Connection, servers: set[str]) -> list[Document | str]:
    """Return the status of each server that responds, or the reason why the system account cannot be used."""
    settings = connection.settings
    path = settings.system_credentials_file
    if path is None:
        return []
    await asyncio.to_thread(UserKey, path, "nats.system_credentials_file")
    config = replace(
        connection.config, nats=replace(settings, servers=settings.addresses, credentials_file=path)
    )
    try:
        system = await connect(config, "checks", _TIMEOUT_S)
    except ShoalError:
        return [f"NATS does not accept {path}"]
    try:
        return list(await asyncio.gather(*(_ask_server(system, name) for name in sorted(servers))))
    finally:
        await system.close()


async def _ask_server(system: Connection, name: str) -> Document | str:
    request = msgspec.json.encode({"server_name": name, "exact_match": True})
    try:
        response = await system.client.request("$SYS.REQ.SERVER.PING.VARZ", request, timeout=_TIMEOUT_S)
        return _status(msgspec.json.decode(response.data).get("data"))
    except (errors.Error, ValueError):
        return f"{name} does not respond to nats.system_credentials_file"
