"""What a benchmark scenario works with: a directory, workload sizes, progress output and a large shared store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, TypeVar

import msgspec

from shoal_host.bench.harness.processes import Environ, call
from shoal_host.bench.harness.rows import Row

T = TypeVar("T")
# A phase is one repetition of a measurement. Some scenarios use this fixed number, and the others `Sizes.phases`.
PHASES: Final = 3


class Sizes(msgspec.Struct, frozen=True):
    """The sizes and durations of the measurements. The defaults are those of a full run."""

    phases: int = 3
    # A phase runs its load for `phase_s`. The disk's fdatasync rate is measured for `probe_s` before and after it.
    phase_s: float = 1.5
    probe_s: float = 0.25
    # These size the shared large store, and a small one to compare it with. Each has `rare_events` of a rare type.
    large_events: int = 1_000_000
    small_events: int = 60_000
    rare_events: int = 5_000
    # The large store has one stream of this length, to which `long_appends` appends are timed.
    long_stream_events: int = 100_000
    long_appends: int = 1_000
    read_events: int = 10_000
    starts: int = 7
    # The wear scenarios append this many events singly, this many in batches, and one a second for `slow_s`.
    wear_single: int = 3_000
    wear_batched: int = 30_000
    slow_s: int = 7_200
    # This sizes the MQTT scenarios that publish five readings a second.
    gathered_readings: int = 600
    # This pause precedes a count, to measure the disk's background writes or to let a node become idle.
    quiet_s: float = 2.0
    # This is the number of timed deliveries, and also that of decisions and of the shop's orders.
    latency_events: int = 1_000
    # This is the backlog for consumers, connectors and exports.
    catch_up_events: int = 100_000
    push_s: float = 1.5
    # Appends with and without idle subscriptions are compared this many times.
    idle_pairs: int = 120
    ack_s: float = 0.3
    # These count the trials in which the leader is killed, and those in which it is paused or its disk hangs.
    kills: int = 20
    pauses: int = 5
    slow_disk_s: float = 300.0
    # This is the size of the store whose streams are interleaved.
    sensor_events: int = 300_000
    idle_s: float = 20.0
    # The roll-up scenario takes this many days for a year, so that a quick run can shorten it.
    year_days: int = 365
    earlier_orders: int = 30_000


FULL: Final = Sizes()
QUICK: Final = Sizes(
    phase_s=0.3,
    probe_s=0.1,
    large_events=60_000,
    small_events=6_000,
    rare_events=1_000,
    long_stream_events=20_000,
    long_appends=200,
    starts=3,
    wear_single=500,
    wear_batched=5_000,
    slow_s=900,
    gathered_readings=150,
    quiet_s=0.5,
    latency_events=100,
    catch_up_events=20_000,
    push_s=0.4,
    idle_pairs=10,
    ack_s=0.1,
    kills=3,
    pauses=1,
    slow_disk_s=10.0,
    sensor_events=60_000,
    idle_s=10.0,
    year_days=30,
    earlier_orders=3_000,
)


class Large(msgspec.Struct, frozen=True):
    """The large store that several scenarios share, and the memory use of the `shoald` process that built it."""

    data_dir: Path
    events: int
    seconds: float
    idle_bytes: int
    full_bytes: int
    peak_bytes: int


@dataclass
class Bench:
    """The context of one benchmark run. `release` is a folder with the package `shoal` of an earlier release."""

    directory: Path
    sizes: Sizes
    log: Callable[[str], None]
    build_large: Callable[[Bench], Awaitable[Large]]
    release: Path | None = None
    _large: Large | None = None

    @contextmanager
    def scratch(self, name: str) -> Iterator[Path]:
        """Yield a new directory, and remove it when the block ends."""
        with TemporaryDirectory(prefix=f"{name}-", dir=self.directory, ignore_cleanup_errors=True) as path:
            yield Path(path)

    async def run_job(
        self, kind: type[T], job: Callable[..., Any], *arguments: Any, environ: Environ = None
    ) -> T:
        """Call `job(directory, *arguments)` in a new process, where `directory` is temporary. Raises JobFailed."""
        with self.scratch(job.__name__) as directory:
            return await call(kind, job, str(directory), *arguments, environ=environ)

    async def run_phases(self, kind: type[T], job: Callable[..., Any], *arguments: Any) -> list[T]:
        """Run a job several times, and return the results. Each repetition is called a phase."""
        return [await self.run_job(kind, job, *arguments) for _ in range(self.sizes.phases)]

    async def large(self) -> Large:
        """Return the shared large store, building it on the first call. The store has been closed cleanly."""
        if self._large is None:
            self.log(f"building a store of {self.sizes.large_events:,} events")
            self._large = await self.build_large(self)
        return self._large


class Scenario(msgspec.Struct, frozen=True):
    """A named measurement that produces one or more rows."""

    name: str
    about: str
    measure: Callable[[Bench], Awaitable[list[Row]]]
