"""In a container, the limits of the cgroup replace the memory and processor count of the machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.http import board_health
from shoal.system.cgroups import Memory, limit_memory, limit_processors

GB = 10**9
MACHINE = Memory(8 * GB, 6 * GB)


def machine(root: Path, own_groups: str, files: dict[str, str]) -> Path:
    """Builds a root directory with the kernel's files. `files` are relative to /sys/fs/cgroup."""
    shown = {"proc/self/cgroup": own_groups} | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in shown.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def test_the_limits_of_cgroup_v2_are_read(tmp_path: Path) -> None:
    root = machine(
        tmp_path,
        "0::/\n",
        {
            "memory.max": f"{GB}\n",
            "memory.current": f"{GB // 2}\n",
            "memory.stat": f"anon 5\ninactive_file {GB // 10}\n",
            "cpu.max": "150000 100000\n",
        },
    )
    assert limit_memory(MACHINE, root) == (GB, GB // 2 + GB // 10)
    assert limit_processors(4, root) == 2


def test_the_limits_of_cgroup_v1_are_read_although_its_path_is_that_of_the_host(tmp_path: Path) -> None:
    root = machine(
        tmp_path,
        "5:cpu,cpuacct:/docker/1f\n3:memory:/docker/1f\n0::/docker/1f\n",
        {
            "memory/memory.limit_in_bytes": f"{GB}\n",
            "memory/memory.usage_in_bytes": f"{GB}\n",
            "memory/memory.stat": "inactive_file 1\ntotal_inactive_file 7\n",
            "cpu/cpu.cfs_quota_us": "50000\n",
            "cpu/cpu.cfs_period_us": "100000\n",
        },
    )
    assert limit_memory(MACHINE, root) == (GB, 7)
    assert limit_processors(4, root) == 1


def test_a_parents_limit_counts_also_where_the_group_itself_has_none(tmp_path: Path) -> None:
    root = machine(
        tmp_path,
        "0::/shoal.slice/shoald.service\n",
        {
            "shoal.slice/memory.high": f"{2 * GB}\n",
            "shoal.slice/memory.current": f"{GB}\n",
            "shoal.slice/shoald.service/memory.max": "max\n",
            "shoal.slice/shoald.service/cpu.max": "max 100000\n",
        },
    )
    assert limit_memory(MACHINE, root) == (2 * GB, GB)
    assert limit_processors(4, root) == 4


@pytest.mark.parametrize("limit", ["max", "9223372036854771712", str(9 * GB)])
def test_without_a_limit_the_machine_counts(tmp_path: Path, limit: str) -> None:
    root = machine(tmp_path, "0::/\n", {"memory.max": limit, "memory.current": f"{5 * GB}"})
    assert limit_memory(MACHINE, root) == MACHINE
    assert limit_memory(MACHINE, tmp_path / "nowhere") == MACHINE
    assert limit_processors(4, tmp_path / "nowhere") == 4


def test_health_is_evaluated_against_the_cgroup_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(board_health, "limit_memory", lambda _: Memory(GB, GB // 10))
    memory = board_health.read_health(tmp_path, 0).memory
    assert (memory.total_bytes, memory.available_bytes, memory.level) == (GB, GB // 10, "critical")
