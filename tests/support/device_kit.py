"""The files of a board below a temporary root."""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_args

import msgspec

from shoal.firmware.layout import Slot
from shoal.firmware.release import Release
from shoal.firmware.status import ServiceStatus, SystemStatus
from shoal_device.paths import BoardPaths


def board_paths(root: Path) -> BoardPaths:
    paths = BoardPaths(root)
    for directory in (paths.run, paths.apps, paths.store, paths.keys, paths.system):
        directory.mkdir(parents=True)
    paths.store_config.write_text('listen = "127.0.0.1:4589"\n')
    publish(paths)
    return paths


def publish(paths: BoardPaths, **changes: Any) -> SystemStatus:
    """Write the status as the first process does."""
    healthy = SystemStatus(
        "barn",
        Release("rpi4", "1.0", 0, "u-boot", 1),
        get_args(Slot)[0],
        "boot",
        "ok",
        store_ready=True,
        repair=False,
        problems=(),
        services={"store": ServiceStatus(2, 1, None)},
        crashes=(),
    )
    status = msgspec.structs.replace(healthy, **changes)
    (paths.run / "next").write_bytes(msgspec.json.encode(status))
    (paths.run / "next").replace(paths.status)
    return status
