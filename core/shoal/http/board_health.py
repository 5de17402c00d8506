"""Reads the health of the board from the operating system, with psutil."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import msgspec

from shoal.base.clock import Quality
from shoal.base.findings import Finding
from shoal.model.time.event_time import Disagreement
from shoal.observe.cluster_view import NatsReplicas
from shoal.system.cgroups import Memory, limit_memory, limit_processors
from shoal.system.temperatures import board_temperatures

Level = Literal["ok", "elevated", "critical"]

_LEVELS: Final[tuple[Level, ...]] = ("ok", "elevated", "critical")
_OF_FINDINGS: Final[dict[str, Level]] = {"info": "ok", "warning": "elevated", "critical": "critical"}
_ELEVATED: Final = 0.70
_CRITICAL: Final = 0.85
_DISK_ELEVATED: Final = 0.90
_DISK_CRITICAL: Final = 0.97
_HOT_C: Final = 75.0
_TOO_HOT_C: Final = 85.0


class Cpu(msgspec.Struct, frozen=True):
    """The processors that the node may use, and the load averages of the machine over 1, 5 and 15 minutes."""

    count: int
    load_1m: float
    load_5m: float
    load_15m: float


class Space(msgspec.Struct, frozen=True):
    """The usage of the memory available to the node, or of the disk that holds its data.

    `used_ratio` is `used_bytes / (used_bytes + available_bytes)`, as in `df`. Blocks that are reserved for root count
    as neither used nor available.
    """

    total_bytes: int
    available_bytes: int
    used_ratio: float
    level: Level
    used_bytes: int

    def used_percent(self) -> float:
        """Return the percentage of space used, without rounding."""
        return 100 * _used_ratio(self.used_bytes, self.available_bytes)


class Temperature(msgspec.Struct, frozen=True):
    """The temperature that a sensor of the board measures."""

    sensor: str
    celsius: float
    level: Level


class Process(msgspec.Struct, frozen=True):
    """The process `shoald`."""

    pid: int
    rss_bytes: int
    threads: int
    open_files: int


class BoardClock(msgspec.Struct, frozen=True):
    """The state of the board's clock. `quality` is the time source: `ntp`, `rtc` (a hardware clock), or `unknown`.

    A hardware clock that has lost the time, such as that of a Pi 5 without its battery, does not count.

    If the timestamps of new events differ from the leader's clock, `disagreement` says why:

    - `order-ahead`: an earlier event is dated in the future, and timestamps never decrease. `clock_time` stays correct.
    - `clock-not-believed`: the clock is not trusted, so it is not used for new events.
    """

    quality: Quality = "unknown"
    disagreement: Disagreement | None = None


class Health(msgspec.Struct, frozen=True):
    """The health of the board. `level` is the worst among memory, disk, temperatures and `findings`.

    A finding of the level `warning` counts as `elevated`, and one of the level `info` as `ok`.

    `conflict` describes a node identity conflict, as in `GET /v1/cluster`. `problems` lists what the board's firmware
    reports, trouble with NATS, why archives cannot be written, and on the leader the failing connectors.
    `nats` is null unless the node runs on JetStream.

    `findings` has every problem and notice that the token may see, as values. `problems` has some of them as texts.

    `days_until_full` says when appends will be refused, by the growth of the last week and the retention policies. It
    is null if the disk is not filling up, or in the first two days. Below 30 it is also a problem.

    `last_backup_at` is when a backup last held all that this node had, or null if there never was one.
    """

    level: Level
    uptime_s: int
    cpu: Cpu
    memory: Space
    disk: Space
    temperatures: list[Temperature]
    process: Process
    clock: BoardClock = BoardClock()
    conflict: str = ""
    problems: tuple[str, ...] = ()
    nats: NatsReplicas | None = None
    days_until_full: float | None = None
    findings: tuple[Finding, ...] = ()
    last_backup_at: str | None = None
    under_voltage_ago_s: int | None = None  # null if the node has seen none


class PowerSupply:
    """Remembers when a Raspberry Pi's kernel last reported under-voltage. `devices` is the hwmon class in sysfs."""

    def __init__(self, devices: Path) -> None:
        self._devices = devices
        self._watching = threading.Lock()
        self._low_s: float | None = None

    def watch(self) -> int | None:
        """Return the seconds since the last under-voltage. If the kernel has the sensor, a thread keeps reading it."""
        if self._read() and self._watching.acquire(blocking=False):
            threading.Thread(target=self._keep_reading, name="shoal-supply", daemon=True).start()
        return None if self._low_s is None else int(time.monotonic() - self._low_s)

    def _keep_reading(self) -> None:
        while self._read():
            time.sleep(1)  # the driver shows even the shortest dip for two seconds
        self._watching.release()

    def _read(self) -> bool:
        """Note the time if the voltage is low now. Return whether the sensor exists, whatever it shows."""
        for alarm in self._devices.glob("*/in0_lcrit_alarm"):
            with suppress(OSError):  # the device was just removed
                if alarm.with_name("name").read_bytes().strip() == b"rpi_volt":
                    self._low_s = time.monotonic() if alarm.read_bytes().strip() == b"1" else self._low_s
                    return True
        return False


SUPPLY: Final = PowerSupply(Path("/sys/class/hwmon"))


def read_health(data_dir: Path, now_s: float) -> Health:
    """Read the board's CPU load, memory, disk space and temperatures. Blocks for some milliseconds."""
    import psutil

    machine = psutil.virtual_memory()
    disk = psutil.disk_usage(str(data_dir))
    memory = limit_memory(Memory(machine.total, machine.available))
    process = psutil.Process()
    with process.oneshot():
        own = Process(process.pid, process.memory_info().rss, process.num_threads(), process.num_fds())
    memory_space = _space(
        memory.total, memory.total - memory.available, memory.available, _ELEVATED, _CRITICAL
    )
    disk_space = _space(disk.total, disk.used, disk.free, _DISK_ELEVATED, _DISK_CRITICAL)
    temperatures = [
        Temperature(label or chip, celsius, level_of(celsius, _HOT_C, _TOO_HOT_C))
        for chip, label, celsius in board_temperatures()
    ]
    levels = [memory_space.level, disk_space.level, *(each.level for each in temperatures)]
    return Health(
        level=max(levels, key=_LEVELS.index),
        uptime_s=max(0, int(now_s - psutil.boot_time())),
        cpu=Cpu(limit_processors(psutil.cpu_count() or 1), *psutil.getloadavg()),
        memory=memory_space,
        disk=disk_space,
        temperatures=temperatures,
        process=own,
        under_voltage_ago_s=SUPPLY.watch(),
    )


def worst_level(of_readings: Level, findings: Iterable[Finding]) -> Level:
    """Return the level of a node that has these readings and findings."""
    return max([of_readings, *(_OF_FINDINGS[each.level] for each in findings)], key=_LEVELS.index)


def _space(total: int, used: int, available: int, elevated: float, critical: float) -> Space:
    ratio = _used_ratio(used, available)
    return Space(total, available, round(ratio, 4), level_of(ratio, elevated, critical), used)


def _used_ratio(used: int, available: int) -> float:
    return used / (used + available) if used + available else 1.0


def level_of(value: float, elevated: float, critical: float) -> Level:
    """The level of a value, given the thresholds for `elevated` and `critical`."""
    if value >= critical:
        return "critical"
    return "elevated" if value >= elevated else "ok"
