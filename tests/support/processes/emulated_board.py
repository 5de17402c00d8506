"""Helpers that run a real firmware image in QEMU for the firmware tests."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

import shoal.sync
from shoal.errors import Unavailable
from shoal.firmware.blocks import CardFile, encode_record
from shoal.firmware.provisioning import Credentials, Provisioning
from shoal.firmware.status import REPAIR_PORT, SystemStatus
from shoal.security.tokens import make_token
from shoal_host.image.programs import run
from shoal_host.local.cluster_layout import free_ports
from shoal_host.qemu.cards import copy_to_card
from shoal_host.qemu.machine import Machine, virt_arguments
from tests.support.fixtures.firmware import LAYOUT
from tests.support.waiting import eventually_sync

PATIENCE_S = 300

patiently = partial(eventually_sync, timeout_s=PATIENCE_S, ignoring=Unavailable)
"""The settings for a whole machine, which takes minutes to boot and does not respond meanwhile."""


def shoal_command(*arguments: object, exit_code: int = 0, **options: Any) -> str:
    """Run `shoal`, and return its output, or its error if one is expected."""
    command = [Path(sys.executable).with_name("shoal"), *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == exit_code, done.stdout + done.stderr
    return done.stderr if exit_code else done.stdout


class EmulatedBoard:
    """An SD card image provisioned for an emulated board, with the token and SSH key to access that board."""

    def __init__(
        self, image: Path, directory: Path, backup_key: Any = msgspec.UNSET, **settings: Any
    ) -> None:
        self.card, self._key = directory / "card.img", directory / "ssh-key"
        self.token, kept = make_token("admin")
        self.ports = dict(zip((4589, REPAIR_PORT, 22), free_ports(3), strict=True))
        self.url = f"http://127.0.0.1:{self.ports[4589]}"
        self.ca_file: str | None = None
        self.messages: list[str] = []
        self._seen = 0
        copy_to_card(image, self.card)
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self._key)
        provisioning = Provisioning("barn", ssh_keys=(self._key.with_suffix(".pub").read_text(),), **settings)
        for name, record in (
            ("provisioning", provisioning),
            ("credentials", Credentials(tokens=(kept,), backup_key=backup_key)),
        ):
            CardFile(self.card).write(LAYOUT.blocks[name].offset, encode_record(record, LAYOUT.blocks[name]))

    def power_on(self, arguments: list[str] | None = None) -> None:
        self.messages, self._seen = [], 0
        self.machine = Machine(self.card, arguments or virt_arguments(self.card, 1, self.ports))

    def expect(self, text: str) -> str:
        """Wait for a new message on the console that contains `text`."""

        def find() -> str | None:
            self.messages += self.machine.new_messages()
            for message in self.messages[self._seen :]:
                self._seen += 1
                if text in message:
                    return message
            return None

        return patiently(find, details=lambda: self.machine.console.read_text(errors="replace")[-4000:])

    def connect(self, timeout_ms: int = 60_000):
        return shoal.sync.connect(self.url, token=self.token, ca_file=self.ca_file, timeout_ms=timeout_ms)

    def shoal(self, *arguments: object, **options: Any) -> str:
        trust = ("--ca-file", self.ca_file) if self.ca_file else ()
        return shoal_command(*arguments, "--url", self.url, "--token", self.token, *trust, **options)

    def ssh(self, command: str) -> str:
        """Run a command on the board over SSH. Fails if the board's host key has changed since the first call."""
        known = f"-oUserKnownHostsFile={self._key.with_name('known-hosts')}"
        options = ("-Fnone", "-oBatchMode=yes", "-oStrictHostKeyChecking=accept-new", known, "-i", self._key)
        return run("ssh", *options, "-p", self.ports[22], "root@127.0.0.1", command)

    def status(self) -> SystemStatus:
        return msgspec.json.decode(self.ssh("cat /run/shoal/status.json"), type=SystemStatus)
