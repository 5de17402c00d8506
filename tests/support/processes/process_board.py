"""Simulates a board by running real processes in a temporary root directory.

A thread stands in for the boot script and init. When run as a program, this module starts the real board agent with a
fake update engine. The agent then confirms updates without the usual delay.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

import msgspec

from shoal.firmware.blocks import CardFile
from shoal.firmware.bundle import read_bundle
from shoal.firmware.environment import decode_environment
from shoal.firmware.status import CrashNote, ServiceStatus
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal_device import repair
from shoal_device.board_agent import BoardAgent
from shoal_device.monitor import Settings
from shoal_device.paths import BoardPaths
from shoal_device.slots.u_boot import UBootSelector
from shoal_device.updates import updater
from shoal_device.updates.engine import SignedBundle
from shoal_device.updates.service import UpdateService
from shoal_host.image.sources import SOURCES
from shoal_host.local.cluster_layout import Place, cluster_options, shoald_arguments
from tests.support import ROOT
from tests.support.fakes.fake_engine import FakeEngine
from tests.support.fixtures.board_files import board_paths, publish
from tests.support.fixtures.firmware import LAYOUT, RELEASE
from tests.support.processes.shoald import clean_environ, free_port


class ProcessBoard:
    """A simulated board that boots again whenever it stops, as long as `may_boot` is set.

    `boots` lists the time and firmware version of each boot. Two firmware versions are special: "broken" crashes at
    boot, and "storeless" waits for repair. `programs` maps each firmware version to the status that the user's program
    has under it.
    """

    def __init__(self, place: Place, places: list[Place], version: str) -> None:
        self.name, self.url, self.repair_port = place.node_id, place.url, free_port()
        self.paths = board_paths(place.data_dir.parents[1])
        self.boots: list[tuple[float, str]] = []
        self.may_boot, self.is_down, self._off = threading.Event(), threading.Event(), threading.Event()
        self._shoald = shoald_arguments(place.data_dir, place.listen, cluster_options(place, places))
        self._crashes = ()
        self.programs: dict[str, ServiceStatus] = {}
        for file in (self.paths.card, self.paths.layout):
            file.parent.mkdir(parents=True)
        self.paths.layout.write_bytes((SOURCES / "layout.toml").read_bytes())
        with self.paths.card.open("wb") as card:
            card.truncate(LAYOUT.data.offset)
        self._card = CardFile(self.paths.card)
        FakeEngine(self._card, LAYOUT, {}).flash(version, "A")

    def power_on(self, token: str) -> None:
        self._off.clear()
        self.may_boot.set()
        self._thread = threading.Thread(target=self._boot_repeatedly, args=(token,))
        self._thread.start()

    def power_off(self) -> None:
        self._off.set()
        self.may_boot.set()
        self._thread.join()

    def _boot_repeatedly(self, token: str) -> None:
        while self.may_boot.wait() and not self._off.is_set():
            self.is_down.clear()
            selector, block = UBootSelector(self._card, LAYOUT), LAYOUT.blocks["environment"]
            variables = decode_environment(self._card.read(block.offset, block.size)) or {}
            slot = variables.get("BOOT_TRY", selector.preferred())
            # Clears BOOT_TRY, so new firmware gets only one trial boot.
            selector.confirm(selector.preferred())
            version = FakeEngine(self._card, LAYOUT, {}).version_in(slot)
            self.boots.append((time.monotonic(), version))
            if version == "broken":
                self._crashes += (
                    CrashNote("The store ended.", version, slot, len(self.boots), 1, "Oops\x1b[2J"),
                )
            else:
                self._run(slot, version, token)
                self.is_down.set()

    def _run(self, slot: str, version: str, token: str) -> None:
        paths, works = self.paths, version != "storeless"
        paths.reboot_request.unlink(missing_ok=True)
        release = msgspec.structs.replace(RELEASE, version=version, feature_level=LATEST_LEVEL)
        identity = {"name": self.name, "release": release, "slot": slot, "boot_id": str(uuid.uuid4())}
        services = {"store": ServiceStatus(2, 1, None)}
        if version in self.programs:
            services["app"] = self.programs[version]
        publish(
            paths, **identity, services=services, crashes=self._crashes, store_ready=works, repair=not works
        )
        programs = [
            (
                ("-m", __name__, paths.root, self.name, str(self.repair_port)),
                {"SHOAL_URL": self.url, "SHOAL_TOKEN": token},
            )
        ]
        if works:
            programs.append((self._shoald, {"SHOAL_AGENT_SOCKET": str(paths.agent_socket)}))
        with ExitStack() as stack:
            processes = [
                stack.enter_context(
                    subprocess.Popen((sys.executable, *arguments), cwd=ROOT, env=clean_environ() | environ)
                )
                for arguments, environ in programs
            ]
            while not paths.reboot_request.exists() and not self._off.wait(0.05):
                pass
            processes[0].kill()
            if works and not self._off.is_set():
                processes[-1].terminate()
            else:
                processes[-1].kill()


class TrustingEngine(FakeEngine):
    def verify(self, bundle: Path) -> SignedBundle:
        found = read_bundle(bundle)
        return SignedBundle(found.compatible, found.version, found.feature_level)


def run_agent(root: str, name: str, repair_port: str) -> None:
    updater.STEADY_S, repair.REPAIR_PORT = 0, int(repair_port)
    # GIVE_UP_S is measured from boot, so add the test machine's uptime.
    updater.GIVE_UP_S += time.monotonic()
    paths, listener = BoardPaths(Path(root)), socket.socket(socket.AF_UNIX)
    paths.agent_socket.unlink(missing_ok=True)
    listener.bind(str(paths.agent_socket))
    updates = UpdateService(paths, lambda layout: TrustingEngine(CardFile(paths.card), layout, {}))
    asyncio.run(BoardAgent(paths, Settings(name, 60), updates).run(listener))


if __name__ == "__main__":
    run_agent(*sys.argv[1:])
