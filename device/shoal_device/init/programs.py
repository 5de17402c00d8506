"""The main services of a board: the store, the agent and the user's program."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from shoal.firmware.provisioning import Provisioning
from shoal_device.init.problems import Problems
from shoal_device.init.processes import Service
from shoal_device.init.settings import ProgramTokens
from shoal_device.paths import APP_USER, STORE_USER, BoardPaths


class Programs:
    """Builds the `Service` descriptions of the store, the agent and the user's program.

    `client` holds the environment variables for connecting to the store, or is None if the store cannot be set up.
    """

    def __init__(
        self, paths: BoardPaths, settings: Provisioning, client: Mapping[str, str] | None, problems: Problems
    ) -> None:
        self._paths = paths
        self._settings = settings
        self._client = client
        self._problems = problems
        self._tokens = ProgramTokens(paths, settings.node_id)

    def services(self) -> dict[str, Service]:
        """The services that should run now. The agent always runs, because it reports the board's problems."""
        paths = self._paths
        settings = self._settings
        agent: tuple[str, ...] = (sys.executable, "-m", "shoal_device.board_agent", "--root", str(paths.root))
        agent += ("--node", settings.node_id, "--interval", str(settings.reading_interval_s))
        services = {"agent": Service(agent, oom_score=500)}
        if self._client is not None:
            # Unlike Path.exists, this does not raise if the card cannot be read.
            if os.path.exists(paths.salvage_order):  # noqa: PTH110
                services["salvage"] = self._salvage()
            else:
                services["store"] = self._store()
            with self._problems.trying("create access tokens for its programs"):
                env = {**self._client, "SHOAL_TOKEN": self._tokens.of("agent", "admin")}
                services["agent"] = Service(agent, env, oom_score=500)
                if paths.current_app.exists():
                    services["app"] = self._app(
                        {**self._client, "SHOAL_TOKEN": self._tokens.of("app", "append")}
                    )
        return services

    def _store(self) -> Service:
        env = {
            "NOTIFY_SOCKET": str(self._paths.notify_socket),
            "WATCHDOG_USEC": str(self._settings.watchdog_s * 1_000_000),
            "SHOAL_AGENT_SOCKET": str(self._paths.agent_socket),
        }
        if os.path.exists(self._paths.disk_approval):  # noqa: PTH110 - as above
            env["SHOAL_BACKUP_DIR"] = str(self._paths.disk_backups)
            if os.path.exists(self._paths.backup_key):  # noqa: PTH110 - a key that the node made would die with the card
                env["SHOAL_BACKUP_KEY_FILE"] = str(self._paths.backup_key)
            # The variable would replace the archives that the card's settings name.
            if not any(name.partition(".")[0] == "archives" for name in self._settings.shoald):
                env["SHOAL_ARCHIVES"] = f"usb={self._paths.disk_archive}"
        return Service(
            (sys.executable, "-m", "shoal", "--config", str(self._paths.store_config)), env, STORE_USER
        )

    def _salvage(self) -> Service:
        command = (sys.executable, "-m", "shoal_device.salvage.job", "--root", str(self._paths.root))
        # The usual temporary directory is in RAM, which is too small for the files that SQLite sorts in.
        return Service(command, {"TMPDIR": str(self._paths.salvage)}, oom_score=900)

    def _app(self, client: Mapping[str, str]) -> Service:
        directory = self._paths.current_app.resolve()
        executable = directory / "run"
        command = (str(executable),) if executable.is_file() else (sys.executable, str(directory / "main.py"))
        env = {
            "HOME": str(self._paths.app_data),
            # lgpio, which gpiozero uses, otherwise creates a pipe in the program's read-only directory.
            "LG_WD": str(self._paths.app_data),
            "PYTHONPATH": str(directory / ".packages"),
            "PYTHONUNBUFFERED": "1",
        }
        return Service(command, {**client, **env}, APP_USER, directory, oom_score=1000)
