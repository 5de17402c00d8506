"""The node on this machine, which is either the installed service or one that its owner starts. All calls block."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from shoal.__main__ import read_config
from shoal.base.portable.machine import require_posix
from shoal.config import Config
from shoal.errors import InvalidRequest
from shoal.security.served_files import ServedFiles
from shoal.server.member_settings import SECRET_FILE, SETTINGS_FILE
from shoal.system.durable import write_durably
from shoal_host.local.data_dir import in_use, refuse_cluster
from shoal_host.local.service import AGENT, DATA_DIR, NODE, System, installed_config, plan_install, system_at
from shoal_host.local.service_python import this_installation
from shoal_host.terminal.exits import USAGE, Failure
from shoal_host.terminal.output import note


@dataclass(frozen=True)
class Board:
    """A node's data directory, and the system whose service runs the node, if one does."""

    data_dir: Path
    system: System | None = None

    def config(self) -> Config:
        """Return the node's settings. Without a service, the options of its command line are unknown."""
        if self.system is None:
            return read_config({"data_dir": str(self.data_dir)}, os.environ)
        return installed_config(self.system)

    def served_certificate(self) -> Path | None:
        """Return the file with the node's HTTPS certificate, if its settings name one."""
        config = self.config()
        if not (config.http.tls_cert and config.http.tls_key):
            return None
        served = ServedFiles(config.http.tls_cert, config.http.tls_key, config.tls_dir).choose()[0]
        return DATA_DIR / served if self.system else served

    def stop(self) -> None:
        """Stop the service, if there is one."""
        if self.system is not None:
            self.system.command("systemctl", "stop", NODE, AGENT).apply()

    def restart(self) -> None:
        """Start the node with its present settings, or ask the owner to."""
        if self.system is None:
            action = "stop the node and start it again" if in_use(self.data_dir) else "start the node"
            note(
                f"now {action}, with your usual options: shoald --data-dir {shlex.quote(str(self.data_dir))}"
            )
            return
        note("restarting the service")
        for step in plan_install(self.system, this_installation(), None).steps:
            step.apply()


def find_board(data_dir: Path | None) -> Board:
    """Return the node in `data_dir`, or else the service. Raises Failure, ConfigError."""
    require_posix("a member of a cluster")
    if data_dir is not None:
        refuse_cluster(data_dir)
        board = Board(data_dir)
    else:
        try:
            system = system_at(Path("/"), dry_run=False)
            board = Board(installed_config(system).data_dir, system)
        except (Failure, InvalidRequest) as error:
            raise Failure(f"{error}. For a node without a service, pass --data-dir", USAGE) from error
    if board.config().mode == "jetstream":
        raise Failure("nodes on JetStream need no invitation: start each with the same --nats", USAGE)
    return board


def write_settings(directory: Path, settings: Mapping[str, Any], secret: bytes) -> None:
    """Store the defaults of a member, and the secret for discovery unless that is empty."""
    if secret:
        write_durably(directory / SECRET_FILE, secret)
    write_durably(directory / SETTINGS_FILE, msgspec.json.format(msgspec.json.encode(settings)) + b"\n")
