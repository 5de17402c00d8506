"""Finds the settings of the node that a data directory belongs to. Under `sudo`, a command lacks the service's."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from shoal.__main__ import read_config
from shoal.base.installation import Installation
from shoal.config import Config
from shoal.errors import ShoalError
from shoal_host.local.service import DATA_DIR, System, installed_config


def settings_of(
    data_dir: Path, config_file: str | None = None, root: Path = Path("/")
) -> tuple[Config, Installation]:
    """Return the settings and the installation of the node in `data_dir`. Raises ConfigError."""
    config = read_config({"config": config_file, "data_dir": str(data_dir)}, os.environ)
    # There is no service, or only root may read its settings and its data.
    with suppress(ShoalError, OSError):
        service = installed_config(System(root, running=False))
        if service.data_dir.samefile(data_dir):
            own = DATA_DIR / service.backup_dir if service.backup_dir else None
            return replace(config, backup_dir=config.backup_dir or own), "service"
    return config, "plain"
