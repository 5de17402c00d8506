"""The context of a scenario: its directory, its sizes, progress reporting, and the shared large store."""

from __future__ import annotations

import shutil
from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from shoal_host.bench.harness.processes import call
from shoal_host.bench.harness.rows import Row

T = TypeVar("T")
PHASES: Final = 3


class Sizes(msgspec.Struct, frozen=True):
    """The sizes and durations of the measurements. A full and a quick run differ only in these values."""

    phase_s: float
    probe_s: float
    large_events: int
    small_events: int
    rare_events: int
    long_stream_events: int
    long_appends: int
    read_events: int
    starts: int
    wear_single: int
    wear_batched: int
    slow_s: int
    quiet_s: float
    peer_phases: int
    latency_events: int
    catch_up_events: int
    push_s: float
    idle_pairs: int
    ack_s: float
    kills: int
    pauses: int
    slow_disk_s: float


FULL: Final = Sizes(
    phase_s=1.5,
    probe_s=0.25,
    large_events=1_000_000,
    small_events=60_000,
    rare_events=5_000,
    long_stream_events=100_000,
    long_appends=1_000,
    read_events=10_000,
    starts=7,
    wear_single=3_000,
    wear_batched=30_000,
    slow_s=7_200,
    quiet_s=2.0,
    peer_phases=PHASES,
    latency_events=1_000,
    catch_up_events=100_000,
    push_s=1.5,
    idle_pairs=120,
    ack_s=0.3,
    kills=20,
    pauses=5,
    slow_disk_s=300.0,
)
QUICK: Final = Sizes(
    phase_s=0.3,
    probe_s=0.1,
    large_events=60_000,
    small_events=6_000,
    rare_events=1_000,
    long_stream_events=20_000,
    long_appends=200,
    read_events=10_000,
    starts=3,
    wear_single=500,
    wear_batched=5_000,
    slow_s=900,
    quiet_s=0.5,
    peer_phases=1,
    latency_events=100,
    catch_up_events=5_000,
    push_s=0.4,
    idle_pairs=10,
    ack_s=0.1,
    kills=3,
    pauses=1,
    slow_disk_s=10.0,
)


class Large(msgspec.Struct, frozen=True):
    """The large store that several scenarios share, and the memory use of the `shoald` process that built it."""

    data_dir: Path
    events: int
    seconds: float
    idle_bytes: int
    full_bytes: int
    peak_bytes: int


class Bench:
    """The context of one benchmark run. The method `large` builds the shared large store on first use."""

    def __init__(
        self,
        directory: Path,
        sizes: Sizes,
        log: Callable[[str], None],
        build_large: Callable[[Bench], Awaitable[Large]],
    ) -> None:
        self.directory = directory
        self.sizes = sizes
        self.log = log
        self._build_large = build_large
        self._large: Large | None = None
        self._numbers = count()

    def fresh(self, name: str) -> Path:
        """Create a new, empty directory for one measurement."""
        path = self.directory / f"{name}-{next(self._numbers)}"
        path.mkdir()
        return path

    def done_with(self, path: Path) -> None:
        """Remove a directory that `fresh` created."""
        shutil.rmtree(path)

    async def run_job(self, kind: type[T], job: Callable[..., Any], *arguments: Any) -> T:
        """Call `job(directory, *arguments)` in a new process, where `directory` is temporary. Raises JobFailed."""
        directory = self.fresh(job.__name__)
        try:
            return await call(kind, job, str(directory), *arguments)
        finally:
            self.done_with(directory)

    async def run_phases(self, kind: type[T], job: Callable[..., Any], *arguments: Any) -> list[T]:
        """Run a job `PHASES` times, and return the results. Each repetition is called a phase."""
        return [await self.run_job(kind, job, *arguments) for _ in range(PHASES)]

    async def large(self) -> Large:
        """Return the shared large store, building it on the first call. The store has been closed cleanly."""
        if self._large is None:
            self.log(f"building a store of {self.sizes.large_events:,} events")
            self._large = await self._build_large(self)
        return self._large


class Scenario(msgspec.Struct, frozen=True):
    """A named measurement that produces one or more rows."""

    name: str
    about: str
    measure: Callable[[Bench], Awaitable[list[Row]]]
