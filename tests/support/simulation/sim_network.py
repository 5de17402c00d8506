"""Simulated TCP connections between boards. The real peer transport runs on them, and decides who may connect.

TLS is reduced to its result: each end learns the other's certificate. When a connection is reset, some data in flight
is lost, and the rest may arrive late. Writes can also be duplicated (`repeats`) or lost (`drops`) on a working
connection. TCP would prevent that, but the Raft core must tolerate it.

A link with a limited rate carries writes in pieces, and its connections take turns.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from dataclasses import dataclass
from itertools import count
from typing import Any, Final
from unittest import mock

from shoal.peers.link import Link
from shoal.security.identity import PEERS
from tests.support.simulation.sim_loop import SimLoop, SimProcess, current_process

PORT: Final = 4590
BYTES_S: Final = 10e6
PIECE_BYTES: Final = 4_096
RETRY_S: Final = 0.1
"""How often TCP tries again to reach a board that does not respond."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A process on the network. `certificate` returns the one in use, and `accept` takes the caller's address."""

    process: SimProcess
    certificate: Callable[[], bytes]
    accept: Callable[[str], Link]


@dataclass(frozen=True, slots=True)
class _Handshake:
    """Stands in for the `ssl.SSLObject` of a finished handshake."""

    certificate: bytes

    def selected_alpn_protocol(self) -> str:
        return PEERS

    def getpeercert(self, *, binary_form: bool) -> bytes:
        return self.certificate


class _End(asyncio.Transport):
    """One end of a connection. `in_flight` has what this end has sent and when it is due; b"" ends the stream."""

    def __init__(self, network: SimNetwork, process: SimProcess, link: Link, peer_certificate: bytes) -> None:
        super().__init__({"ssl_object": _Handshake(peer_certificate)})
        self.process = process
        self.link = link
        self.other = self
        self.in_flight: deque[tuple[float, bytes]] = deque()
        self.closed = False
        self._network = network

    @property
    def pair(self) -> tuple[str, str]:
        """The boards from and to which this end sends."""
        return self.process.name, self.other.process.name

    def write(self, data: Any) -> None:
        if not self.closed:
            self._network.carry(self, bytes(data))

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        if not self.closed:
            self._network.carry(self, b"")
            self.lose()

    def abort(self) -> None:
        self.close()

    def lose(self) -> None:
        """Close this end without telling the other."""
        if not self.closed:
            self.closed = True
            asyncio.get_running_loop().call_soon(
                self.link.connection_lost, None, context=self.process.context
            )


class SimNetwork:
    """The network between boards. `cuts` holds the (from, to) pairs whose traffic is blocked."""

    def __init__(self, loop: SimLoop, rng: random.Random) -> None:
        self._loop = loop
        self._rng = rng
        self.cuts: set[tuple[str, str]] = set()
        self.rates: dict[tuple[str, str], float] = {}
        """The bytes per second of the (from, to) pairs with a limited rate. Do not combine this with `repeats`."""
        self.extra_delays_s: dict[tuple[str, str], float] = {}
        """What the (from, to) pairs with a slow link add to the latency."""
        self._undialable: set[tuple[str, str]] = set()
        self._busy_until_s: dict[tuple[str, str], float] = {}
        self.delay_s = (0.0002, 0.003)
        self.slow = 0.01
        """The probability that a write is delayed by up to 200 ms."""
        self.repeats = self.drops = 0.0
        self.sent: Callable[[str, str, bytes], None] = _ignore
        """Called for every write, with the two boards."""
        self.received: Callable[[str, Link], None] = _ignore
        """Called when a link on a board has processed data."""
        self._endpoints: dict[str, Endpoint] = {}
        self._dialled: list[_End] = []
        self._context = copy_context()  # of no process, so that data in flight outlives its sender
        loop.connect = self._connect

    def listen(self, endpoint: Endpoint) -> None:
        """Put a process on the network until it dies. Its name is the host name of its board."""
        self._endpoints[endpoint.process.name] = endpoint

    def rest_s(self) -> float:
        """Return a random latency for one write, in seconds."""
        low, high = self.delay_s
        return self._rng.uniform(low, high) + (
            self._rng.random() * 0.2 if self._rng.random() < self.slow else 0
        )

    # -- connecting ------------------------------------------------------------------------------

    async def _connect(self, link: Any, board: str) -> asyncio.Transport:
        """Connect `link` to a board. Like TCP, keep trying while nothing responds. Raises ConnectionRefusedError."""
        own = self._endpoints[current_process().name]
        if not isinstance(link, Link):
            raise ConnectionRefusedError(f"{board} has only a peer port")
        await asyncio.sleep(self.rest_s() + self.rest_s())
        while (peer := self._responding(own.process.name, board)) is None:  # noqa: ASYNC110 - as TCP does
            await asyncio.sleep(RETRY_S)
        near = _End(self, own.process, link, peer.certificate())
        accepted = peer.process.context.copy().run(peer.accept, f"{own.process.name}:{PORT + 1}")
        far = _End(self, peer.process, accepted, own.certificate())
        near.other, far.other = far, near
        self._dialled = [*(end for end in self._dialled if not (end.closed or end.process.dead)), near]
        self._loop.call_soon(accepted.connection_made, far, context=peer.process.context)
        link.connection_made(near)
        return near

    def _responding(self, source: str, board: str) -> Endpoint | None:
        if (source, board) in self.cuts | self._undialable or (board, source) in self.cuts:
            return None
        peer = self._endpoints.get(board)
        if peer is not None and not peer.process.dead:
            return None if peer.process.stopped else peer
        # The process is down. Sometimes its board refuses the connection, and otherwise nothing responds.
        if self._rng.random() < 0.25:
            raise ConnectionRefusedError(f"nothing listens on {board}")
        return None

    # -- carrying --------------------------------------------------------------------------------

    def carry(self, end: _End, data: bytes) -> None:
        """Send data to the other end. Each write holds whole frames, so a lost or repeated write splits none."""
        self.sent(end.process.name, end.other.process.name, data)
        if data and self._rng.random() < self.drops:
            return
        delay_s = self.rest_s() + self.extra_delays_s.get(end.pair, 0)
        at_s = max(self._loop.time() + delay_s, end.in_flight[-1][0] if end.in_flight else 0)
        was_idle = not end.in_flight
        if data and end.pair in self.rates:
            end.in_flight += ((at_s, data[at : at + PIECE_BYTES]) for at in range(0, len(data), PIECE_BYTES))
        else:
            end.in_flight.append((at_s + len(data) / BYTES_S, data))
        if was_idle:
            self._schedule_next(end)
        if data and self._rng.random() < self.repeats:
            self._loop.call_later(self._rng.random() * 2, self._repeat, end, data, context=self._context)

    def _schedule_next(self, end: _End) -> None:
        at_s, data = end.in_flight[0]
        if rate := self.rates.get(end.pair):
            begins_s = max(self._loop.time(), self._busy_until_s.get(end.pair, 0))
            self._busy_until_s[end.pair] = begins_s + len(data) / rate
            at_s = max(at_s, self._busy_until_s[end.pair])
        self._loop.call_at(at_s, self._deliver_next, end, context=self._context)

    def _is_cut(self, end: _End) -> bool:
        return end.pair in self.cuts

    def _deliver_next(self, end: _End) -> None:
        if self._is_cut(end):
            if not end.process.dead:
                self._loop.call_later(RETRY_S, self._deliver_next, end)
            return
        _, data = end.in_flight.popleft()
        if end.other.process.dead and self._rng.random() < 0.3:  # the board responds with a reset
            end.lose()
        self._loop.call_soon(self._arrive, end.other, data, context=end.other.process.context)
        if end.in_flight:
            self._schedule_next(end)

    def _repeat(self, end: _End, data: bytes) -> None:
        if not self._is_cut(end):
            self._loop.call_soon(self._arrive, end.other, data, context=end.other.process.context)

    def _arrive(self, end: _End, data: bytes) -> None:
        if not data:
            end.lose()
        elif not end.closed:
            end.link.data_received(data)
            self.received(end.process.name, end.link)

    # -- faults ----------------------------------------------------------------------------------

    def heal(self) -> None:
        """Remove all partitions, and stop dropping and duplicating writes."""
        self.cuts.clear()
        self.repeats = self.drops = 0.0

    def block_dialling(self, pairs: Collection[tuple[str, str]]) -> None:
        """From now on, let only the second board of each pair open connections to the first, as a firewall does."""
        self._undialable.update(pairs)
        self.reset(pairs)

    def reset(self, pairs: Collection[tuple[str, str]]) -> None:
        """Break the connections that the first board of each pair has opened to the second."""
        for end in self._dialled:
            if end.pair in pairs and not end.closed:
                # Keep the first write, whose delivery is scheduled already.
                for _ in range(self._rng.randint(0, max(0, len(end.in_flight) - 1))):
                    end.in_flight.pop()
                end.close()


@contextmanager
def ordered_links() -> Iterator[None]:
    """Hash links by their age within this block. A set of links otherwise has an order that no seed determines."""
    numbers = count()

    def number_of(link: Link) -> int:
        number: int = vars(link).setdefault("number", next(numbers))
        return number

    with mock.patch.object(Link, "__hash__", number_of):
        yield


def _ignore(*_about: object) -> None:
    """The default observer, which does nothing."""
