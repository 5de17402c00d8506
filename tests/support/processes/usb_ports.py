"""Plugs USB devices into a running emulator, through QEMU's machine protocol."""

from __future__ import annotations

import json
import socket
from itertools import count
from pathlib import Path
from typing import Any

from shoal_host.local.cluster_layout import free_ports


class UsbPorts:
    """Start the emulator with `arguments`. A stick is an image file, whose stem is its serial number by default."""

    def __init__(self) -> None:
        (self._port,) = free_ports(1)
        self._numbers = count()
        self.arguments = ["-device", "qemu-xhci", "-qmp", f"tcp:127.0.0.1:{self._port},server=on,wait=off"]

    def plug(self, stick: Path, serial: str = "") -> None:
        name, drive = stick.stem, f"drive{next(self._numbers)}"
        self._ask(
            "blockdev-add", {"driver": "file", "node-name": drive, "locking": "off", "filename": str(stick)}
        )
        self._ask(
            "device_add", {"driver": "usb-storage", "id": name, "drive": drive, "serial": serial or name}
        )

    def pull(self, stick: Path) -> None:
        self._ask("device_del", {"id": stick.stem})

    def _ask(self, command: str, arguments: dict[str, Any]) -> None:
        with (
            socket.create_connection(("127.0.0.1", self._port), 60) as connection,
            connection.makefile() as lines,
        ):
            for request in ({"execute": "qmp_capabilities"}, {"execute": command, "arguments": arguments}):
                connection.sendall(json.dumps(request).encode())
                reply = next(each for each in map(json.loads, lines) if each.keys() & {"return", "error"})
                assert "return" in reply, reply
