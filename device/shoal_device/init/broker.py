"""Runs Mosquitto on a board whose settings have an MQTT password."""

from __future__ import annotations

import hashlib
import os
from base64 import b64encode
from collections.abc import Mapping
from typing import Final

from shoal.firmware.provisioning import MQTT_PORT, MQTT_USER, Provisioning
from shoal.firmware.status import ServiceStatus
from shoal_device.init.problems import Problems
from shoal_device.init.processes import Service
from shoal_device.logs import log_tail
from shoal_device.paths import BROKER_USER, BoardPaths

_SETTINGS: Final = (
    f"listener {MQTT_PORT}",
    "allow_anonymous false",
    # Most sensors publish at QoS 0. Without this setting, Mosquitto would drop their messages while the store is
    # disconnected.
    "upgrade_outgoing_qos true",
    "max_queued_messages 100000",
    "persistence true",
    "autosave_interval 60",
    # Limit memory use: the MQTT broker and the store may have only 512 MB of RAM between them.
    "max_queued_bytes 16777216",
    "max_packet_size 4194304",
    "max_connections 512",
    "memory_limit 134217728",
    "set_tcp_nodelay true",
    # Do not enable the log type `information`: it logs a line each time the broker saves its database.
    "log_type error",
    "log_type warning",
    "log_type notice",
)
_HASH_ROUNDS: Final = 101  # the default of mosquitto_passwd
_UNREADABLE: Final = "Error: Couldn't open database."


class Broker:
    """Configures the board's MQTT broker, if it has one, and reports the broker's problems."""

    def __init__(self, paths: BoardPaths, settings: Provisioning, problems: Problems) -> None:
        self._paths = paths
        self._problems = problems
        self._services: dict[str, Service] = {}
        if settings.mqtt_password is None:
            return
        with problems.trying("configure its MQTT broker"):
            self._services["broker"] = self._configure(settings.mqtt_password)
        # If `broker_data` cannot be created, the broker still runs, but keeps its queued messages only in memory.
        with problems.trying("save the messages that wait at its MQTT broker"):
            paths.broker_data.mkdir(0o700, exist_ok=True)
            if paths.broker_data.stat().st_uid != BROKER_USER:
                os.chown(paths.broker_data, BROKER_USER, BROKER_USER)

    def services(self) -> dict[str, Service]:
        """Return the MQTT broker's service by name. The dict is empty if the board runs no broker."""
        return self._services

    def check(self, services: Mapping[str, ServiceStatus]) -> None:
        """Report a problem if the MQTT broker has stopped, or if its messages are not being stored.

        If the broker has stopped because its database is damaged, move that database aside.
        """
        if (broker := services.get("broker")) is None:
            return
        stopped = f"The MQTT broker has stopped ({broker.last_exit}). See `shoal device logs broker`."
        self._problems.report("broker", stopped if broker.pid is None else None)
        with self._problems.trying("check its MQTT broker"):
            file = self._paths.broker_problem
            self._problems.report("broker input", (file.read_text() or None) if file.exists() else None)
            if broker.pid is None:
                self._move_damaged_database()

    def _configure(self, password: str) -> Service:
        passwords = self._paths.run / "mosquitto.passwords"
        config = self._paths.run / "mosquitto.conf"
        salt = os.urandom(12)
        hashed = hashlib.pbkdf2_hmac("sha512", password.encode(), salt, _HASH_ROUNDS)
        passwords.touch(0o600)
        # In Mosquitto's password file, `$7$` stands for PBKDF2 with SHA-512.
        passwords.write_text(
            f"{MQTT_USER}:$7${_HASH_ROUNDS}${b64encode(salt).decode()}${b64encode(hashed).decode()}\n"
        )
        os.chown(passwords, BROKER_USER, BROKER_USER)
        lines = (*_SETTINGS, f"password_file {passwords}", f"persistence_location {self._paths.broker_data}/")
        config.write_text("".join(f"{line}\n" for line in lines))
        return Service(("mosquitto", "-c", str(config)), user=BROKER_USER, oom_score=750)

    def _move_damaged_database(self) -> None:
        """Move a damaged Mosquitto database aside, because Mosquitto cannot start while the file is there."""
        database = self._paths.broker_data / "mosquitto.db"
        # Check only the broker's latest run. The log ends with two lines: the broker's last message, and init's note
        # that it exited.
        last_lines = log_tail(self._paths, "broker").splitlines()[-2:]
        if database.exists() and any(line.endswith(_UNREADABLE) for line in last_lines):
            moved = database.replace(database.with_suffix(".damaged"))
            self._problems.report(
                "broker database",
                f"The MQTT broker could not read its saved messages, and continues without them. They are in {moved}.",
            )
