"""A simulated network. As in the real transport, a node sends only on connections that it has dialled.

A link models two TCP connections: one for control messages and one for bulk data. When a link breaks, some frames in
flight are lost, and the others may arrive late. Frames can also be duplicated (`repeats`) or lost (`drops`) on a
working link. TCP would prevent that, but the Raft core must tolerate it.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from shoal.testing.sim_loop import SimLoop, SimProcess

PATIENCE_S = 3.0
"""How long a link may carry no traffic before the node that dialled it considers it broken."""
BULK_BYTES_S = 10e6


class Host(Protocol):
    """A node on the network. Its callbacks run in the context of its current process."""

    @property
    def listening(self) -> SimProcess | None:
        """The process that currently accepts connections."""

    def connected(self, peer: str) -> None:
        """Called when a link to the peer is established."""

    def broken(self, peer: str) -> None:
        """Called when the link to the peer breaks."""

    def gone(self, peer: str) -> None:
        """Called when the peer's machine refuses a connection."""

    def received(self, peer: str, frame: bytes) -> None:
        """Called when a frame arrives."""


class _Link:
    """The simulated connections from one process of a node to a peer."""

    def __init__(self, process: SimProcess, peer_process: SimProcess) -> None:
        self.process = process
        self.peer_process = peer_process
        self.up = True
        self.lanes: dict[bool, float] = {False: 0.0, True: 0.0}
        self.in_flight: list[Any] = []
        self.stalled: list[tuple[bytes, bool]] = []
        self.silent_since_s: float | None = None


class SimNetwork:
    """The network between `hosts`. `cuts` holds the (from, to) pairs whose traffic is blocked."""

    def __init__(self, loop: SimLoop, rng: random.Random) -> None:
        self._loop = loop
        self._rng = rng
        self.hosts: dict[str, Host] = {}
        self.cuts: set[tuple[str, str]] = set()
        self.delay_s = (0.0002, 0.003)
        self.slow = 0.01
        """The probability that a frame is delayed by up to 200 ms."""
        self.repeats = self.drops = 0.0
        self.sent: Callable[[str, str, bytes], None] = _ignore
        """Called for every frame."""
        self._links: dict[tuple[str, str], _Link] = {}
        self._loop.call_later(0.1, self._poll)

    # -- what nodes do ---------------------------------------------------------------------------

    def send(self, process: SimProcess, peer: str, frame: bytes, *, bulk: bool) -> bool:
        """Send a frame from `process` to `peer`. Returns False if no link between them is up."""
        link = self._links.get((process.name, peer))
        if link is None or link.process is not process or not link.up or process.dead:
            return False
        self.sent(process.name, peer, frame)
        if (process.name, peer) in self.cuts:
            link.stalled.append((frame, bulk))
            return True
        if self._rng.random() < self.drops:
            return True
        self._carry(link, frame, bulk=bulk)
        if self._rng.random() < self.repeats:
            self._deliver_later(link, frame, self._loop.time() + self._rng.random() * 2)
        return True

    def rest_s(self) -> float:
        """Return a random latency for one frame, in seconds."""
        low, high = self.delay_s
        return self._rng.uniform(low, high) + (
            self._rng.random() * 0.2 if self._rng.random() < self.slow else 0
        )

    def _carry(self, link: _Link, frame: bytes, *, bulk: bool) -> None:
        at = max(link.lanes[bulk], self._loop.time() + self.rest_s()) + len(frame) / BULK_BYTES_S
        link.lanes[bulk] = at
        self._deliver_later(link, frame, at)

    def _deliver_later(self, link: _Link, frame: bytes, at_s: float) -> None:
        handle = self._loop.call_at(at_s, self._deliver, link, frame)
        link.in_flight = [each for each in link.in_flight if each.when() > self._loop.time()]
        link.in_flight.append(handle)

    def _deliver(self, link: _Link, frame: bytes) -> None:
        host = self.hosts[link.peer_process.name]
        if host.listening is link.peer_process:
            self._in_process(link.peer_process, host.received, link.process.name, frame)

    def _in_process(self, process: SimProcess, call: Callable[..., None], *arguments: Any) -> None:
        self._loop.call_soon(call, *arguments, context=process.context)

    # -- what happens to links -------------------------------------------------------------------

    def heal(self) -> None:
        """Remove all partitions, and stop dropping and duplicating frames."""
        self.cuts.clear()
        self.repeats = self.drops = 0.0

    def reset(self, names: Iterable[tuple[str, str]]) -> None:
        """Break the given links."""
        for name in names:
            link = self._links.get(name)
            if link is not None and link.up:
                self._break(name, link)

    def _break(self, name: tuple[str, str], link: _Link) -> None:
        link.up = False
        kept = self._rng.randint(0, len(link.in_flight))
        for handle in sorted(link.in_flight, key=lambda each: each.when())[kept:]:
            handle.cancel()
        del self._links[name]
        host = self.hosts[name[0]]
        if host.listening is link.process:
            self._in_process(link.process, host.broken, name[1])

    def _poll(self) -> None:
        """Update the connection state of every simulated link. Runs every tenth of a second."""
        for name in [(a, b) for a in self.hosts for b in self.hosts if a != b]:
            self._poll_link(name)
        self._loop.call_later(0.1, self._poll)

    def _poll_link(self, name: tuple[str, str]) -> None:
        process, peer_process = self.hosts[name[0]].listening, self.hosts[name[1]].listening
        link = self._links.get(name)
        if link is not None and link.process is not process:
            del self._links[name]
            link = None
        if process is None or process.stopped:
            return
        cut = name in self.cuts or name[::-1] in self.cuts
        if link is None:
            self._dial(name, process, peer_process, cut=cut)
        elif cut or peer_process is not link.peer_process or link.peer_process.stopped:
            self._check_timeout(name, link, peer_process, cut=cut)
        else:
            link.silent_since_s = None
            stalled, link.stalled = link.stalled, []
            for frame, bulk in stalled:
                self._carry(link, frame, bulk=bulk)

    def _dial(
        self, name: tuple[str, str], process: SimProcess, peer_process: SimProcess | None, *, cut: bool
    ) -> None:
        host = self.hosts[name[0]]
        if cut or self._rng.random() < 0.5:
            return
        if peer_process is None:
            # The peer is down. Half of the time its machine refuses the connection, and otherwise nothing responds.
            if self._rng.random() < 0.5:
                self._in_process(process, host.gone, name[1])
        elif not peer_process.stopped:
            self._links[name] = _Link(process, peer_process)
            self._in_process(process, host.connected, name[1])

    def _check_timeout(
        self, name: tuple[str, str], link: _Link, peer_process: SimProcess | None, *, cut: bool
    ) -> None:
        now_s = self._loop.time()
        if link.silent_since_s is None:
            link.silent_since_s = now_s
        reset = peer_process is not link.peer_process and not cut and self._rng.random() < 0.3  # a TCP reset
        if reset or now_s - link.silent_since_s > PATIENCE_S:
            self._break(name, link)


def _ignore(_sender: str, _peer: str, _frame: bytes) -> None:
    """The default observer, which does nothing."""
