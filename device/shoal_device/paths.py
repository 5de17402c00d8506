"""The paths of a board's files. Init and the agent communicate through these files."""

from __future__ import annotations

from pathlib import Path
from typing import Final

STORE_USER: Final = 100
APP_USER: Final = 101
BROKER_USER: Final = 103
"""The user ids of the store, the user's program and the MQTT broker, from the image's /etc/passwd.

Each user's group has the same id.
"""


class BoardPaths:
    """The paths below `root`, which is `/` on a board."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.card = root / "dev/rootdisk"
        self.layout = root / "etc/shoal/layout.toml"
        self.release = root / "etc/shoal/release.json"

        self.data = root / "data"
        self.store = self.data / "store"
        self.keys = self.data / "keys"
        self.system = self.data / "system"
        self.backup_key = self.keys / "backup-key"
        self.broker_url = self.system / "broker-url"
        """The URL that the agent last gave to the input of the board's MQTT broker."""
        self.broker_converted = self.system / "broker-converted"
        """Exists once the agent has made that input exclude commands, or has found that its owner had changed it."""
        self.saved_time = self.system / "time"
        """The time that init last saved. A board whose clock is not set at boot continues from it."""
        self.update_record = self.system / "updates.json"
        self.disk_approval = self.system / "disk.json"
        """While this file exists, init gives the store the directories of the USB disk."""
        self.bundles = self.data / "bundles"
        self.apps = self.data / "apps"
        self.current_app = self.apps / "current"
        """A link to the directory of the user's program. When its target changes, the program is restarted."""
        self.app_data = self.data / "app-data"
        self.app_uploads = self.data / "app-uploads"
        self.broker_data = self.data / "broker"
        self.salvage = self.data / "salvage"
        self.salvage_order = self.salvage / "order.json"
        """While this file exists, init runs a salvage or a restore instead of the store."""
        self.salvage_result = self.salvage / "result.json"
        self.restore_result = self.salvage / "restored.json"
        self.salvage_backups = self.salvage / "backups"
        self.salvaged_store = self.salvage / "new"
        """Where a salvage or a restore builds the new data directory, which is then exchanged with `store`."""
        self.damaged_store = self.salvage / "damaged"
        """Where a salvage keeps the former data."""

        self.run = root / "run/shoal"
        self.status = self.run / "status.json"
        """The `SystemStatus`, which init writes and the agent reads."""
        self.store_config = self.run / "shoald.toml"
        self.notify_socket = self.run / "notify"
        self.agent_socket = self.run / "agent"
        self.broker_problem = self.run / "broker-problem"
        """The file in which the agent records why the store refused an input connector for the MQTT broker."""
        self.salvage_progress = self.run / "salvage.json"
        self.whole_disk = self.run / "private/disk"
        """Where a USB disk's whole file system is mounted temporarily. Only root can see it."""
        self.disk = self.run / "disk"
        """Where shoal's folder of the approved USB disk is mounted."""
        self.disk_backups = self.disk / "backups"
        self.disk_archive = self.disk / "archive"
        self.reboot_request = self.run / "reboot"
        """Creating this file makes init reboot the board, with the file's content as the reboot argument."""

    def before_restore(self, order_id: str) -> Path:
        """Return the directory in which a restore keeps the former data."""
        return self.salvage / f"before-restore-{order_id}"

    def logs(self, service: str) -> tuple[Path, Path]:
        """Return a service's previous and current log file. Both are on a RAM disk, to reduce SD card wear."""
        return self.run / f"log/{service}.1", self.run / f"log/{service}"
