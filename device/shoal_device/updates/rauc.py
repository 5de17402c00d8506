"""Installs firmware updates on real boards, using RAUC.

RAUC and the D-Bus daemon that it needs are started on demand, to save memory. Only root can use that bus.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from jeepney import (
    DBusAddress,
    DBusErrorResponse,
    MatchRule,
    Message,
    Properties,
    message_bus,
    new_method_call,
)
from jeepney.io.blocking import DBusConnection, open_dbus_connection
from jeepney.wrappers import unwrap_msg

from shoal.errors import InvalidRequest
from shoal.firmware.bundle import read_bundle
from shoal.firmware.layout import SECTOR, Layout, Slot
from shoal_device.updates.engine import SignedBundle

_NAME: Final = "de.pengutronix.rauc"
_INSTALLER: Final = DBusAddress("/", _NAME, f"{_NAME}.Installer")
_KEYRING: Final = Path("/etc/rauc/keyring.pem")
_MOUNTED_BUNDLE: Final = Path("/run/rauc/bundle")
_TIMEOUT_S: Final = 120
_WRITE_S: Final = 3600


class RaucEngine:
    """An `UpdateEngine` that starts RAUC for each call."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout

    def check(self) -> None:
        if b"BEGIN CERTIFICATE" not in _KEYRING.read_bytes():
            raise OSError(f"{_KEYRING} has no certificate")
        with _service() as bus:
            _call(bus, Properties(_INSTALLER).get("Compatible"))

    def verify(self, bundle: Path) -> SignedBundle:
        with _service() as bus:
            try:
                compatible, version = _call(bus, new_method_call(_INSTALLER, "Info", "s", (str(bundle),)))
                return SignedBundle(compatible, version, read_bundle(bundle).feature_level)
            except DBusErrorResponse as error:
                raise InvalidRequest(
                    "the bundle is incomplete, or its signature is not trusted by this board. Sign it with the keys "
                    "that the board's image was built with; `shoal device logs agent` has the details"
                ) from error
            except ValueError as error:
                raise InvalidRequest(f"the bundle was not made by `shoal image bundle`: {error}") from error

    def write(self, bundle: Path, slot: Slot, progress: Callable[[int], None]) -> None:
        if _MOUNTED_BUNDLE.is_mount():  # left mounted because RAUC was killed during an earlier installation
            subprocess.call(("/bin/umount", _MOUNTED_BUNDLE))
        total = sum(image.size for image in read_bundle(bundle).images)
        before = self._written(slot)
        completed = MatchRule(type="signal", interface=_INSTALLER.interface, member="Completed")
        with _service() as bus, bus.filter(completed) as signals:
            _call(bus, message_bus.AddMatch(completed))
            _call(bus, new_method_call(_INSTALLER, "InstallBundle", "sa{sv}", (str(bundle), {})))
            for _ in range(_WRITE_S):
                try:
                    (result,) = bus.recv_until_filtered(signals, timeout=1).body
                except TimeoutError:
                    # This call fails if the RAUC service has exited.
                    _call(bus, Properties(_INSTALLER).get("Operation"))
                    # Count the bytes written, because RAUC's own progress stalls while it copies an image.
                    progress(min(99, 100 * (self._written(slot) - before) // total))
                    continue
                if result != 0:
                    ((_, reason),) = _call(bus, Properties(_INSTALLER).get("LastError"))
                    raise OSError(reason)
                return
            raise TimeoutError("RAUC did not finish within an hour")

    def _written(self, slot: Slot) -> int:
        """Return how many bytes the kernel has written to the partitions of `slot` since boot."""
        names = (
            Path(each.device).resolve().name for each in (self._layout.boot(slot), self._layout.root(slot))
        )
        # The seventh field of `stat` counts the sectors written.
        return (
            sum(int(Path(f"/sys/class/block/{name}/stat").read_text().split()[6]) for name in names) * SECTOR
        )


def _call(bus: DBusConnection, message: Message) -> Any:
    return unwrap_msg(bus.send_and_get_reply(message, timeout=_TIMEOUT_S))


@contextmanager
def _service() -> Iterator[DBusConnection]:
    """Start a private D-Bus and RAUC, and yield a connection. Startup failures and D-Bus errors raise OSError."""
    with ExitStack() as stack:
        command = (
            "/usr/bin/dbus-daemon",
            "--config-file=/etc/rauc/bus.conf",
            "--print-address",
            "--nosyslog",
        )
        daemon = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(daemon.kill)
        address = daemon.stdout.readline().strip() if daemon.stdout else ""
        if not address:
            raise OSError("D-Bus did not start")
        env = os.environ | {"DBUS_SYSTEM_BUS_ADDRESS": address}
        rauc = stack.enter_context(subprocess.Popen(("/usr/bin/rauc", "service"), env=env))
        stack.callback(rauc.kill)
        try:
            bus = stack.enter_context(open_dbus_connection(address, auth_timeout=_TIMEOUT_S))
            deadline_s = time.monotonic() + _TIMEOUT_S
            while not _call(bus, message_bus.NameHasOwner(_NAME))[0]:
                if rauc.poll() is not None or time.monotonic() > deadline_s:
                    raise OSError("RAUC does not start")
                time.sleep(0.1)
            yield bus
        except DBusErrorResponse as error:
            raise OSError(f"RAUC failed: {error}") from error
