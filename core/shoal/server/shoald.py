"""Starts `shoald` and connects its parts (the composition root).

The order matters. The port is bound first, because that can fail without touching any file. Then the node locks and
recovers its data. Then HTTP begins to listen, and the ready line is printed. Shutdown runs in reverse: refuse new
connections, finish the requests in progress, end the event streams, close the node.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import ssl
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from shoal import telemetry
from shoal.base.address import is_loopback, join_address, split_address
from shoal.base.clock import Clock, SystemClock
from shoal.base.findings import Finding
from shoal.config import Config
from shoal.config.settings import HTTPS_ADVICE
from shoal.errors import AlreadyExists, ConfigError, DataDirLocked, ShoalError
from shoal.http import Connections, Service
from shoal.http.board_health import SUPPLY
from shoal.http.feature import LeaderWork
from shoal.http.https_listener import OPENING_MAX, HttpsListener, Protocols
from shoal.http.protocol.charged_backups import ChargedBackups
from shoal.http.protocol.context import Diagnostics
from shoal.http.tls import ServedCertificate
from shoal.node.backups.files import Backups
from shoal.node.node import Dependencies, Node
from shoal.node.outages import OutageRecord
from shoal.observe.recent_log import RecentLog
from shoal.observe.wear import WARM_UP_S
from shoal.security.served_files import ServedFiles
from shoal.security.token_record import mark_standalone
from shoal.security.tokens import TokenFile
from shoal.server.features import FEATURES
from shoal.server.log_lines import configure_logging
from shoal.server.service_manager import current_service_manager
from shoal.server.signals import Daemon
from shoal.server.supervisor import Supervisor
from shoal.storage.disk.files import FILES_PER_STORE, allow_files, read_past_cache
from shoal.storage.disk.workers import run_job
from shoal.storage.tables.oversized import notes_of
from shoal.system.heap import HeapTrimmer, limit_heap
from shoal.system.listening import Listener, bind_address, close_listeners
from shoal.system.safe_output import STDOUT, LogFiles, print_ready

if TYPE_CHECKING:
    from shoal.cluster.cluster_node import ClusterNode
    from shoal.http.leader_proxy import Sessions
    from shoal.jetstream.service import JetStreamNode
    from shoal.observe.otel import Export
    from shoal.security.key_watch import KeyWatch
    from shoal.server.own_certificate import OwnCertificate

DRAIN_S: Final = 10.0
"""How long requests in progress may take at shutdown."""
PEER_CONNECTIONS: Final = 4096
"""The maximum number of incoming connections that carry requests forwarded by other members."""
EXPOSED_CONNECTIONS: Final = 1024
"""The maximum number of unencrypted connections from the network to a node with HTTPS, such as microcontrollers'."""
OTHER_FILES: Final = 256
"""The number of file descriptors reserved for uses other than connections: journal, databases, readers."""

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2

_log = logging.getLogger(__name__)


class _Stopped(Exception):
    """A stop signal arrived before the node was open."""


class _Mode(NamedTuple):
    """The extra parts that the server needs in cluster or JetStream mode.

    `join` runs once the HTTP API is listening.
    """

    # These are the connections over which requests are forwarded to the leader.
    sessions: Sessions
    join: Callable[[], Awaitable[None]]
    # This returns an error while the node has not read the current access tokens from JetStream.
    why_tokens_unavailable: Callable[[], ShoalError | None] = lambda: None
    findings: Callable[[], Sequence[Finding]] = tuple
    # This says whether an unknown token may be valid, and has merely not been replicated to this node yet.
    may_lack_token: Callable[[str], bool] = lambda _: False


class _Host(NamedTuple):
    """Runs the background work of features. Implements `shoal.http.feature.Host`."""

    node: Node
    supervisor: Supervisor
    stack: AsyncExitStack
    outages: OutageRecord

    async def probe_disk(self) -> None:
        # Run in a worker thread, because even listing the directory can block.
        await run_job(
            self.node.journal_worker, partial(read_past_cache, self.node.config.data_dir / "journal")
        )

    def start_task(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        self.supervisor.start(name, run)

    def start_leader_work(self, name: str, work: LeaderWork) -> None:
        self.node.leadership.on_change.append(work.wake)
        self.supervisor.start(name, work.run)
        # The supervisor closes too late, because the work may use the leader proxy.
        self.stack.push_async_callback(work.close)


class Shoald:
    """A running node with its HTTP server. Use it in `async with`. Simulations pass their own dependencies.

    `syncing` has the NATS servers that this process has seen to sync each write, and outlasts a reopening.
    """

    def __init__(
        self,
        config: Config,
        dependencies: Dependencies | None = None,
        log: RecentLog | None = None,
        stop: asyncio.Event | None = None,
        syncing: set[str] | None = None,
    ) -> None:
        self._config = config
        self._syncing = syncing
        self._stop = stop or asyncio.Event()
        self._dependencies = dependencies
        self._diagnostics = Diagnostics(log or RecentLog())
        self._stack = AsyncExitStack()
        self._cluster: ClusterNode | JetStreamNode | None = None
        self._never = asyncio.Event()
        """It is never set, and serves as `must_reopen` of a single node."""
        self._watches: list[KeyWatch[Any]] = []
        self._certificate: ServedCertificate | OwnCertificate
        """It exists only with HTTPS."""
        self._served: list[Connections] = []
        """The connections of clients."""
        self._trimmer = HeapTrimmer()
        self._after_failure: list[Awaitable[None] | None] = []
        """What the features still do about the node's failure. It is awaited after everything else has closed."""
        self.urls: list[str] = []

    async def __aenter__(self) -> Shoald:
        try:
            await self._start()
        except BaseException:
            await self._stack.aclose()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        try:
            await self._stack.aclose()
        finally:
            await asyncio.gather(*filter(None, self._after_failure))

    async def _start(self) -> None:
        config = self._config
        stack = self._stack
        tokens = TokenFile(config.data_dir)
        await asyncio.to_thread(require_tokens, config, tokens)
        http = config.http
        # With `auto`, the certificate lies with the data, so it must wait until the node has locked that.
        if http.tls != "auto" and http.tls_cert is not None and http.tls_key is not None:
            files = ServedFiles(http.tls_cert, http.tls_key, config.tls_dir)
            self._certificate = await asyncio.to_thread(ServedCertificate, files)
        if http.tls_cert is not None:
            self._diagnostics.certificates["https"] = lambda: self._certificate.pem
        peer_connections = PEER_CONNECTIONS if config.mode == "cluster" else 0
        https_connections = 0 if http.tls_cert is None else OPENING_MAX + EXPOSED_CONNECTIONS
        allow_connections(http.max_connections + peer_connections + https_connections, http.max_stores)
        listeners = await self._bind()
        for listener in listeners:
            stack.callback(listener.close)
        clock = SystemClock()
        mode = await self._open_node(clock)
        # Keep the node's time in a file, so that it need not be set again when this process restarts.
        await self._node.clock.keep_in(self._node.workplace)
        outages = await self._record_outages()
        for note in (*self._node.notes, *notes_of(config.limits)):
            _log.warning("%s", note)
        if config.plain_http:
            _log.warning("clients use plain HTTP, so tokens and events are not encrypted: %s", HTTPS_ADVICE)
        self._service = Service(
            self._node, config, tokens, now_ms=clock.epoch_ms, cluster=self._cluster, features=FEATURES
        )
        # The wrapper makes backups count towards the server's memory budget.
        self._service.context.backups = ChargedBackups(Backups(self._node), self._service.context)
        self._attach_telemetry()
        self._attach_diagnostics()
        self._supervisor = await stack.enter_async_context(
            Supervisor(self._node.workplace.failures, clock=clock)
        )
        if http.tls_cert is not None:
            await self._attach_https()
        stack.callback(self._trimmer.close)
        self._connections = Connections(
            self._service.handle,
            shortcut=self._service.append_directly,
            served=self._trimmer.served,
            limit=config.http.max_connections,
            header_timeout_s=config.http.header_timeout_ms / 1000,
        )
        self._served.append(self._connections)
        if self._cluster is not None and mode is not None:
            self._attach_cluster(self._cluster, mode)
        host = self._host = _Host(self._node, self._supervisor, stack, outages)
        host.start_task("outages", outages.run)
        for feature in self._service.features:
            feature.start(host)
        # The stack unwinds in reverse, so requests finish while the features and the node still run.
        stack.push_async_callback(self._drain, listeners)
        scheme = "http" if http.tls_cert is None else "https"
        for listener in listeners:
            await listener.start_serving()
            self.urls += [f"{scheme}://{join_address(*sock.getsockname()[:2])}" for sock in listener.sockets]
        for feature in self._service.features:
            feature.listening(host, self.urls)
        if mode is not None:
            await mode.join()
        await self._service.context.authenticator.file_error()  # it logs damage before anybody asks
        self._diagnostics.log.add(clock.wall().epoch_us, "info", self.ready_line())

    async def _open_node(self, clock: Clock) -> _Mode | None:
        """Open the node in the configured mode, and import only the code of that mode."""
        config = self._config
        dependencies = self._dependencies
        enter = self._stack.enter_async_context
        if config.mode == "cluster":
            from shoal.cluster.cluster_node import ClusterNode
            from shoal.http.leader_proxy import TlsSessions

            lan = await enter(await ClusterNode.open(config, dependencies=dependencies, clock=clock))
            self._cluster = lan
            self._node = lan.node
            self._diagnostics.certificates["cluster"] = lambda: lan.transport.identity.certificate
            return _Mode(
                TlsSessions(lan), partial(self._join_cluster, lan, clock), may_lack_token=lan.may_lack_token
            )
        if config.mode == "jetstream":
            from shoal.jetstream.service import JetStreamNode
            from shoal.jetstream.sessions import TunnelSessions

            opening = JetStreamNode.open(
                config, dependencies=dependencies, clock=clock, syncing=self._syncing
            )
            nats = await enter(await self._unless_stopped(opening))
            self._cluster = nats
            self._node = nats.node
            return _Mode(
                TunnelSessions(nats.peers),
                lambda: nats.start(self.urls[0]),
                nats.why_tokens_unavailable,
                nats.findings,
            )
        self._node = await enter(await Node.open(config, dependencies=dependencies, clock=clock))
        # If the node was once in a cluster, record that it no longer shares its access tokens.
        await asyncio.to_thread(mark_standalone, config.data_dir)
        return None

    async def _record_outages(self) -> OutageRecord:
        node = self._node
        outages = OutageRecord(node.clock, node.workplace)
        await outages.start(node.last_event_at_start_us)

        def follow() -> None:
            leader = node.leadership.leader
            outages.follow(has_leader=leader is not None, leads=leader == node.consensus.own.node_id)

        def close() -> None:
            node.leadership.on_change.remove(follow)
            # `stop` records an orderly stop, and a failure must not be reported as one.
            if not node.failed.done():
                outages.stop()

        follow()
        node.leadership.on_change.append(follow)
        self._stack.callback(close)
        return outages

    async def _unless_stopped(self, opening: Awaitable[JetStreamNode]) -> JetStreamNode:
        """Await `opening`, which may wait for NATS or a download. On a stop signal, cancel it and raise `_Stopped`."""
        task = asyncio.ensure_future(opening)
        stopping = asyncio.ensure_future(self._stop.wait())
        try:
            await asyncio.wait({task, stopping}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopping.cancel()
            task.cancel()
            await asyncio.wait({task})
        if task.cancelled():
            raise _Stopped
        return task.result()

    async def _attach_https(self) -> None:
        """Keep the certificate up to date, and prepare for requests that come without encryption all the same."""
        if self._config.http.tls == "auto":
            from shoal.server.own_certificate import OwnCertificate

            self._certificate = await asyncio.to_thread(OwnCertificate, self._config)
        if isinstance(self._certificate, ServedCertificate):
            self._watches.append(self._certificate.watch)
            self._supervisor.start("certificate", self._certificate.watch.run)
        self._exposed = Connections(
            self._service.handle_exposed,
            served=self._trimmer.served,
            limit=EXPOSED_CONNECTIONS,
            header_timeout_s=self._config.http.header_timeout_ms / 1000,
        )
        self._served.append(self._exposed)

    async def _bind(self) -> list[Listener]:
        """Bind each address that `listen` names, without accepting connections yet."""
        loop = asyncio.get_running_loop()
        http = self._config.http
        # These objects are created after the port is bound, so they are looked up for each connection.
        protocols = Protocols(lambda: self._connections(), lambda: self._exposed())  # noqa: PLW0108 - see above

        def context_for(address: str) -> Awaitable[ssl.SSLContext]:
            return self._certificate.context_for(address)

        try:
            return [
                await loop.create_server(protocols.private, sock=taken, backlog=1024, start_serving=False)
                if http.tls_cert is None
                else HttpsListener(taken, protocols, context_for, http.header_timeout_ms / 1000)
                for taken in await bind_address(self._config.listen)
            ]
        except OSError as error:
            reason = error.strerror or str(error)
            advice = "another process uses the port" if error.errno == errno.EADDRINUSE else reason
            raise ConfigError("listen", f"cannot listen on {self._config.listen}: {advice}") from error

    def _attach_telemetry(self) -> None:
        """Attach the configured telemetry handlers and the metrics."""
        if "logger" in self._config.telemetry_handlers:
            with suppress(AlreadyExists):  # a program that embeds this server may have attached the handler
                telemetry.attach_default_handler()
                self._stack.callback(_detach_if_attached, telemetry.detach_default_handler)
        if "opentelemetry" in self._config.telemetry_handlers:
            from shoal.observe.otel import attach_opentelemetry

            export: Export = attach_opentelemetry(self._node.info()["node_id"])
            self._stack.push_async_callback(asyncio.to_thread, export.close)
        metrics = self._service.context.metrics
        metrics.attach()
        self._stack.callback(_detach_if_attached, metrics.detach)

    def _attach_diagnostics(self) -> None:
        """Give the HTTP API access to the recent log, the disk wear estimate, and the certificates in use."""
        diagnostics = self._service.context.diagnostics = self._diagnostics
        warm_up = asyncio.get_running_loop().call_later(WARM_UP_S, diagnostics.wear.end_warm_up)
        self._stack.callback(warm_up.cancel)

    def _attach_cluster(self, cluster: ClusterNode | JetStreamNode, mode: _Mode) -> None:
        """Connect the HTTP API to the cluster, and set up request forwarding to and from the other members.

        At shutdown, requests from this node's own clients are drained first, and then those from other members.
        """
        from shoal.http.leader_proxy import LeaderProxy

        context = self._service.context
        context.authenticator.why_unavailable = mode.why_tokens_unavailable
        context.log_findings = mode.findings
        context.authenticator.may_lack_token = mode.may_lack_token
        context.authenticator.revoked = lambda: cluster.tokens.revoked
        context.tokens.sharing = cluster.tokens
        context.leader_proxy = LeaderProxy(cluster, mode.sessions)
        self._stack.push_async_callback(mode.sessions.close)
        forwarded = Connections(
            self._service.handle_forwarded,
            served=self._trimmer.served,
            limit=PEER_CONNECTIONS,
            header_timeout_s=self._config.http.header_timeout_ms / 1000,
        )
        self._stack.push_async_callback(forwarded.drain, DRAIN_S)
        cluster.peer_http = forwarded

    async def _join_cluster(self, cluster: ClusterNode, clock: Clock) -> None:
        """Connect to the other members, and start discovery."""
        from shoal.cluster.discovery.beacon import Beacon
        from shoal.cluster.discovery.discovery import Discovery, read_secret

        config = self._config
        info = self._node.info()
        await cluster.start(self.urls[0])
        self._watches.append(cluster.keys)
        own = Beacon(
            cluster_id=info["cluster_id"],
            node_id=info["node_id"],
            addresses=cluster.members.advertised.addresses,
            boot_counter=cluster.stale_members.instance.boot,
            sequence=0,
        )
        secret = await asyncio.to_thread(read_secret, config.discovery)
        discovery = Discovery(config, own, secret, clock)
        cluster.hints = discovery.addresses
        cluster.on_member = discovery.remember
        cluster.on_moved = discovery.moved
        self._service.context.peers = lambda: msgspec.to_builtins(discovery.peers())
        self._supervisor.start("discovery", discovery.run)

    async def _drain(self, listeners: list[Listener]) -> None:
        """Refuse new connections, finish the requests in progress, and end the event streams."""
        await close_listeners(*listeners)
        self._service.context.closing.set()
        await asyncio.gather(*(each.drain(DRAIN_S) for each in self._served))

    async def reload(self) -> None:
        """Load the certificates, keys and tokens that have changed."""
        for watch in self._watches:
            await watch.poll()
        await self._service.context.authenticator.refresh()

    def status(self) -> str:
        """A short status text for the service manager."""
        obstacle = self._service.context.cluster.why_unavailable()
        if obstacle is not None:
            return obstacle.detail
        info = self._node.info()
        full = ", but the disk is full and appends are refused" if info.get("disk_full") else ""
        role = "" if self._cluster is None else f" as {info['role']}"
        return f"serving at {' '.join(self.urls)}{role}{full}"

    async def probe_disk(self) -> None:
        """Return when the disk has responded to a read. Raises OSError."""
        await self._host.probe_disk()

    @property
    def must_reopen(self) -> asyncio.Event:
        """An event that is set when the node must be closed and reopened to install a copy of the databases."""
        return self._never if self._cluster is None else self._cluster.must_reopen

    async def run(self, stop: asyncio.Event) -> None:
        """Run until `stop` or `must_reopen` is set. Raises the error that made the node or the supervisor fail."""
        stopping = asyncio.create_task(stop.wait())
        reopening = asyncio.create_task(self.must_reopen.wait())
        failing: set[asyncio.Future[Any]] = {self._node.failed, self._supervisor.failed}
        try:
            await asyncio.wait({stopping, reopening, *failing}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopping.cancel()
            reopening.cancel()
        if self._node.failed.done() and (error := self._node.failed.exception()) is not None:
            self._after_failure = [await each.node_failed(error) for each in self._service.features]
        for future in failing:
            if future.done():
                future.result()

    def ready_line(self) -> str:
        """The line to print when HTTP is ready."""
        stores = sorted(self._node.stores)
        data_dir = str(self._config.data_dir)
        if self._config.log_format == "json":
            line = {"ready": True, "urls": self.urls, "stores": stores, "data_dir": data_dir}
            return msgspec.json.encode(line).decode()
        shown = data_dir if data_dir.startswith(("/", ".")) else f"./{data_dir}"
        return f"shoald ready on {' '.join(self.urls)} store {' '.join(stores) or '(none yet)'} data {shown}"


async def serve(
    config: Config,
    ready: Callable[[str], None] = print_ready,
    *,
    dependencies: Dependencies | None = None,
    log: RecentLog | None = None,
) -> None:
    """Run a node until SIGTERM or SIGINT. A second signal ends the process immediately. Raises ShoalError."""
    with Daemon(ready, await asyncio.to_thread(LogFiles), current_service_manager()) as daemon:
        if config.join_token_file is not None and config.tls_dir is not None:
            from shoal.cluster.enrolment.applicant import enrol_at_first_start

            token_file = config.join_token_file
            seeds = config.seeds
            await enrol_at_first_start(config.tls_dir, token_file, seeds, config.node_id, stop=daemon.stop)
        syncing: set[str] = set()
        with suppress(_Stopped):
            await daemon.run(lambda: Shoald(config, dependencies, log, daemon.stop, syncing))


def run(
    config: Config,
    *,
    dependencies: Dependencies | None = None,
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None,
) -> int:
    """Run `serve` in a new event loop and return the exit code. Errors are printed to stderr in at most three lines."""
    limit_heap()
    # On a Raspberry Pi, this starts a thread that watches the power supply for under-voltage.
    SUPPLY.watch()
    output = configure_logging(config)
    try:
        with asyncio.Runner(loop_factory=loop_factory or _loop_factory()) as runner:
            runner.run(
                serve(
                    config,
                    partial(output.put, descriptor=STDOUT),
                    dependencies=dependencies,
                    log=output.recent,
                )
            )
    except (ConfigError, DataDirLocked) as error:
        output.put(f"shoald: {error}")
        return EXIT_USAGE
    except (ShoalError, OSError) as error:
        output.put(f"shoald: {error}")
        return EXIT_FAILED
    finally:
        output.close()
    return EXIT_OK


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return uvloop's event loop factory, or None if uvloop is not installed."""
    with suppress(ImportError):
        import uvloop

        factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
        return factory
    return None


def require_tokens(config: Config, tokens: TokenFile) -> None:
    """Raise ConfigError if other machines can reach the listen address and no access token exists.

    In a cluster a node may start without usable tokens, because the others need its vote, and can give it theirs.
    With `await_token` a single node may too. Until it has tokens, it refuses all requests.
    """
    host, _ = split_address(config.listen)
    may_wait = config.mode != "single" or config.await_token
    # For a node that may wait, the file need only exist. It is not read, so damage cannot prevent the start.
    if is_loopback(host) or (os.access(tokens.path, os.F_OK) if may_wait else tokens.tokens()):
        return
    create = f"shoal tokens create --role admin --data-dir {config.data_dir}"
    if not may_wait:
        raise ConfigError(
            "listen",
            f"{config.listen} can be reached by other machines, and there are no access tokens.\n"
            f"Create one: {create}\nOr listen on 127.0.0.1, where no token is needed.",
        )
    _log.warning(
        "this node has no access tokens yet and refuses all requests. Unless a cluster has some, create one: %s",
        create,
    )


def allow_connections(count: int, stores: int) -> None:
    """Raise the open file limit to fit `count` connections and `stores` stores, as far as the system permits."""
    wanted = count + OTHER_FILES
    allowed = allow_files(wanted + stores * FILES_PER_STORE)
    if allowed < wanted:
        _log.warning(
            "this process may open only %d files, too few for %d connections: raise its limit (ulimit -n), or lower "
            "http.max_connections",
            allowed,
            count,
        )


def _detach_if_attached(detach: Callable[[], None]) -> None:
    """Detach a telemetry handler. Ignore the error if the handler was already detached because it failed."""
    with suppress(ShoalError):
        detach()
