"""The steps between the kernel's start and the first service. A failed step is reported and skipped."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable
from typing import Final

import msgspec

from shoal.firmware.blocks import CardFile, read_record
from shoal.firmware.layout import MIB, Slot, parse_layout
from shoal.firmware.provisioning import Provisioning
from shoal.firmware.release import Release
from shoal.firmware.status import CrashNote
from shoal.system.durable import write_durably
from shoal_device.init import data_partition, settings
from shoal_device.init.clock_floor import starting_time
from shoal_device.init.crash_notes import CrashNotes
from shoal_device.init.linux import Linux
from shoal_device.init.network import write_network_files
from shoal_device.init.problems import Problems
from shoal_device.paths import APP_USER, STORE_USER, BoardPaths
from shoal_device.slots.selector import SELECTORS

_SPARE: Final = "shoal.spare"
"""The kernel argument with which the boot script signals that the preferred firmware slot failed to boot."""
_PROVISION: Final = "Put the card into your computer and run `shoal provision`."


class Boot:
    """Runs the steps of one boot of a board.

    `prepare` loads the board's `settings` and its crash `notes`. If the store can start, `prepare` also sets `client`
    to the environment variables for connecting to the store.
    """

    def __init__(self, paths: BoardPaths, log: Callable[[str], None]) -> None:
        self.paths = paths
        self.log = log
        self.problems = Problems(log)
        self.release = msgspec.json.decode(paths.release.read_bytes(), type=Release)
        self._arguments = (paths.root / "proc/cmdline").read_text().split()
        self.slot: Slot = "B" if "rauc.slot=B" in self._arguments else "A"
        self.boot_id = (paths.root / "proc/sys/kernel/random/boot_id").read_text().strip()
        self.notes = CrashNotes(paths.system / "crash-notes.json")
        self.settings = Provisioning(self._hardware_name())
        self.client: dict[str, str] | None = None
        self._layout = parse_layout(paths.layout.read_bytes())
        self._card = CardFile(paths.card)
        self._selector = SELECTORS[self.release.selector](self._card, self._layout)

    def prepare(self) -> None:
        """Run all boot steps."""
        trying = self.problems.trying
        with trying("prepare its data partition", "Write the image to another card."):
            self._mount_data()
        with trying("set its clock"):
            if (
                time_s := starting_time(time.time(), self.release.built_s, self.paths.saved_time)
            ) is not None:
                time.clock_settime(time.CLOCK_REALTIME, time_s)
        if data_partition.state_of(self.paths.data) in {"ok", "full"}:
            with trying("create its directories"):
                self._make_directories()
            with trying("renew its random seed"):
                self._renew_seed()
        with trying("read its crash notes"):
            self.notes.load()
            self._note_kernel_crash()
        self._replace_broken_slot()
        self._provision()
        socket.sethostname(self.settings.node_id)
        with trying("set its time zone", _PROVISION):
            zone = self.paths.root / "usr/share/zoneinfo" / self.settings.time_zone
            (self.paths.run / "localtime").symlink_to(zone.resolve(strict=True))
        with trying("configure its network"):
            # Without a data partition, SSH's host key is kept in RAM and lasts only until the next boot.
            host_keys = self.paths.system if os.access(self.paths.system, os.W_OK) else self.paths.run
            (self.paths.run / "ssh").symlink_to(host_keys)
            write_network_files(self.paths, self.settings)

    def is_on_trial(self) -> bool:
        """Return whether the running firmware is still unconfirmed, so that a restart would roll it back."""
        return _SPARE not in self._arguments and not self._is_preferred()

    def _is_preferred(self) -> bool:
        preferred = self.slot
        with self.problems.trying("determine which slot is preferred"):
            preferred = self._selector.preferred()
        return preferred == self.slot

    def _replace_broken_slot(self) -> None:
        """If the preferred firmware slot failed to boot, make the running slot the preferred one for later boots."""
        if _SPARE in self._arguments and not self._is_preferred():
            self.problems.report(
                "slot", "The other slot is damaged, so this earlier version runs. Update the board."
            )
            with self.problems.trying("make this slot the preferred one"):
                self._selector.confirm(self.slot)

    def _hardware_name(self) -> str:
        """Return a default name for an unprovisioned board, based on its serial number or MAC address."""
        root = self.paths.root
        files = [*root.glob("proc/device-tree/serial-number"), *sorted(root.glob("sys/class/net/e*/address"))]
        number = "".join(filter(str.isalnum, files[0].read_text("ascii", "ignore"))) if files else ""
        return f"shoal-{number[-6:] or self.release.board}"

    def _mount_data(self) -> None:
        kernel = Linux(self.paths.card)
        size = self._card.size()
        if data_partition.format_once(self._card, size, self._layout, kernel):
            self.log(f"formatted the data partition, {(size - self._layout.data.offset) // MIB} MiB")
        data_partition.mount(self._layout.data, self.paths.data, kernel)

    def _make_directories(self) -> None:
        paths = self.paths
        for directory, user, mode in (
            (paths.system, 0, 0o700),
            (paths.store, STORE_USER, 0o700),
            (paths.keys, STORE_USER, 0o711),
            (paths.apps, 0, 0o755),
            (paths.app_data, APP_USER, 0o700),
        ):
            directory.mkdir(mode, exist_ok=True)
            if directory.stat().st_uid != user:
                os.chown(directory, user, user)
        # Make the new directories durable. The store syncs only the files inside its data directory.
        os.sync()

    def _renew_seed(self) -> None:
        """Feed the saved random seed to the kernel, and save a new seed.

        The seed is not credited as entropy, because cloned SD cards share the same seed.
        """
        seed = self.paths.system / "random-seed"
        if seed.exists():
            (self.paths.root / "dev/urandom").write_bytes(seed.read_bytes())
        write_durably(seed, os.urandom(64))

    def _note_kernel_crash(self) -> None:
        """Record a crash note if the kernel left panic messages in its reserved memory (ramoops)."""
        records = sorted(self.paths.root.glob("sys/fs/pstore/dmesg-*"))
        if records:
            log = records[0].read_text(errors="replace")[-2048:]
            self.notes.add(
                CrashNote("The kernel crashed.", self.release.version, self.slot, int(time.time()), 0, log)
            )
        for record in records:
            record.unlink()

    def _provision(self) -> None:
        trying = self.problems.trying
        found = None
        with trying("read its provisioning block", _PROVISION):
            found = read_record(self._card, self._layout.blocks["provisioning"], Provisioning)
        with trying("keep a copy of its settings"):
            if found is None:
                found = settings.saved_provisioning(self.paths)
            else:
                settings.save_provisioning(self.paths, found)
        if found is None:
            self.problems.report(
                "provisioning", f"The board has no name and no access token yet. {_PROVISION}"
            )
            return
        self.settings = found
        with trying("import its keys and tokens", _PROVISION):
            settings.move_credentials(self._card, self._layout, self.paths)
        with trying("configure the store"):
            self.client = settings.configure_store(self.paths, found)
