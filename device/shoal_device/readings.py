"""Reads the board's state with psutil, and builds an event from two consecutive readings.

The event's fields are flat, so that `shoal aggregate` can merge a stream's events into one object. In that merge, the
latest value of a gauge wins. A counter is stored as a difference and tagged `$sum`, so its values are added up. The
result is the board's current state and its totals.
"""

from __future__ import annotations

import asyncio
import os
import platform
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from shoal.system.cgroups import Memory, limit_memory
from shoal.system.temperatures import board_temperatures

MEASURED = "board_measured"
STARTED = "board_agent_started"

GAUGES = ("cpu_percent", "load_1m", "memory_used_percent", "processes")
"""Fields of `board_measured` whose minimum, maximum and sum are kept for each minute."""
COUNTERS = ("disk_read_bytes", "disk_written_bytes", "network_received_bytes", "network_sent_bytes")
LAST_VALUES = ("memory_total_bytes", "memory_available_bytes", "disks", "measured_epoch_us")
"""Fields of `board_measured` for which each minute's summary event keeps only the last value."""

_READ_ONLY = frozenset({"squashfs", "erofs", "cramfs", "iso9660"})
"""Read-only file systems that are always full, so that their usage is meaningless."""


@dataclass(frozen=True, slots=True)
class Space:
    """The total, used and available space of a file system."""

    total_bytes: int
    used_bytes: int
    available_bytes: int

    @property
    def used_percent(self) -> float:
        """The used share from 0 to 100, with one decimal. As in `df`, blocks reserved for root do not count."""
        return _used_percent(self.used_bytes + self.available_bytes, self.available_bytes)


@dataclass(frozen=True, slots=True)
class Reading:
    """One sample of the board's state. Byte counters count from boot, and `temperatures_celsius` may be empty."""

    cpu_percent: float
    load_1m: float
    load_5m: float
    load_15m: float
    memory_total_bytes: int
    memory_available_bytes: int
    disks: Mapping[str, Space]
    disk_read_bytes: int
    disk_written_bytes: int
    network_received_bytes: int
    network_sent_bytes: int
    temperatures_celsius: Mapping[str, float]
    processes: int


class Board(Protocol):
    """A source of readings."""

    async def read(self) -> Reading:
        """Take a reading without blocking the event loop."""

    def describe(self) -> dict[str, Any]:
        """The properties that do not change while the board is running."""


def measured(now: Reading, before: Reading, epoch_us: int) -> dict[str, Any]:
    """Build the data of a `board_measured` event: the gauges of `now`, and counter increases since `before`."""
    return {
        "measured_epoch_us": epoch_us,
        "measurements": {"$sum": 1},
        "cpu_percent": now.cpu_percent,
        "load_1m": now.load_1m,
        "load_5m": now.load_5m,
        "load_15m": now.load_15m,
        "memory_total_bytes": now.memory_total_bytes,
        "memory_available_bytes": now.memory_available_bytes,
        "memory_used_percent": _used_percent(now.memory_total_bytes, now.memory_available_bytes),
        "disks": {mount: _space(space) for mount, space in now.disks.items()},
        **_growth(now, before),
        "temperatures_celsius": dict(now.temperatures_celsius),
        "processes": now.processes,
    }


def _growth(now: Reading, before: Reading) -> dict[str, dict[str, int]]:
    # A counter that decreased was reset, for example because an interface was removed. Its increase counts as 0.
    return {name: {"$sum": max(0, getattr(now, name) - getattr(before, name))} for name in COUNTERS}


def _used_percent(total: int, available: int) -> float:
    return round(100 * (total - available) / total, 1) if total else 0.0


def _space(space: Space) -> dict[str, Any]:
    return {
        "total_bytes": space.total_bytes,
        "used_bytes": space.used_bytes,
        "used_percent": space.used_percent,
    }


class PsutilBoard:
    """Takes readings of this machine. `cpu_percent` covers the time since the previous `read`, or since construction.

    With `only_disk`, disk space is reported for that directory alone.
    """

    def __init__(self, only_disk: Path | None = None) -> None:
        import psutil

        self._only_disk = only_disk
        self._psutil = psutil
        psutil.cpu_percent(interval=None)

    async def read(self) -> Reading:
        """Take a reading in a thread. It takes a few milliseconds, or longer with a slow disk."""
        return await asyncio.to_thread(self._read)

    def _read(self) -> Reading:
        psutil = self._psutil
        machine = psutil.virtual_memory()
        memory = limit_memory(Memory(machine.total, machine.available))
        disk = psutil.disk_io_counters()
        network = psutil.net_io_counters()
        load = os.getloadavg()
        return Reading(
            cpu_percent=psutil.cpu_percent(interval=None),
            load_1m=round(load[0], 2),
            load_5m=round(load[1], 2),
            load_15m=round(load[2], 2),
            memory_total_bytes=memory.total,
            memory_available_bytes=memory.available,
            disks=self._disks(),
            disk_read_bytes=disk.read_bytes if disk else 0,
            disk_written_bytes=disk.write_bytes if disk else 0,
            network_received_bytes=network.bytes_recv if network else 0,
            network_sent_bytes=network.bytes_sent if network else 0,
            temperatures_celsius=read_temperatures(Path("/sys/class")),
            processes=len(psutil.pids()),
        )

    def describe(self) -> dict[str, Any]:
        """Return this machine's host name, operating system, CPU count, memory size and boot time."""
        return {
            "hostname": socket.gethostname(),
            "system": platform.system(),
            "release": platform.release(),
            "machine": platform.machine(),
            "cpus": os.cpu_count() or 1,
            "memory_total_bytes": self._psutil.virtual_memory().total,
            "booted_epoch_us": int(self._psutil.boot_time() * 1_000_000),
        }

    def _disks(self) -> dict[str, Space]:
        """The usage of each block device. A device that cannot be queried, such as a removed card, is omitted."""
        disks: dict[str, Space] = {}
        for mount in self._mounts():
            try:
                usage = self._psutil.disk_usage(mount)
            except OSError:
                continue
            disks[mount] = Space(usage.total, usage.used, usage.free)
        return disks

    def _mounts(self) -> list[str]:
        if self._only_disk is not None:
            return [str(self._only_disk)]
        by_device: dict[str, str] = {}
        for partition in self._psutil.disk_partitions(all=False):
            if partition.fstype not in _READ_ONLY:
                by_device.setdefault(partition.device, partition.mountpoint)
        return list(by_device.values())


def read_temperatures(classes: Path) -> dict[str, float]:
    """Map each sensor chip below `classes` (/sys/class) to its highest temperature. The result may be empty."""
    highest: dict[str, float] = {}
    for chip, _, celsius in board_temperatures(classes):
        highest[chip] = max(celsius, highest.get(chip, celsius))
    return highest
