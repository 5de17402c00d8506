"""The memory and CPU limits that control groups (cgroups(7)) put on this process, for example in a container.

Versions 1 and 2 are supported, and the limits of visible parent groups apply too. Every call blocks briefly.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple


class Memory(NamedTuple):
    """Total and available memory in bytes."""

    total: int
    available: int


def limit_memory(machine: Memory, root: Path = Path("/")) -> Memory:
    """Return `machine` capped by the cgroup memory limits. Inactive file cache counts as available memory."""
    total, available = machine
    for group in _groups(root, "memory"):
        limits = [_number(group / name) for name in ("memory.max", "memory.high", "memory.limit_in_bytes")]
        limit = min((each for each in limits if each is not None), default=None)
        used = _number(group / "memory.current") or _number(group / "memory.usage_in_bytes") or 0
        if limit is not None and limit < machine.total:
            total = min(total, limit)
            available = min(available, max(0, limit - used + _cache_bytes(group)))
    return Memory(total, min(total, available))


def limit_processors(count: int, root: Path = Path("/")) -> int:
    """Return `count`, capped by this process's CPU quota. The quota is rounded up to whole processors."""
    for group in _groups(root, "cpu"):
        quota = _number(group / "cpu.cfs_quota_us")
        period = _number(group / "cpu.cfs_period_us")
        words = _read(group / "cpu.max").split()
        if len(words) == 2 and all(word.isdecimal() for word in words):
            quota = int(words[0])
            period = int(words[1])
        if quota and period:
            count = min(count, -(-quota // period))
    return count


def _groups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the directory of this process's cgroup, and then the directories of its ancestors."""
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        top = root / "sys/fs/cgroup"
        if controllers:
            if controller not in controllers.split(","):
                continue
            top /= controller
        group = top / path.lstrip("/")
        if not group.is_dir():  # in a container, `path` may be a host path that is not mounted here
            group = top
        yield group
        while group != top:
            group = group.parent
            yield group


def _cache_bytes(group: Path) -> int:
    """The size of the inactive file cache, which the kernel reclaims first."""
    stats = dict(line.split(" ", 1) for line in _read(group / "memory.stat").splitlines() if " " in line)
    return int(stats.get("total_inactive_file") or stats.get("inactive_file") or 0)


def _number(file: Path) -> int | None:
    """Return the number in a cgroup file, or None if the file is missing or sets no limit."""
    text = _read(file).strip()
    return int(text) if text.isdecimal() else None


def _read(file: Path) -> str:
    try:
        return file.read_text("ascii", "replace")
    except OSError:  # the cgroup does not have the controller that provides this file
        return ""
