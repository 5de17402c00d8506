"""One connection between two nodes, from the completed TLS handshake until it closes.

Each side sends a hello and checks the other's. The accepting side then sends a welcome, and messages and pings follow.

Only TLS is parsed until the certificate is verified against the cluster's CA, and frames are limited to 64 KiB until
the hello is accepted. Timeouts count one-second ticks instead of clock time, so they pause while the process is
suspended. They measure silence: a connection whose bytes still move stays open, however slow it is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

from shoal.base.portable.sockets import reset_at_close, tcp_counts
from shoal.base.silence import PACKET_BYTES, TRIPS, Traffic
from shoal.base.transports import abort
from shoal.model.time.shared_time import TimeMessage
from shoal.peers.fitness import Fitness
from shoal.peers.frames import FRAME_BYTES_MAX, ControlMessage, Decoder, FrameError, encode, pack, unpack
from shoal.peers.hello import AnyControlMessage, Hello, PeerSeen, Ping, Pong, Refusal, Welcome, objection_to
from shoal.security.certificates import CertificateError, Subject, subject_of
from shoal.security.identity import ENROLMENT, HTTP, PEERS

HELLO_BYTES_MAX: Final = 64 * 1024
BUFFER_BYTES_MAX: Final = 8 * 1024 * 1024
"""The limit of the send buffer. Further messages are dropped, and Raft sends them again."""
HELLO_TICKS_MAX: Final = 30
"""The total time for the hellos, so that a peer that trickles cannot hold a connection."""
ENROLMENT_TICKS: Final = 15
SILENT_TICKS: Final = 5

TLS_SHUTDOWN_S: Final = 1.0
"""The timeout for the TLS shutdown. With asyncio's default, a stopping node would wait 30 s."""


class Owner(Protocol):
    """The callbacks that a `Link` needs from the transport that owns it."""

    @property
    def cluster_id(self) -> str:
        """The id of this node's cluster. Only peer certificates issued for that cluster are accepted."""

    @property
    def fitness(self) -> Fitness | None:
        """How well this node would lead, which is sent to peers."""

    def link_hello(self) -> Hello:
        """This node's hello message."""

    def link_opened(self, link: Link) -> None:
        """Called when the TLS handshake is complete."""

    def link_check_hello(self, link: Link, peer: PeerSeen) -> Refusal | None:
        """Check an authenticated peer's hello, and return a `Refusal` or None.

        This method may close the link itself.
        """

    def link_ready(self, link: Link) -> None:
        """Called when both ends trust each other."""

    def link_data_received(self, link: Link) -> None:
        """Called when bytes arrive from a trusted peer."""

    def link_received(self, node_id: str, value: Any) -> None:
        """Handle a message. May raise FrameError."""

    def link_time(self) -> TimeMessage | None:
        """Return this node's report of the current time, which is sent to peers."""

    def link_pong(self, link: Link, pong: Pong) -> None:
        """Handle the response to a ping."""

    def link_handler(self, link: Link, protocol: str) -> Callable[[], asyncio.Protocol] | None:
        """Return a protocol factory to take over an HTTP or enrolment connection, or None to close the connection."""

    def link_refused(self, link: Link, refusal: Refusal) -> None:
        """Called when the peer has refused this node."""

    def link_closed(self, link: Link) -> None:
        """Called when the connection has closed."""

    def link_problem(self, link: Link, text: str) -> None:
        """Report a problem with `link` to the operator, unless it has already been reported."""


class Link(asyncio.Protocol):
    """One connection to a peer, managed by `owner`.

    - `dialled` is true if this node opened the connection.
    - `wanted` is the node id that the peer must have, if this node opened the connection.
    - `probes` is true if the connection only exchanges hello messages and then closes.
    """

    def __init__(
        self,
        owner: Owner,
        address: str,
        *,
        dialled: bool = False,
        wanted: str | None = None,
        probes: bool = False,
    ) -> None:
        self.address: Final = address
        self.dialled: Final = dialled
        self.probes: Final = probes
        self.subject: Subject | None = None
        """Whom the peer's certificate names. It is None before the TLS handshake, and without a certificate."""
        self.peer: PeerSeen | None = None
        self.ready = False
        self.was_ready = False
        self.switched_protocol = False
        """Whether the connection has been handed over to the HTTP or enrolment protocol."""
        self.age_ticks = 0
        self.silent_ticks = 0
        """The number of ticks since bytes last moved."""
        self.is_arriving = False
        """Whether one large message has been arriving throughout the last tick."""
        self.ended: Final = asyncio.get_running_loop().create_future()
        self._wanted = wanted
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._decoder = Decoder(HELLO_BYTES_MAX)
        self._has_new_value = False
        self._traffic = Traffic()
        self._out: list[bytes] = []
        self._out_bytes = 0
        self._welcome = not dialled
        """False while this side still waits for a welcome. The accepting side sends it, and so never waits."""
        self._protocol: str | None = None
        self._ending = False

    # ------------------------------------------------------------------------------------ asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """After the TLS handshake, determine the peer's identity and the purpose of the connection."""
        self._transport = cast("asyncio.Transport", transport)
        self._traffic.uses(transport.get_extra_info("socket"))
        self._owner.link_opened(self)
        tls = transport.get_extra_info("ssl_object")
        self._protocol = tls.selected_alpn_protocol()
        certificate = tls.getpeercert(binary_form=True)
        try:
            self.subject = None if certificate is None else subject_of(certificate)
        except CertificateError as error:
            self.end(str(error))
            return
        if self._protocol == ENROLMENT and not self.dialled:
            self._switch_protocol()
        elif self.subject is None:
            self.end("the peer has no certificate")
        elif self.subject.cluster_id != self._owner.cluster_id:
            self.end(f"the peer belongs to cluster {self.subject.cluster_id!r}")
        elif self._protocol == PEERS:
            self._send_control(self._owner.link_hello())
        elif self._protocol == HTTP and not self.dialled:
            self._switch_protocol()
        else:
            known = "no known protocol" if self._protocol is None else f"protocol {self._protocol!r}"
            self.end(f"the dialled port offers {known}" if self.dialled else f"the peer requested {known}")

    def data_received(self, data: bytes) -> None:
        """Handle bytes from the peer, whose certificate was checked in `connection_made`."""
        self.silent_ticks = 0
        try:
            for value in self._decoder.feed(data):
                if self._ending:
                    return
                self._has_new_value = True
                self._on_value(value)
        except FrameError as error:
            self.end(str(error))
        if self.ready:
            self._owner.link_data_received(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Clean up after either side has closed the connection. It is safe to call this again."""
        del exc
        self._ending = True
        self.ready = False
        self.switched_protocol = False
        self._out.clear()
        if not self.ended.done():
            self.ended.set_result(None)
        self._owner.link_closed(self)

    # ------------------------------------------------------------------------------------ for the transport

    def send(self, frame: bytes) -> bool:
        """Queue a frame to be sent in this loop iteration. Returns False if it is dropped. Never blocks."""
        if self._ending or self._transport is None:
            return False
        if self._out_bytes + self._transport.get_write_buffer_size() >= BUFFER_BYTES_MAX:
            return False
        self._out.append(frame)
        self._out_bytes += len(frame)
        # The first frame schedules the write, and the others of this loop iteration join it.
        if len(self._out) == 1:
            self._loop.call_soon(self._flush)
        return True

    @property
    def is_transferring(self) -> bool:
        """Whether more than a packet is on its way in either direction, and the peer is not silent."""
        if not self.ready or self.silent_ticks > 2:
            return False
        counts = tcp_counts(self._traffic.socket)
        return self._decoder.unfinished or (
            counts is not None and counts.unsent + counts.unacknowledged > PACKET_BYTES
        )

    def tick(self) -> None:
        """Close the connection if the handshake is slow or the peer has stopped sending. Called once a second."""
        self.age_ticks += 1
        self.silent_ticks += 1
        if self._transport is None:
            return
        if self._transport.is_closing():
            abort(self._transport)  # the graceful close has not finished by this tick, so force it
            if self.switched_protocol:
                # The connection was handed to another asyncio protocol, so asyncio no longer calls this link's
                # `connection_lost`.
                self.connection_lost(None)
        elif self._protocol == HTTP:
            pass  # the HTTP server enforces its own timeouts on this connection
        elif self._protocol == ENROLMENT:
            if self.age_ticks > ENROLMENT_TICKS:
                abort(self._transport)
        else:
            self._check_silence()

    def _check_silence(self) -> None:
        # The kernel sees bytes that TLS has not passed on yet, and those of a transfer that the peer has acknowledged.
        traffic = self._traffic
        moved_s = traffic.moved_s
        traffic.left_s(SILENT_TICKS)
        if traffic.moved_s > moved_s:
            self.silent_ticks = 1
        is_receiving = self.ready and self.silent_ticks == 1 and self._decoder.unfinished
        self.is_arriving = is_receiving and not self._has_new_value
        self._has_new_value = False
        is_silent = self.silent_ticks > max(SILENT_TICKS, TRIPS * traffic.trip_s)
        if is_silent or (not self.ready and self.age_ticks > HELLO_TICKS_MAX):
            reset_at_close(traffic.socket)  # or the kernel's queue would compete with the next connection
            self.end(
                "the peer has stopped sending" if self.ready else "the peer has not sent a hello message"
            )
        elif is_receiving and not self.dialled:
            # A large message from the peer is still arriving, and delays the peer's pings. Send a pong without waiting
            # for a ping, to show that this node is alive.
            self._send_control(Pong(0))

    def ping(self, number: int) -> None:
        """Send a ping."""
        self._send_control(Ping(number))

    def refuse(self, refusal: Refusal) -> None:
        """Close the connection. On a peer connection, first send the reason to the other side."""
        self._owner.link_problem(self, f"connection refused, {refusal.reason}: {refusal.detail}")
        if self._protocol == PEERS:
            self._send_control(refusal)
            self._flush()
        self._ending = True
        self.ready = False
        if self._transport is not None and self._protocol == PEERS:
            self._transport.close()
        else:
            abort(self._transport)

    def end(self, why: str = "") -> None:
        """Close the connection immediately. `why`, if given, is reported to the local operator."""
        if why and not self._ending:
            self._owner.link_problem(self, f"connection closed: {why}")
        self._ending = True
        self.ready = False
        if self._transport is not None:
            abort(self._transport)
            # uvloop may never report the end of a connection whose attempt was cancelled as its handshake completed.
            self._loop.call_soon(self.connection_lost, None)

    # ------------------------------------------------------------------------------------ internals

    def _on_value(self, value: Any) -> None:
        if isinstance(value, ControlMessage):
            self._on_control_message(unpack(value.value, AnyControlMessage))
        elif self.ready and not self.dialled and self.peer is not None:
            # Messages go one way only, from the node that has dialled to the one that has accepted.
            self._owner.link_received(self.peer.hello.node_id, value)
        else:
            raise FrameError("the peer sent an unexpected message")

    def _on_control_message(self, message: AnyControlMessage) -> None:
        if isinstance(message, Hello) and self.peer is None:
            self._on_hello(message)
        elif isinstance(message, Refusal):
            self._owner.link_refused(self, message)
            self.end(f"refused, {message.reason}: {message.detail}"[:500])
        elif isinstance(message, Welcome) and not self._welcome and self.peer is not None:
            self._welcome = True
            self._start()
        elif isinstance(message, Ping) and self.ready and not self.dialled:
            self._send_control(Pong(message.number, self._owner.link_time(), self._owner.fitness))
        elif isinstance(message, Pong) and self.ready and self.dialled:
            self._owner.link_pong(self, message)
        else:
            raise FrameError(f"the peer sent an unexpected {type(message).__name__.lower()} message")

    def _on_hello(self, hello: Hello) -> None:
        assert self.subject is not None  # noqa: S101 - connection_made ends links without a subject
        refusal = objection_to(hello, self.subject)
        if refusal is None and self._wanted not in (None, hello.node_id):
            refusal = Refusal(
                "not-wanted", f"{self._wanted} was expected at {self.address}, but another node is there"
            )
        if refusal is None:
            reached = self.address if self.dialled else ""
            self.peer = PeerSeen(hello, self.subject.key_hash, self.address, reached)
            refusal = self._owner.link_check_hello(self, self.peer)
        if self._ending:
            return
        if refusal is not None:
            self.refuse(refusal)
        elif self._welcome:
            self._send_control(Welcome())
            self._start()

    def _start(self) -> None:
        self._decoder.bytes_max = FRAME_BYTES_MAX
        self.ready = self.was_ready = True
        self._owner.link_ready(self)

    def _switch_protocol(self) -> None:
        assert self._protocol is not None  # noqa: S101 - the callers have checked this
        assert self._transport is not None  # noqa: S101 - set when the connection was made
        make = self._owner.link_handler(self, self._protocol)
        if make is None:
            self.end(f"{self._protocol} is not available to this peer")
            return
        other = make()
        self.switched_protocol = True
        self._transport.set_protocol(other)
        other.connection_made(self._transport)

    def _send_control(self, message: AnyControlMessage) -> None:
        self.send(encode(ControlMessage(pack(message))))

    def _flush(self) -> None:
        if self._out and self._transport is not None and not self._transport.is_closing():
            self._transport.write(self._out[0] if len(self._out) == 1 else b"".join(self._out))
        self._out.clear()
        self._out_bytes = 0
