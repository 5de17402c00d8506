"""Tracks which other nodes are running, and connects to them through NATS.

Each process listens on a NATS subject that ends in its own random address. Once a second it broadcasts its status, and
the other nodes respond with theirs. The round-trip times of those responses are used to share the time between nodes.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Annotated, Final, NamedTuple

import msgspec
from nats.aio.msg import Msg
from nats.errors import Error as NatsError

from shoal import telemetry
from shoal.base.oldest_release import is_too_old
from shoal.jetstream.connection import Connection
from shoal.jetstream.tunnel import Segment, Signal, Tunnel
from shoal.model.time.shared_time import TimeMessage
from shoal.node.shared_clock import SharedClock
from shoal.peers.fitness import Fitness

ALIVE_MS: Final = 2_500
LISTED_MS: Final = 20_000
"""How long a node that has stopped reporting stays listed. In JetStream mode, such a node may never return."""
REMEMBERED_MS: Final = 3_600_000
"""How long alarms keep track of a node that stopped responding without a clean shutdown."""
NODES_MAX: Final = 1_024
OUTBOX_BYTES: Final = 32 * 1024 * 1024
_SEGMENT_BYTES: Final = 64 * 1024
_ENVELOPE_BYTES: Final = 128
_EVERYONE: Final = "all"

_log: Final = logging.getLogger("shoal.jetstream")


class Status(msgspec.Struct, frozen=True):
    """The status that a node broadcasts to the other nodes.

    The node's token file includes all changes up to the log index `tokens_index`. `lost` says why the stream lacks or
    contradicts the node's entries, if it does. `fitness` is None unless the node offers to replace a slow leader.
    """

    node_id: str
    url: str
    leads: bool
    can_lead: bool
    latest_level: int
    applied_index: int
    tokens_index: int
    archives: tuple[str, ...]
    lost: str = ""
    fitness: Fitness | None = None


class _Presence(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A node's status, either broadcast to all nodes or sent in response to such a broadcast.

    A response echoes the broadcast's timestamp `asked_ms`, and adds the responder's current time.
    """

    status: Status
    asked_ms: int
    time: TimeMessage | None = None


class _Leaving(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The sender is shutting down."""

    node_id: str


class _Seen(NamedTuple):
    status: Status
    at_ms: int


_Message = Segment | _Presence | _Leaving
_Address = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{16}\Z")]
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[_Address, _Message]).decode


class Peers:
    """Tracks the other running nodes, and carries tunnels (byte streams between nodes) over NATS.

    `accept` creates the asyncio protocol for each incoming tunnel.
    """

    def __init__(
        self,
        connection: Connection,
        address: str,
        clock: SharedClock,
        *,
        status: Callable[[], Status],
        accept: Callable[[Signal], asyncio.Protocol],
    ) -> None:
        self._connection = connection
        self._address = address
        self._clock = clock
        self._status = status
        self._accept = accept
        # `_seen` has the addresses of processes as its keys, whereas `_alive` has the node ids as of the last tick.
        self._seen: dict[str, _Seen] = {}
        self._alive: set[str] = set()
        self._tunnels: dict[tuple[str, int], Tunnel] = {}
        # Start at a random number, so that two nodes' tunnel numbers do not collide.
        self._next_tunnel = int(address, 16) >> 2
        self._outbox: deque[tuple[str, bytes]] = deque()
        self._outbox_bytes = 0
        self._queued = asyncio.Event()
        self._warned = False
        self.trip_ms = 0
        """How long NATS took to return this node's latest broadcast."""
        self.changed: Callable[[], None] = lambda: None
        """Called when another node has reported its status or has left."""

    # -- the list of nodes -----------------------------------------------------------------------

    def listed(self, within_ms: int | None = None) -> dict[str, Status]:
        """Map the id of each other node that has reported recently to that node's latest status."""
        since_ms = self._clock.monotonic_ms() - (within_ms or LISTED_MS)
        oldest_first = sorted(self._seen.values(), key=lambda seen: seen.at_ms)
        return {seen.status.node_id: seen.status for seen in oldest_first if seen.at_ms > since_ms}

    def address_of(self, node_id: str) -> str | None:
        """Return the address of the process that runs as `node_id`, or None if it is not alive, or is refused."""
        since_ms = self._clock.monotonic_ms() - ALIVE_MS
        found = [
            (seen.status.leads, seen.at_ms, address)
            for address, seen in self._seen.items()
            if seen.status.node_id == node_id and seen.at_ms > since_ms
            if not is_too_old(seen.status.latest_level)
        ]
        # After a restart, two addresses may have the same node id. Prefer one that leads, then the latest to report.
        return max(found)[2] if found else None

    def announce(self) -> None:
        """Broadcast this node's status."""
        self._send(_EVERYONE, _Presence(self._status(), self._clock.monotonic_ms()))

    def tick(self) -> None:
        """Broadcast the status, keep the tunnels alive, and forget silent nodes. Call this once a second."""
        now_ms = self._clock.monotonic_ms()
        self.announce()
        for tunnel in list(self._tunnels.values()):
            tunnel.tick()
        self._seen = {key: seen for key, seen in self._seen.items() if now_ms - seen.at_ms < REMEMBERED_MS}
        alive = set(self.listed(ALIVE_MS))
        now = {"system_time": telemetry.system_time()}
        about = {"store_id": "*", "member_count": len(alive) + 1}
        for node_id in sorted(alive - self._alive):
            telemetry.emit(telemetry.CLUSTER_NODE_UP, now, {**about, "node": node_id})
        for node_id in sorted(self._alive - alive):
            reason = "unreachable" if node_id in self.listed() else "removed"
            telemetry.emit(telemetry.CLUSTER_NODE_DOWN, now, {**about, "node": node_id, "reason": reason})
        self._alive = alive

    def _on_presence(self, sender: str, presence: _Presence) -> None:
        now_ms = self._clock.monotonic_ms()
        status = presence.status
        if sender not in self._seen and len(self._seen) >= NODES_MAX:
            del self._seen[min(self._seen, key=lambda address: self._seen[address].at_ms)]
        self._seen[sender] = _Seen(status, now_ms)
        # A message without a time is a broadcast, which gets a response. One with a time is such a response.
        if presence.time is None:
            self._send(sender, _Presence(self._status(), presence.asked_ms, self._clock.time_message()))
        elif 0 <= now_ms - presence.asked_ms < ALIVE_MS:
            self._clock.receive(status.node_id, presence.time, now_ms - presence.asked_ms)
        self.changed()

    # -- tunnels ---------------------------------------------------------------------------------

    def open(self, address: str, signal: Signal, protocol: asyncio.Protocol) -> Tunnel:
        """Open a tunnel to the process at `address`. Data may be written before that process has responded."""
        self._next_tunnel += 1
        tunnel = self._add_tunnel(address, self._next_tunnel, protocol)
        tunnel.begin(signal)
        return tunnel

    def _add_tunnel(self, address: str, number: int, protocol: asyncio.Protocol) -> Tunnel:
        tunnel = self._tunnels[address, number] = Tunnel(
            number,
            protocol,
            send=partial(self._send, address),
            ended=partial(self._tunnels.pop, (address, number)),
            segment_bytes=min(_SEGMENT_BYTES, self._connection.client.max_payload - _ENVELOPE_BYTES),
        )
        return tunnel

    def _on_segment(self, sender: str, segment: Segment) -> None:
        if (tunnel := self._tunnels.get((sender, segment.tunnel))) is not None:
            tunnel.receive(segment)
        elif segment.signal in {"open http", "open commands"}:
            self._add_tunnel(sender, segment.tunnel, self._accept(segment.signal)).begin("data")
        elif segment.signal == "data":
            self._send(sender, Segment(segment.tunnel, "reset"))

    def _end_tunnels(self) -> None:
        for tunnel in list(self._tunnels.values()):
            tunnel.end(ConnectionResetError("the connection to NATS has ended"))

    # -- messages --------------------------------------------------------------------------------

    async def listen(self) -> None:
        """Subscribe to this node's subject and to the broadcasts."""
        for name in (self._address, _EVERYONE):
            await self._connection.client.subscribe(
                f"{self._connection.names.forward}.{name}", cb=self._receive
            )

    async def _receive(self, received: Msg) -> None:
        try:
            sender, message = _decode(received.data)
        except (msgspec.MsgspecError, UnicodeError, RecursionError, OverflowError) as error:
            if not self._warned:
                self._warned = True
                _log.warning(
                    "messages on %s that no node has sent are ignored; they cannot be decoded: %s",
                    received.subject,
                    error,
                )
            return
        if isinstance(message, Segment):
            self._on_segment(sender, message)
        elif isinstance(message, _Leaving):
            name = message.node_id  # the node may be listed under several addresses, so remove it by id
            self._seen = {key: seen for key, seen in self._seen.items() if seen.status.node_id != name}
            self.changed()
        elif sender != self._address:
            self._on_presence(sender, message)
        else:
            self.trip_ms = self._clock.monotonic_ms() - message.asked_ms

    def _send(self, address: str, message: _Message) -> bool:
        if self._outbox_bytes > OUTBOX_BYTES or not self._connection.client.is_connected:
            return False
        payload = _encode((self._address, message))
        self._outbox.append((f"{self._connection.names.forward}.{address}", payload))
        self._outbox_bytes += len(payload)
        self._queued.set()
        return True

    async def run(self) -> None:
        """Publish the queued messages until cancelled."""
        while True:
            await self._queued.wait()
            self._queued.clear()
            await self._publish()

    async def _publish(self) -> None:
        while self._outbox:
            subject, payload = self._outbox.popleft()
            self._outbox_bytes -= len(payload)
            try:
                await self._connection.client.publish(subject, payload)
            except NatsError as error:
                _log.debug("a message to another node is lost: %r", error)
                self._end_tunnels()

    async def leave(self, *, stay_listed: bool) -> None:
        """Close all tunnels, and tell the other nodes that this node is leaving, unless it should stay listed."""
        self._end_tunnels()
        if not stay_listed:
            self._send(_EVERYONE, _Leaving(self._status().node_id))
        await self._publish()
