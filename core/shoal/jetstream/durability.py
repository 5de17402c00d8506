"""Checks the configuration of every NATS server that a node can reach.

The main check is that each server syncs a message to disk before acknowledging it.
"""

# `streams` here are not shoal's streams, but what NATS reports of two of its own: the log, and the bucket that has the
# *copies* of the databases. A *greeting* is the INFO message with which a NATS server opens each connection.

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from itertools import count
from typing import Any, Final, NamedTuple
from urllib.parse import ParseResult

import aiohttp
import msgspec
from msgspec.structs import replace
from nats import errors

from shoal.base.address import join_address
from shoal.base.findings import Finding
from shoal.base.text import escape_lines
from shoal.errors import ConfigError, ShoalError, Unavailable
from shoal.jetstream.connection import PATIENCE_S, Connection, connect
from shoal.jetstream.credentials import UserKey, expiring, tls_context
from shoal.jetstream.replicas import SILENT_NS, Replicas, replicas_of
from shoal.jetstream.requirements import Document, check_greeting, check_sync, check_version, differences
from shoal.jetstream.streams import check_streams
from shoal.observe.released_texts import of_text

_log = logging.getLogger("shoal.jetstream")

STREAMS_INTERVAL_S: Final = 5.0
_SERVERS_INTERVAL_S: Final = 60.0
START_PATIENCE_S: Final = PATIENCE_S + SILENT_NS / 1e9
"""How long a start waits for a monitor. That is enough for NATS to elect a leader, which then misses a dead server."""
_RETRY_S: Final = 0.5
_TIMEOUT_S: Final = 2.0
_UNKNOWN_LEADER: Final = "the stream's next leader"
_STATUS_BYTES: Final = 1024 * 1024


def nats_error(subject: str, error: str) -> Finding:
    """Report that NATS cannot be used, or is not safe. `error` is the text that clients get too."""
    found = of_text("nats", "critical", error, subject)
    return replace(found, remedy=found.remedy or "Check the NATS servers and their logs")


class _Survey(NamedTuple):
    """What one look at the NATS servers that store the streams has shown."""

    syncing: set[str]
    unseen: set[str]
    """The servers whose `sync_interval` is neither visible nor declared."""
    failures: list[str]
    """Why a monitoring port or the system account has given no status."""
    danger: ConfigError | None
    """Why one of those servers can lose acknowledged messages."""

    def lacking(self, replicas: Replicas) -> set[str]:
        """Return the `unseen` servers that matter now."""
        # A server that is down acknowledges nothing, and the nodes must be able to start without it. Its monitor is
        # down with it, so there must be a failure for each such server. Otherwise it has no monitor at all.
        is_explained = len(self.unseen) <= len(self.failures)
        return self.unseen - set(replicas.missing if is_explained else ())

    def finding(self, servers: set[str]) -> Finding:
        """Report that these servers cannot be seen."""
        reasons = "".join(f" ({each})" for each in self.failures)
        what = (
            f"this node cannot see whether NATS syncs each message on {', '.join(sorted(servers))}{reasons}, "
            "and by default NATS loses acknowledged events in a power failure"
        )
        remedy = (
            "Set `sync_interval: always` on all servers, and then name all their monitoring ports with "
            "--nats-monitor, or declare it with SHOAL_NATS_SYNC_INTERVAL=always"
        )
        return Finding("nats-settings", "warning", escape_lines(what), remedy, "sync")


class ServerChecks:
    """Checks that the settings of the NATS servers and streams are safe.

    A setting that is unsafe or unknown prevents startup. If one appears later, the node reports it. It keeps serving,
    unless a server that stores the log is known to lose acknowledged messages.

    `syncing` collects the servers that were seen to sync. A process that reopens its node passes the same set again, so
    that a monitor which has failed meanwhile does not stop it.
    """

    def __init__(self, connection: Connection, syncing: set[str] | None = None) -> None:
        self._connection = connection
        self._syncing = set() if syncing is None else syncing
        self._checked_reconnects: int | None = None
        """The count of reconnects when all servers were last found safe, or None if the latest check did not."""
        self.danger = ""
        """Why NATS can lose what it acknowledges. The node must not use the log meanwhile."""
        self._of_servers: list[Finding] = []
        self._of_streams: list[Finding] = []
        self.replicas: Replicas | None = None
        """The NATS servers that store the log and the copies, or None before the first check."""

    @property
    def warnings(self) -> list[Finding]:
        """Return the current problems with the NATS servers and the connection."""
        # `problem` says why the node receives no messages, and `denial` describes a recently refused publish.
        errors = {"connection": self._connection.problem, "permission": self._connection.denial}
        of_connection = [nats_error(subject, text) for subject, text in errors.items() if text]
        return [*of_connection, *self._of_servers, *self._of_streams]

    async def start(self) -> None:
        """Check, and log the warnings. Raises ConfigError or Unavailable unless the servers are known to be safe."""
        streams, survey = await _require_safe(self._connection, self._syncing, START_PATIENCE_S)
        self._note_servers(survey, streams, self._connection.client.stats["reconnects"])
        await self._note_streams(streams)

    async def run(self, interval_s: float = _SERVERS_INTERVAL_S) -> None:
        """Repeat the checks until the task is cancelled, since servers and streams can be reconfigured."""
        pause_s = min(interval_s, STREAMS_INTERVAL_S)
        for number in count(1):
            await asyncio.sleep(pause_s)
            streams = await self._check_streams()
            is_due = number % math.ceil(interval_s / pause_s) == 0
            reconnects = self._connection.client.stats["reconnects"]
            # Reconnect, because a NATS subscription that was denied is retried only on a new connection.
            if is_due and self._connection.problem:
                await self._connection.client.force_reconnect()
            # After a reconnection, NATS may have been restarted with other settings.
            elif streams and (is_due or reconnects != self._checked_reconnects):
                try:
                    self._note_servers(await _survey(self._connection, streams), streams, reconnects)
                except ShoalError as error:
                    self._checked_reconnects = None
                    self._of_servers = self._logged([nats_error("servers", str(error))])

    def _note_servers(self, survey: _Survey, streams: list[Document], reconnects: int) -> None:
        self._syncing |= survey.syncing
        self._checked_reconnects = None if survey.unseen or survey.danger else reconnects
        self.danger = str(survey.danger or "")
        lacking = survey.lacking(replicas_of(streams)) - {_UNKNOWN_LEADER}
        found = [survey.finding(lacking)] if lacking else []
        self._of_servers = self._logged([nats_error("servers", self.danger)] if self.danger else found)

    async def _check_streams(self) -> list[Document]:
        try:
            streams = await check_streams(self._connection)
        except Unavailable as error:
            _log.info("the settings of NATS cannot be checked now: %s", error)
            if self.replicas is not None:
                # `margin` is how many more servers may fail. A negative one says that JetStream does not respond.
                self.replicas = replace(self.replicas, margin=-1)
        except ShoalError as error:
            self._of_streams = self._logged([nats_error("streams", str(error))])
        else:
            await self._note_streams(streams)
            return streams
        return []

    async def _note_streams(self, streams: list[Document]) -> None:
        self.replicas = replicas_of(streams)
        self._of_streams = self._logged(await _findings(self._connection, streams))

    def _logged(self, found: list[Finding]) -> list[Finding]:
        for warning in found:
            if warning not in self.warnings:
                _log.warning("%s", warning)
        return found


async def check_servers(connection: Connection) -> list[Finding]:
    """Check as a starting node does, but only once, and return the warnings. Raises ShoalError."""
    streams, _ = await _require_safe(connection, set(), 0)
    return await _findings(connection, streams)


async def _require_safe(
    connection: Connection, syncing: set[str], patience_s: float
) -> tuple[list[Document], _Survey]:
    """Return the streams and a survey once each server is known to sync, or is among those in `syncing`.

    Raises Unavailable if a monitor has not responded in time, and otherwise ConfigError or NotFound.
    """
    deadline_s = time.monotonic() + patience_s
    while True:
        streams = await check_streams(connection)
        survey = await _survey(connection, streams)
        if survey.danger:
            raise survey.danger
        lacking = survey.lacking(replicas_of(streams)) - syncing
        if not lacking:
            return streams, survey
        problem = str(survey.finding(lacking))
        if not survey.failures and _UNKNOWN_LEADER not in lacking:
            raise ConfigError("nats.monitor_urls", problem)
        if time.monotonic() >= deadline_s:
            raise Unavailable(problem)
        await asyncio.sleep(_RETRY_S)


async def _findings(connection: Connection, streams: list[Document]) -> list[Finding]:
    different = (text for each in streams for text in differences(connection.settings, each["config"]))
    found = [replicas_of(streams).warning(), *different]
    return [*filter(None, found), *await asyncio.to_thread(list, expiring(connection.settings))]


async def _survey(connection: Connection, streams: list[Document]) -> _Survey:
    """Find out which NATS servers sync each message to disk. Raises ConfigError if a greeting is unsafe."""
    settings = connection.settings
    async with asyncio.TaskGroup() as group:
        greetings = {url: group.create_task(_greeting(connection, url)) for url in connection.client.servers}
        monitors = [group.create_task(_monitor(connection, url)) for url in settings.monitor_urls]
    for url, task in greetings.items():
        if greeting := task.result():
            host = url.hostname or ""
            check_greeting(settings, f"the NATS server {join_address(host, url.port or 0)}", host, greeting)
    holders = _holders(connection, streams)
    results = [task.result() for task in monitors] + await _ask_system_account(connection, holders)
    statuses = {each["server_name"]: each for each in results if not isinstance(each, str)}
    # A status counts only if its server holds a replica, because a monitoring URL may lead to any other server.
    syncing: set[str] = set()
    danger = None
    for name in sorted(holders & statuses.keys()):
        try:
            check_version(f"the NATS server {escape_lines(name)}", statuses[name].get("version"))
            check_sync(f"the NATS server {escape_lines(name)}", statuses[name])
        except ConfigError as error:
            danger = error
        else:
            syncing.add(name)
    unseen = set() if settings.sync_interval == "always" else holders - statuses.keys()
    return _Survey(syncing, unseen, [each for each in results if isinstance(each, str)], danger)


def _holders(connection: Connection, streams: list[Document]) -> set[str]:
    """The names of the NATS servers that store the log or the database copies."""
    holders = set()
    for stream in streams:
        cluster = stream.get("cluster", {})
        # Without a leader, the list of replicas lacks the server that has responded.
        unnamed = _UNKNOWN_LEADER if stream["config"]["num_replicas"] > 1 else None
        holders |= {cluster.get("leader") or unnamed, *(peer["name"] for peer in cluster.get("replicas", ()))}
    return set(filter(None, holders)) or {connection.client.greeting["server_name"]}


async def _greeting(connection: Connection, url: ParseResult) -> Document | None:
    """Read a NATS server's INFO message, or return None on failure.

    A server that is down now is checked later, when the node connects to it.
    """
    greeting = None
    with contextlib.suppress(OSError, ValueError):
        # Load the keys first, because NATS waits only briefly for the handshake.
        uses_tls = connection.client.greeting.get("tls_required")
        tls = await asyncio.to_thread(tls_context, connection.settings) if uses_tls else None
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(url.hostname, url.port)
            with contextlib.closing(writer):
                line = await reader.readline()
                greeting = msgspec.json.decode(line.removeprefix(b"INFO "), type=dict[str, Any])
                if tls is not None and (greeting.get("tls_required") or greeting.get("tls_available")):
                    # NATS logs an error if a client leaves before the handshake. Nothing is sent afterwards, so the
                    # name need not match, and NATS announces its other servers only by their addresses.
                    tls.check_hostname = False
                    await writer.start_tls(tls, server_hostname=url.hostname)
            await writer.wait_closed()
    return greeting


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
    # The key is read here only so that an unusable file raises a ConfigError that names the right setting.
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
