"""Runs a plug test: appends through all outages, and then reads each node's copy.

In a plug test, the owner cuts the power of real boards, to see whether they lose acknowledged events. `PlugTest.run`
appends one event at a time, and the `Ledger` remembers each acknowledgement. An *outage* lasts from the last
acknowledgement before a failure to the next one.

An event is lost if a node's copy lacks or has changed it, or if it was *overwritten*, which means that a later append
was given its version. A copy that merely ends early may still be catching up, so it is compared again.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from shoal.errors import ShoalError, Timeout, TooBusy
from shoal_host.plug_test.ledger import Ledger
from shoal_host.plug_test.nodes import HttpNodes
from shoal_host.plug_test.report import Copy, Outage, Report, judge, summarise

PATIENCE_S: Final = 120
"""How long after the planned end the nodes may take to return and catch up."""
MAX_EVENTS: Final = 50_000
"""A long run appends more slowly, which limits both this process's memory and the space on the card."""
_PAUSE_S: Final = 0.02
_RETRY_S: Final = 0.5
_COMPARE_S: Final = 1
_START_S: Final = 15


class PlugTest:
    """One run on the nodes at `urls`, which are given by node id. `say` receives messages for the owner."""

    def __init__(
        self, stream: str, urls: Mapping[str, str], now_s: Callable[[], float], say: Callable[[str], None]
    ) -> None:
        self._stream = stream
        self._now_s = now_s
        self._say = say
        self._copies = [Copy(name, url) for name, url in urls.items()]
        self._lost: dict[str, set[str]] = {name: set() for name in urls}
        """For each node id, the ids of the acknowledged events that its copy lacks or has changed."""
        self._urls = deque(urls.values())
        self._ledger = Ledger()
        self._outages: list[Outage] = []
        self._outage: Outage | None = None
        """The outage in progress, which is also the last of `_outages`."""
        self._latencies_s: list[float] = []
        self._sent = 0
        self._began_s = self._acknowledged_s = now_s()

    @property
    def has_begun(self) -> bool:
        """Whether an event was acknowledged, so that there is something to report."""
        return bool(self._ledger.expected)

    async def run(self, nodes: HttpNodes, seconds: float) -> None:
        """Append for `seconds`, and compare the copies. Raises ShoalError only if the first event is refused."""
        await self._append(nodes, self._now_s() + _START_S)
        self._say(
            f"Appending to {self._stream} for {seconds:g} s. In that time, pull the plugs of all boards at once, wait "
            "a few seconds, and plug them in again."
        )
        end_s = self._now_s() + seconds
        limit_s = end_s + PATIENCE_S
        while self._now_s() < end_s:
            await asyncio.sleep(max(_PAUSE_S, seconds / MAX_EVENTS))
            await self._append(nodes, limit_s)
        self._say("Leave the plugs in now. Comparing each node's copy with what was acknowledged.")
        announced = False
        while True:
            await asyncio.sleep(_COMPARE_S)
            caught_up = await asyncio.gather(*(self._compare(nodes, copy) for copy in self._copies))
            if all(caught_up) or self._now_s() >= limit_s:
                return
            if not announced:
                self._say(f"Waiting up to {limit_s - self._now_s():.0f} s for nodes that are away or behind.")
                announced = True
            if not any(caught_up):
                # The power may have failed after the last append. Only a new version tells a loss from a delay.
                await self._append(nodes, limit_s)

    def report(self) -> Report:
        """Return what is known so far."""
        overwritten = self._ledger.overwritten
        copies = [
            msgspec.structs.replace(copy, lost=len(overwritten | self._lost[copy.node_id]))
            for copy in self._copies
        ]
        lost = len(overwritten.union(*self._lost.values()))
        acknowledged = len(self._latencies_s)
        verdict = judge(lost, self._outages, copies)
        return Report(
            *verdict, self._stream, acknowledged, lost, self._outages, summarise(self._latencies_s), copies
        )

    async def _append(self, nodes: HttpNodes, limit_s: float) -> None:
        """Try the nodes in turn, until one acknowledges an event or the time `limit_s` has come."""
        asked_s = self._now_s()
        while True:
            # Every attempt has a new event, so that no acknowledgement is the repetition of an earlier one.
            self._sent += 1
            event_id = f"{self._stream}-{self._sent}"
            text = hashlib.sha512(event_id.encode()).hexdigest()
            try:
                self._ledger.add(await nodes.append(self._urls[0], self._stream, event_id, text))
                break
            except ShoalError as error:
                is_late = self._now_s() >= limit_s
                if not self.has_begun and (is_late or not error.retryable):
                    raise
                if self.has_begun and (is_late or not _is_only_slow(error)):
                    self._note_outage(error, limit_s)
                if is_late:
                    return
            self._urls.rotate(-1)
            await asyncio.sleep(_RETRY_S)
            # The time of an outage does not count towards the latency of an append.
            if self._outage is not None:
                asked_s = self._now_s()
        before_s, self._acknowledged_s = self._acknowledged_s, self._now_s()
        self._latencies_s.append(self._acknowledged_s - asked_s)
        if (outage := self._outage) is not None:
            self._outage = None
            outage.duration_s = round(self._acknowledged_s - before_s, 1)
            down = await asyncio.gather(*(self._was_down(nodes, copy.url, before_s) for copy in self._copies))
            outage.down = tuple(copy.node_id for copy, was in zip(self._copies, down, strict=True) if was)
            self._say(f"Appends work again, after {outage.duration_s} s.")

    def _note_outage(self, error: ShoalError, limit_s: float) -> None:
        if self._outage is None:
            self._outage = Outage(round(self._acknowledged_s - self._began_s, 1), "")
            self._outages.append(self._outage)
            why = "a node does not respond" if "url" in error.facts else error
            self._say(f"An outage has begun ({why}). Waiting up to {max(0, limit_s - self._now_s()):.0f} s.")
        self._outage.error = str(error)

    async def _was_down(self, nodes: HttpNodes, url: str, since_s: float) -> bool:
        """Return whether the node has restarted since the time `since_s`, or does not respond."""
        try:
            return (await nodes.process(url)).uptime_s < self._now_s() - since_s
        except ShoalError:
            return True  # The board may still be booting. The comparison finds out whether it has restarted.

    async def _compare(self, nodes: HttpNodes, copy: Copy) -> bool:
        """Compare one node's copy with the ledger, and return whether it reaches the last acknowledged version."""
        version = -1
        removed = 0
        start: int | None = 0
        try:
            process = await nodes.process(copy.url)
            # `_lost` has a key for each tested node, so another of them has taken over this address.
            if process.node_id != copy.node_id and process.node_id in self._lost:
                copy.problem = f"{process.node_id} now responds at this address; give each board a fixed one"
                return False
            copy.restarted = process.uptime_s < self._now_s() - self._began_s
            while start is not None and version < self._ledger.version:
                page = await nodes.read(copy.url, self._stream, start)
                if page.events:
                    self._lost[copy.node_id] |= self._ledger.lost_in(page.events)
                    # Versions that the read skips were removed on purpose, and do not count as lost.
                    removed += page.events[0].version - version - 1
                    version = page.events[-1].version
                start = page.next
        except ShoalError as error:
            copy.problem = str(error)
            return False
        if version < self._ledger.version:
            copy.problem = f"it is behind, with {version + 1:,} of {self._ledger.version + 1:,} events"
            return False
        removal = (
            f"a retention policy or a deletion removed {removed:,} events; let the streams lab-* keep theirs"
        )
        copy.problem = removal if removed else None
        return True


def _is_only_slow(error: ShoalError) -> bool:
    """Return whether the node itself said that it needs more time. The timeout of a silent node names a URL."""
    return isinstance(error, Timeout | TooBusy) and "url" not in error.facts
