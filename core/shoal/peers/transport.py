"""Carries messages between the nodes of a cluster, over mutual TLS. No call waits for a peer.

Each node dials every other node twice, for control messages and for bulk data, so that a snapshot never delays a
heartbeat. A node sends on the connections that it dialled and receives on those that it accepted. Messages may be lost
when a connection breaks or its buffer is full, which Raft tolerates.

A peer is identified by its certificate. Its messages are read only while the `refusal` callback accepts it.
"""

# A `Link` is one connection, and reports to the `link_` methods below. It is `ready` once the exchange of hellos has
# succeeded. With `switched_protocol`, it has been handed over to HTTP or enrolment, which share the port. A link that
# `probes` only finds out who is at an address, and ends after the hello.
#
# A `Dialler` keeps the two outgoing links to one node connected. The `Acceptor` takes incoming connections, and limits
# their number until each is `proven` to come from a trusted node.

from __future__ import annotations

import asyncio
import logging
import random
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

from shoal.base.address import split_address
from shoal.base.clock import Clock
from shoal.base.silence import TRIPS
from shoal.errors import ConfigError
from shoal.model.time.shared_time import TimeMessage
from shoal.peers.acceptor import Acceptor
from shoal.peers.dialler import Dialler, open_link
from shoal.peers.fitness import Fitness
from shoal.peers.frames import encode
from shoal.peers.hello import OLD_KEY, SAME_NAME, Hello, PeerSeen, Pong, Refusal
from shoal.peers.link import Link
from shoal.peers.wrong_port import http_port_advice
from shoal.security.certificates import CertificateError, subject_of
from shoal.security.identity import ENROLMENT, HTTP, TlsIdentity

TICK_S: Final = 1.0
HANDSHAKE_TIMEOUT_S: Final = 5.0
PROBE_PAUSE_MS: Final = 1000
PROBES_MAX: Final = 8
STABLE_TICKS: Final = 3
"""Once a connection has lasted for this many ticks, earlier messages about its peer may be logged again."""
_REMEMBERED_MAX: Final = 256

Factory = Callable[[], asyncio.Protocol]

_log: Final = logging.getLogger("shoal.transport")


def _ignore(*_about: object) -> None:
    """The default callback, which does nothing."""


class Timekeeper(Protocol):
    """Exchanges the time with other nodes. shoal.node.shared_clock implements it."""

    def time_message(self) -> TimeMessage:
        """Return this node's time, to send to other nodes."""

    def receive(self, node_id: str, message: TimeMessage, trip_ms: int) -> None:
        """Handle a clock reading from another node.

        `trip_ms` is the round-trip time of the ping that requested the reading.
        """


class PeerTransport:
    """The connections of one node. All methods must be called on the thread of its event loop.

    - `hello` returns the handshake message that this node sends.
    - `refusal` returns why a node may not be a peer, or None if it may.
    - `received` gets each message with its sender. Raising FrameError closes the connection.
    - `seen` is called for every authenticated handshake.
    - `lost` is called when a peer's process has ended, and `broken` when a connection broke.
    - `refused` is called when a peer refuses this node, and `duplicate` when another process has this node's name.
    - `http` and `enrol` create the handlers for the other protocols on the port.
    - `timekeeper` exchanges the time with each ping.
    """

    def __init__(
        self,
        identity: TlsIdentity,
        hello: Callable[[], Hello],
        *,
        refusal: Callable[[PeerSeen], Refusal | None],
        received: Callable[[str, Any], None],
        seen: Callable[[PeerSeen], None],
        lost: Callable[[str], None],
        broken: Callable[[str], None],
        refused: Callable[[str, Refusal], None] = _ignore,
        duplicate: Callable[[PeerSeen], None] = _ignore,
        clock: Clock,
        random: random.Random,
        http: Factory | None = None,
        enrol: Factory | None = None,
        timekeeper: Timekeeper | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        handshake_timeout_s: float = HANDSHAKE_TIMEOUT_S,
    ) -> None:
        self.identity = identity
        """The key and certificate for new connections. Change it with `reload`."""
        self.fitness: Fitness | None = None
        """What this node's pongs say about how well it would lead."""
        self._hello = hello
        self._refusal = refusal
        self._receive = received
        self._seen = seen
        self._lost = lost
        self._broken = broken
        self._refused = refused
        self._duplicate = duplicate
        self._clock = clock
        self._random = random
        self._handlers = {HTTP: http, ENROLMENT: enrol}
        self._timekeeper = timekeeper
        self._sleep = sleep
        self._handshake_timeout_s = handshake_timeout_s
        self._links: set[Link] = set()
        self._closed = False
        self._diallers: dict[str, Dialler] = {}
        self._known: dict[str, PeerSeen] = {}
        """The last accepted handshake of each node. It stays after the connection has closed."""
        self._probed_ms: dict[str, int] = {}
        self._probing: set[asyncio.Task[None]] = set()
        self._leaving: set[asyncio.Task[None]] = set()
        """The tasks that close the diallers of nodes which are no longer wanted."""
        self.wrong_port_advice: dict[str, str] = {}
        """Advice to log for each address at which no peer responded. It is "" if probing the address gave no hint."""
        self._logged: set[tuple[str, str]] = set()
        self.ticks = 0
        self._acceptor = Acceptor(
            partial(Link, self),
            lambda: self.identity.accept,
            handshake_timeout_s=handshake_timeout_s,
            sleep=sleep,
        )
        self._ticking = asyncio.ensure_future(self._tick())

    @property
    def cluster_id(self) -> str:
        """The cluster whose certificates are accepted."""
        return self.identity.cluster_id

    async def listen(self, address: str) -> tuple[str, int]:
        """Accept connections on `HOST:PORT`, and return the bound address. Raises OSError, ValueError."""
        return await self._acceptor.listen(address)

    def dial(self, peers: Mapping[str, Sequence[str]]) -> None:
        """Stay connected to exactly the nodes in `peers`, which maps each node id to its addresses."""
        wanted = {
            node_id: tuple(where) for node_id, where in peers.items() if node_id != self.identity.node_id
        }
        for node_id in sorted(self._diallers.keys() - wanted.keys()):
            leaving = asyncio.ensure_future(self._diallers.pop(node_id).close())
            self._leaving.add(leaving)
            leaving.add_done_callback(self._leaving.discard)
        for node_id, addresses in wanted.items():
            if node_id in self._diallers:
                self._diallers[node_id].set_addresses(addresses)
            else:
                self._diallers[node_id] = Dialler(
                    node_id,
                    addresses,
                    self._connect,
                    lost=self._lost,
                    broken=self._broken,
                    clock=self._clock,
                    source=self._random,
                    sleep=self._sleep,
                )

    def probe(self, addresses: Sequence[str]) -> None:
        """Look for nodes at `addresses`, and pass each node found to the `seen` callback.

        An address is probed at most once a second, and at most eight probes run at a time.
        """
        now_ms = self._clock.monotonic_ms()
        if len(self._probed_ms) > _REMEMBERED_MAX:
            self._probed_ms = {each: at for each, at in self._probed_ms.items() if each in addresses}
        never = -PROBE_PAUSE_MS
        # Probe the least recently probed addresses first, so that unresponsive ones do not starve the others.
        for address in sorted(addresses, key=lambda each: self._probed_ms.get(each, never)):
            due = now_ms - self._probed_ms.get(address, never) >= PROBE_PAUSE_MS
            if due and len(self._probing) < PROBES_MAX:
                self._probed_ms[address] = now_ms
                task = asyncio.ensure_future(self._probe(address))
                self._probing.add(task)
                task.add_done_callback(self._probing.discard)

    def send(self, node_id: str, value: Any, *, bulk: bool = False) -> bool:
        """Send a plain value (see `frames.pack`). Returns False if there is no connection or its buffer is full.

        Never blocks. All values from one loop iteration are sent in one write. Raises FrameError if a value is too
        large.
        """
        dialler = self._diallers.get(node_id)
        link = None if dialler is None else dialler.bulk if bulk else dialler.control
        return link is not None and link.ready and link.send(encode(value))

    def connected(self, node_id: str) -> bool:
        """Whether `send` has a control connection to the node."""
        return self.address_of(node_id) is not None

    def responds(self, node_id: str) -> bool:
        """Return whether `node_id` is the local node, or a connected peer that has sent something recently."""
        dialler = self._diallers.get(node_id)
        return node_id == self.identity.node_id if dialler is None else dialler.responds()

    def is_connected_from(self, node_id: str) -> bool:
        """Return whether the peer `node_id` has dialled this node and is still connected."""
        peers = (link.peer for link in self._links if link.ready and not link.dialled)
        return any(peer is not None and peer.hello.node_id == node_id for peer in peers)

    def is_arriving(self, node_id: str) -> bool:
        """Return whether a large message from `node_id` has been arriving for the last second, and still is."""
        return any(link.is_arriving and _node_id(link) == node_id for link in self._links)

    def is_transferring(self) -> bool:
        """Return whether a large message is on its way to or from any peer."""
        return any(link.is_transferring for link in self._links)

    def last_contact_of_duplicate(self, seen: PeerSeen) -> tuple[int, str] | None:
        """Look for a duplicate of the peer `seen`: another connected process with the same id and incarnation.

        Return when the duplicate last sent a message, and its address. The time is a value of `self.ticks`, which
        counts seconds. Return None if there is no duplicate.
        """
        found = [
            (self.ticks - link.silent_ticks, link.address)
            for link in self._links
            if link.ready
            and link.peer is not None
            and link.peer.hello.node_id == seen.hello.node_id
            and link.peer.hello.incarnation == seen.hello.incarnation
            # `run` tells processes apart. A hello without one proves no duplicate.
            and link.peer.hello.process.run not in (b"", seen.hello.process.run)
        ]
        return max(found, default=None)

    def address_of(self, node_id: str) -> str | None:
        """The address at which the node is connected, or None while it is not connected."""
        dialler = self._diallers.get(node_id)
        control = None if dialler is None else dialler.control
        return control.address if control is not None and control.ready else None

    def rtt_ms(self, node_id: str) -> float | None:
        """The 75th percentile of the recent round-trip times, or None until one is measured."""
        dialler = self._diallers.get(node_id)
        return None if dialler is None else dialler.rtt_ms()

    def current_trip_ms(self, node_id: str) -> float:
        """How long a round trip to a connected node takes at the moment."""
        return self._diallers[node_id].current_trip_ms()

    def fitness_of(self, node_id: str) -> Fitness | None:
        """What a connected node has last said about how well it would lead."""
        return self._diallers[node_id].fitness

    def has_certificate(self, node_id: str, certificate: bytes | None) -> bool:
        """Return whether `certificate` (DER, already verified by TLS) names `node_id` and has a trusted key."""
        known = self._known.get(node_id)
        if known is None or certificate is None:
            return False
        try:
            subject = subject_of(certificate)
        except CertificateError:
            return False
        peer = PeerSeen(known.hello, subject.key_hash, known.address)
        named = (subject.cluster_id, subject.node_id) == (self.cluster_id, node_id)
        return named and self._refusal(peer) is None

    def recheck(self) -> None:
        """After a membership change, close the connections to nodes that are no longer trusted."""
        for link in list(self._links):
            if link.peer is not None and (link.ready or link.switched_protocol):
                refusal = self._refusal(link.peer)
                if refusal is not None and refusal.reason == OLD_KEY:
                    link.end()  # the peer reconnects with its new key
                elif refusal is not None:
                    link.refuse(refusal)

    def resend_hello(self) -> None:
        """Close all connections, so that peers reconnect and receive this node's updated hello message."""
        for link in list(self._links):
            if link.peer is not None:
                link.end()

    def reload(self, identity: TlsIdentity) -> None:
        """Use the certificate and key in `identity` for new connections. Existing connections stay open.

        Raises ConfigError if the certificate belongs to another node.
        """
        if (identity.cluster_id, identity.node_id) != (self.cluster_id, self.identity.node_id):
            raise ConfigError(
                "identity", f"the certificate is for another node, {identity.node_id}: restart to use it"
            )
        self.identity = identity

    async def close(self) -> None:
        """Close all connections and stop listening."""
        self._closed = True
        self.dial({})
        tasks = {self._ticking, *self._probing}
        for task in tasks:
            task.cancel()
        await self._acceptor.close()
        for link in list(self._links):
            link.end()
        await asyncio.gather(*tasks, *self._leaving, return_exceptions=True)
        ending = [link.ended for link in self._links if not link.switched_protocol]
        if ending:
            await asyncio.wait(ending)

    # ------------------------------------------------------------------------------------ callbacks of links

    def link_hello(self) -> Hello:
        return self._hello()

    def link_opened(self, link: Link) -> None:
        self._links.add(link)
        if self._closed:  # `close` ran during this link's handshake, so it did not end this link
            asyncio.get_running_loop().call_soon(link.end)

    def link_check_hello(self, link: Link, peer: PeerSeen) -> Refusal | None:
        if peer.hello.node_id == self.identity.node_id:
            if peer.hello.process.run == self._hello().process.run:
                link.end()  # this node has dialled its own address
                return None
            self._duplicate(peer)
            return Refusal(SAME_NAME, "two nodes have the same node id: change the id of one of them")
        self._seen(peer)
        if link.probes:
            link.end()
            return None
        refusal = self._refusal(peer)
        if refusal is not None:
            return refusal
        self._known[peer.hello.node_id] = peer
        dialler = self._diallers.get(peer.hello.node_id)
        # The peer has just dialled this node and so is running. Dial back without waiting for the next attempt.
        if dialler is not None and not link.dialled:
            dialler.try_now()
        return None

    def link_ready(self, link: Link) -> None:
        self._acceptor.proven(link)
        # Log only outgoing connections. An incoming connection may be just a probe, and is logged by the node that
        # dialled.
        if link.dialled:
            self._log_once(link, logging.INFO, f"connected to {_node_id(link)} at {link.address}")

    def link_data_received(self, link: Link) -> None:
        if (dialler := self._diallers.get(_node_id(link))) is not None:
            dialler.on_data()

    def link_received(self, node_id: str, value: Any) -> None:
        self._receive(node_id, value)

    def link_time(self) -> TimeMessage | None:
        return None if self._timekeeper is None else self._timekeeper.time_message()

    def link_pong(self, link: Link, pong: Pong) -> None:
        dialler = self._diallers.get(_node_id(link))
        trip_ms = None if dialler is None else dialler.on_pong(link, pong)
        if trip_ms is not None and pong.time is not None and self._timekeeper is not None:
            self._timekeeper.receive(_node_id(link), pong.time, trip_ms)

    def link_handler(self, link: Link, protocol: str) -> Factory | None:
        if protocol == HTTP:
            known = self._known.get(_node_id(link))
            if known is None or link.subject is None or known.key_hash != link.subject.key_hash:
                # Accept HTTP only from a node that has already completed the peer handshake with the same TLS key.
                return None
            peer = PeerSeen(known.hello, link.subject.key_hash, link.address)
            if self._refusal(peer) is not None:
                return None
            link.peer = peer
            self._acceptor.proven(link)
        return self._handlers[protocol]

    def link_refused(self, link: Link, refusal: Refusal) -> None:
        self._refused(_node_id(link), refusal)

    def link_closed(self, link: Link) -> None:
        self._links.discard(link)
        self._acceptor.closed(link)

    def link_problem(self, link: Link, text: str) -> None:
        self._log_once(link, logging.WARNING, text, f"peer {_who(link)} at {link.address}: ")

    def _log_once(self, link: Link, level: int, text: str, before: str = "") -> None:
        """Log each message about a peer only once, because a refused or unstable peer reconnects every second."""
        if (_who(link), text) in self._logged:
            return
        if len(self._logged) >= _REMEMBERED_MAX:
            self._logged.clear()
        self._logged.add((_who(link), text))
        _log.log(level, "%s%s", before, text)

    def _forget_logged(self, link: Link) -> None:
        """Forget what was logged about a peer that is now stable, so that later problems are logged again."""
        self._logged = {logged for logged in self._logged if logged[0] != _who(link)}

    # ------------------------------------------------------------------------------------ internals

    async def _tick(self) -> None:
        while True:
            await self._sleep(TICK_S)
            self.ticks += 1
            self._acceptor.tick()
            for link in list(self._links):
                link.tick()
                if link.dialled and link.ready and link.age_ticks == STABLE_TICKS:
                    self._forget_logged(link)
            for dialler in self._diallers.values():
                dialler.tick()

    async def _connect(self, address: str, node_id: str) -> Link:
        link = Link(self, address, dialled=True, wanted=node_id)
        # The socket cannot be watched before the handshake ends, so a congested link is known by its earlier pings.
        timeout_s = max(self._handshake_timeout_s, TRIPS * (self.rtt_ms(node_id) or 0) / 1000)
        return await open_link(link, self.identity.dial, timeout_s)

    async def _probe(self, address: str) -> None:
        link = Link(self, address, dialled=True, probes=True)
        try:
            await open_link(link, self.identity.dial, self._handshake_timeout_s)
            await link.ended
            if link.peer is None:
                await self._explain(link, "")
            else:
                self.wrong_port_advice.pop(address, None)
        except ssl.SSLError as error:
            await self._explain(link, f"TLS failed; the peer may belong to another cluster: {error}")
        except (OSError, ValueError) as error:
            _log.debug("no node at %s: %s", address, error)

    async def _explain(self, link: Link, otherwise: str) -> None:
        """Report that no peer responded at the link's address.

        The first time, also probe the address, to see whether the operator gave an HTTP port instead of the peer port.
        """
        if link.address not in self.wrong_port_advice:
            if len(self.wrong_port_advice) >= _REMEMBERED_MAX:
                self.wrong_port_advice.clear()
            self.wrong_port_advice[link.address] = await http_port_advice(link.address)
        if text := self.wrong_port_advice[link.address] or otherwise:
            self.link_problem(link, text)


def _who(link: Link) -> str:
    return _node_id(link) or split_address(link.address)[0]


def _node_id(link: Link) -> str:
    return "" if link.subject is None else link.subject.node_id
