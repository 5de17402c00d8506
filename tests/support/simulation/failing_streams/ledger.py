"""Records what producers, consumers and the owner have done with each event, and which promises are broken."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal

from tests.support.simulation.failing_streams.plan import LAZY_MS, Fault, Plan


@dataclass(eq=False)
class Entry:
    """One event. It is `unsure` if it was processed, but its acknowledgement may not have counted."""

    stream: str
    version: int
    position: int
    fault: Fault | None
    state: Literal["open", "unsure", "done"] = "open"
    tries: int = 0
    least_failures: int = 0
    most_failures: int = 0
    """Not every failure is certain: a lease may have run out, or the node may have crashed before storing a nack."""
    answered_ms: int | None = None
    not_before_ms: int = 0
    may_wait_until_ms: int = 0
    may_be_parked: bool = False
    """Whether a consumer has asked for that."""
    is_parked: bool = False
    """Whether the latest list of parked events has it."""

    def __repr__(self) -> str:
        return f"{self.stream}@{self.version} (position {self.position}, {self.fault or 'healthy'})"

    @property
    def is_due(self) -> bool:
        """Whether the node has yet to deliver it, without any help."""
        return self.state == "open" and not self.is_parked

    def start_afresh(self) -> None:
        """Note that its failures and its delay may no longer count."""
        self.least_failures = 0
        self.not_before_ms = 0


class Ledger:
    """`broken` says how each promise was first broken, and `tally` counts what has happened."""

    def __init__(self, plan: Plan, now_ms: Callable[[], int]) -> None:
        self.plan = plan
        self.now_ms = now_ms
        self.entries: dict[int, Entry] = {}
        self.streams: dict[str, list[Entry]] = defaultdict(list)
        self.tally: Counter[str] = Counter()
        self.trace: list[str] = []
        self.broken: dict[str, str] = {}

    def note(self, kind: str, details: object = "") -> None:
        """Count a step, and add it to the trace."""
        self.tally[kind] += 1
        self.trace.append(f"{self.now_ms():>9} {kind} {details}")

    def report(self, promise: str, details: str) -> None:
        """Record a broken promise, with the steps that have led to it."""
        if promise not in self.broken:
            self.broken[promise] = "\n".join([f"{promise}: {details}", *self.trace[-40:]])

    def add(self, stream: str, position: int, fault: Fault | None) -> None:
        """Record an append."""
        entry = self.entries[position] = Entry(stream, len(self.streams[stream]), position, fault)
        self.streams[stream].append(entry)

    def ahead_of(self, entry: Entry) -> list[Entry]:
        """Return the events that must be finished before this one."""
        return self.streams[entry.stream][: entry.version] if self.plan.options.ordered else []

    def unblocked(self) -> Iterator[Entry]:
        """Yield the due events that wait neither for a bad event nor for a parked one."""
        for entries in self.streams.values():
            for entry in entries:
                if entry.is_due:
                    yield entry
                is_obstacle = entry.is_parked or (entry.fault and entry.state == "open")
                if is_obstacle and self.plan.options.ordered:
                    break

    def parked_heads(self) -> list[Entry]:
        """Return the parked events that follow no other parked event, by position."""
        parked = (each for each in self.entries.values() if each.is_parked)
        return [each for each in parked if not any(other.is_parked for other in self.ahead_of(each))]

    def received(self, entry: Entry) -> None:
        """Check an event that a consumer has just got."""
        if entry.state == "done":
            self.report("repeat", f"{entry} is delivered although it was finished")
        if (early_ms := entry.not_before_ms - self.now_ms()) > 0:
            self.report("early retry", f"{entry} is delivered {early_ms} ms too early")

    def tried(self, entry: Entry) -> None:
        """Check and count an event that reaches a consumer's handler."""
        entry.tries += 1
        self.note("delivery", entry)
        if passed := [each for each in self.ahead_of(entry) if each.state == "open"]:
            self.report("order", f"{entry} comes before {passed[0]}")

    def restarted(self, *, crashed: bool) -> None:
        """Note that the node starts now. Delays are only in its memory."""
        now_ms = self.now_ms()
        for entry in self.entries.values():
            entry.not_before_ms = 0
            is_recent = entry.answered_ms is not None and now_ms - entry.answered_ms < 2 * LAZY_MS
            if crashed and self.plan.is_lazy and is_recent:
                entry.least_failures = 0
                entry.most_failures += 1
                entry.state = "unsure" if entry.state == "done" else entry.state
            if crashed and self.plan.is_endless and entry.least_failures:
                entry.not_before_ms = now_ms + min(self.plan.options.backoff_ms, default=0)
