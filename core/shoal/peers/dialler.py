"""Opens this node's outgoing connections to one peer, and reconnects when they break."""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from shoal.base.address import split_address
from shoal.base.backoff import backoff
from shoal.base.clock import Clock
from shoal.peers.fitness import Fitness
from shoal.peers.hello import Pong
from shoal.peers.link import TLS_SHUTDOWN_S, Link

BACKOFF_S_MIN: Final = 0.05
BACKOFF_S_MAX: Final = 2.0
RTT_SAMPLES: Final = 16
"""The number of round-trip samples kept, one per second.

The number is small so that a past delay soon stops affecting the election timeout.
"""
SILENT_MS: Final = 1_250
"""A peer that sends nothing for this long is shown as down, but stays connected. Peers are pinged every second."""
EXTRA_PING_MS: Final = 250

_log: Final = logging.getLogger("shoal.transport")


class RoundTrips:
    """The round-trip times of recent pings.

    Only one ping is timed at a time, so that a long stall adds just one slow sample.
    """

    def __init__(self) -> None:
        self._sent_ms: int | None = None
        self._samples_ms: list[float] = []
        self._number = 0

    def sent(self, now_ms: int) -> int:
        """Start timing a ping and return its number. Return 0, meaning untimed, if a timed ping is still in flight."""
        if self._sent_ms is not None:
            return 0
        self._number += 1
        self._sent_ms = now_ms
        return self._number

    def on_pong(self, number: int, now_ms: int) -> int | None:
        """Record a pong. Return the round-trip time, or None if the pong is not for the ping being timed."""
        if self._sent_ms is None or number != self._number:
            return None
        trip_ms = now_ms - self._sent_ms
        self._samples_ms = [*self._samples_ms[1 - RTT_SAMPLES :], float(trip_ms)]
        self._sent_ms = None
        return trip_ms

    def broken(self) -> None:
        """Forget the ping in flight, because the connection has closed."""
        self._sent_ms = None

    def current_ms(self, now_ms: int) -> float:
        """Return the latest sample, or the age of the ping in flight if that is more."""
        return max([*self._samples_ms[-1:], 0 if self._sent_ms is None else now_ms - self._sent_ms])

    def usual_ms(self) -> float | None:
        """Return the 75th percentile of the samples, so that a few stalls do not make the network seem slow."""
        ordered = sorted(self._samples_ms)
        return ordered[(len(ordered) - 1) * 3 // 4] if ordered else None


class Dialler:
    """Keeps two connections to a peer, one for control messages and one for bulk data."""

    def __init__(
        self,
        node_id: str,
        addresses: Sequence[str],
        connect: Callable[[str, str], Awaitable[Link]],
        *,
        lost: Callable[[str], None],
        broken: Callable[[str], None],
        clock: Clock,
        source: random.Random,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self.node_id: Final = node_id
        self._addresses = tuple(addresses)
        self.control: Link | None = None
        self.bulk: Link | None = None
        self.fitness: Fitness | None = None
        """What the peer has said in its response to the last timed ping."""
        self._round_trips = RoundTrips()
        self._connect = connect
        # Both callbacks get the peer's id. `lost` reports that its process has ended, and `broken` only that a working
        # connection has closed.
        self._lost = lost
        self._broken = broken
        self._clock = clock
        self._random = source
        self._sleep = sleep
        # This is the address of the last connection that worked, or "" if there is none.
        self._good = ""
        self._received_ms = self._pinged_ms = clock.monotonic_ms()
        self._pauses: set[asyncio.Future[None]] = set()
        self._trying: set[asyncio.Future[tuple[Link | None, bool]]] = set()
        self._tasks = [asyncio.ensure_future(self._maintain(bulk=bulk)) for bulk in (False, True)]

    def set_addresses(self, addresses: Sequence[str]) -> None:
        """Use these addresses from now on, preferring the first."""
        moved = tuple(addresses[:1]) != self._addresses[:1]
        self._addresses = tuple(addresses)
        if moved:
            self._good = ""
            for trying in self._trying:
                trying.cancel()  # abandon attempts to reach the old address, which could take seconds

    def rtt_ms(self) -> float | None:
        """The 75th percentile of the recent round-trip times, or None if none was measured."""
        return self._round_trips.usual_ms()

    def current_trip_ms(self) -> float:
        """How long a round trip takes at the moment."""
        return self._round_trips.current_ms(self._clock.monotonic_ms())

    def on_data(self) -> None:
        """Note that the peer has sent something, on any connection."""
        self._received_ms = self._clock.monotonic_ms()

    def responds(self) -> bool:
        """Whether the peer is connected and has sent a message in the last `SILENT_MS` plus one round-trip time.

        If the peer has been quiet, this also sends an extra ping. A single late pong then does not make the peer appear
        down.
        """
        if self.control is None or not self.control.ready:
            return False
        now_ms = self._clock.monotonic_ms()
        if now_ms - max(self._received_ms, self._pinged_ms) >= EXTRA_PING_MS:
            self._pinged_ms = now_ms
            # A ping with the number 0 is not timed.
            self.control.ping(0)
        return now_ms - self._received_ms <= SILENT_MS + (self.rtt_ms() or 0)

    def tick(self) -> None:
        """Send pings. Called once a second."""
        for link in (self.control, self.bulk):
            if link is not None and link.ready:
                link.ping(self._round_trips.sent(self._clock.monotonic_ms()) if link is self.control else 0)

    def on_pong(self, link: Link, pong: Pong) -> int | None:
        """Handle a pong. Return the round-trip time, or None if the ping was not timed.

        Only pings on the control connection are timed.
        """
        if link is not self.control:
            return None
        trip_ms = self._round_trips.on_pong(pong.number, self._clock.monotonic_ms())
        if trip_ms is not None:
            self.fitness = pong.fitness
        return trip_ms

    def try_now(self) -> None:
        """Skip the current backoff delay, because the peer has just connected to this node and so is up."""
        for pause in self._pauses:
            pause.cancel()

    async def close(self) -> None:
        """Close both connections and stop reconnecting."""
        for task in self._tasks:
            task.cancel()
        for link in (self.control, self.bulk):
            if link is not None:
                link.end()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _maintain(self, *, bulk: bool) -> None:
        """Keep one connection open. The peer is `lost` if the control connection breaks and a new one is refused."""
        failures = 0
        # This says that a connection has worked since the peer last exited, so that each exit is reported only once.
        peer_was_up = False
        while True:
            link, refused = await self._attempt()
            if link is not None:
                await self._use(link, bulk=bulk)
                # The link has closed by now. `was_ready` says that the two nodes had accepted each other on it.
                peer_was_up = peer_was_up or link.was_ready
                # A connection that ends before its first tick counts as a failure, so the backoff applies to it.
                if link.was_ready and link.age_ticks:
                    failures = 0
                    continue  # reconnect at once, to find out quickly whether the peer has exited
            elif refused and peer_was_up:
                peer_was_up = False
                if not bulk:
                    self._lost(self.node_id)
            failures += 1
            await self._pause(backoff(failures, BACKOFF_S_MIN, BACKOFF_S_MAX, self._random.random()))

    async def _pause(self, seconds: float) -> None:
        """Wait before the next attempt. `try_now` ends the wait early."""
        pause = asyncio.ensure_future(self._sleep(seconds))
        self._pauses.add(pause)
        try:
            await asyncio.wait((pause,))
        finally:
            self._pauses.discard(pause)
            pause.cancel()

    async def _use(self, link: Link, *, bulk: bool) -> None:
        """Make `link` the peer's bulk connection, or its control connection if `bulk` is false.

        Wait until it closes.
        """
        if bulk:
            self.bulk = link
        else:
            self.control = link
        await link.ended
        if not bulk:
            self._round_trips.broken()
        if link.was_ready:
            # This address is tried first from now on, and only a refusal there counts as the peer's exit.
            self._good = link.address
            self._broken(self.node_id)

    async def _attempt(self) -> tuple[Link | None, bool]:
        """Run `_try_each`, and start it again whenever the peer's address changes."""
        while True:
            trying = asyncio.ensure_future(self._try_each())
            self._trying.add(trying)
            try:
                await asyncio.wait((trying,))
            finally:
                self._trying.discard(trying)
                trying.cancel()
            if not trying.cancelled():
                return trying.result()

    async def _try_each(self) -> tuple[Link | None, bool]:
        """Connect to the first address that works, starting with the last known good address.

        Returns (link, refused). `refused` is true if no address worked and the last good address refused the
        connection, which suggests that the peer's process has exited.
        """
        refused = False
        for address in sorted(self._addresses, key=lambda each: each != self._good):
            try:
                return await self._connect(address, self.node_id), False
            except ConnectionRefusedError:
                refused = refused or address == self._good
            except (OSError, TimeoutError, ValueError) as error:
                _log.debug("no connection to %s at %s: %s", self.node_id, address, error)
        return None, refused


async def open_link(link: Link, context: ssl.SSLContext, timeout_s: float) -> Link:
    """Connect a link to its address. Raises OSError, TimeoutError, ValueError."""
    host, port = split_address(link.address)
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(timeout_s):
        # No server name is sent, because it is not checked and would be visible on the wire.
        await loop.create_connection(
            lambda: link, host, port, ssl=context, server_hostname="", ssl_shutdown_timeout=TLS_SHUTDOWN_S
        )
    return link
