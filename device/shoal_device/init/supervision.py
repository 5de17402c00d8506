"""The main loop of init."""

from __future__ import annotations

import os
import selectors
import signal
import socket
import subprocess
import time
from typing import Final

import msgspec

from shoal.firmware.status import CrashNote, DataState, SystemStatus
from shoal.system.durable import write_durably
from shoal_device.init.boot import Boot
from shoal_device.init.broker import Broker
from shoal_device.init.clock_floor import SAVE_EVERY_S, save_time
from shoal_device.init.data_partition import state_of
from shoal_device.init.health import Heartbeat, StoreHealth, failed_trial
from shoal_device.init.network import addresses, connection_problem, expected_interfaces, network_services
from shoal_device.init.processes import STOP_S, Processes, Service
from shoal_device.init.programs import Programs
from shoal_device.logs import log_tail
from shoal_device.paths import APP_USER, STORE_USER

NETWORK_GRACE_S: Final = 60  # counts from the boot, or from the loss of a connection


class Supervision:
    """Runs a board's services after `Boot.prepare` has finished."""

    def __init__(self, boot: Boot) -> None:
        paths = boot.paths
        now_s = time.monotonic()
        self._boot = boot
        self._selector = selectors.DefaultSelector()
        self._processes = Processes(paths, self._selector, self._clean_up)
        self._programs = Programs(paths, boot.settings, boot.client, boot.problems)
        self._broker = Broker(paths, boot.settings, boot.problems)
        self._heartbeat = Heartbeat(boot.settings.watchdog_s, now_s)
        self._health = StoreHealth(paths, boot.release, boot.slot, self._heartbeat, boot.notes, boot.problems)
        self._time_saved_s = now_s
        self._connected_s = dict.fromkeys(expected_interfaces(boot.settings), now_s)
        """For each pattern of interface names, the last time at which a matching interface had an address."""
        # Assume that the firmware is an unconfirmed update. `_check_trial` checks this assumption only after a failure.
        self._on_trial = True
        self._status: SystemStatus | None = None
        self._addresses: list[str] = []
        self._notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._notifications.bind(str(paths.notify_socket))
        os.chown(paths.notify_socket, STORE_USER, STORE_USER)
        self._selector.register(self._notifications, selectors.EVENT_READ, self._receive_heartbeat)

    def step(self) -> bool:
        """Run one iteration of the loop, which takes a second. Returns False if the board must be reset."""
        now_s = time.monotonic()
        data = state_of(self._boot.paths.data)
        self._processes.reconcile(self._wanted(), now_s)
        self._processes.reap_orphans()
        action = self._health.check(self._processes.status().get("store"), data, now_s, time.time())
        if action == "restart-store":
            self._processes.send("store", signal.SIGKILL)
        self._check_network(now_s)
        self._broker.check(self._processes.status())
        self._check_trial(now_s, data)
        with self._boot.problems.trying("publish its status"):
            self._publish(data)
        if now_s - self._time_saved_s > SAVE_EVERY_S:
            self._save_time()
        self._poll(1.0)
        return action != "reset-board"

    def stop(self) -> None:
        """Stop the store's clients, then the store, and finally the network.

        The network stops last because the store needs it to transfer the leadership.
        """
        wanted = self._wanted()
        for group in ({"app", "agent"}, {"store"}, set(wanted)):
            wanted = {name: service for name, service in wanted.items() if name not in group}
            deadline_s = time.monotonic() + STOP_S + 2
            while group & self._processes.status().keys() and time.monotonic() < deadline_s:
                self._processes.reconcile(wanted, time.monotonic())
                self._poll(0.05)
        self._save_time()

    def _wanted(self) -> dict[str, Service]:
        network = network_services(self._boot.paths, self._boot.settings)
        return network | self._programs.services() | self._broker.services()

    def _clean_up(self, service: Service) -> None:
        """Kill any processes that the user's program left behind, so that two copies never drive the same hardware."""
        if service.user == APP_USER:
            # The process id -1 means every process that the sender may signal, here all those of the program's user.
            with self._boot.problems.trying("end the processes of the program"):
                subprocess.run(
                    ("/bin/sh", "-c", "kill -KILL -1"), user=APP_USER, capture_output=True, check=False
                )

    def _poll(self, seconds: float) -> None:
        deadline_s = time.monotonic() + seconds
        while (left_s := deadline_s - time.monotonic()) > 0:
            for key, _ in self._selector.select(left_s):
                # Each pipe and socket was registered with the function that reads it.
                key.data()

    def _receive_heartbeat(self) -> None:
        was_ready = self._heartbeat.ready_since_s is not None
        self._heartbeat.receive(self._notifications.recv(4096), time.monotonic())
        if self._heartbeat.ready_since_s is not None and not was_ready:
            self._boot.log(f"READY after {time.monotonic():.1f} s: {self._heartbeat.status}")

    def _check_network(self, now_s: float) -> None:
        paths = self._boot.paths
        problems = self._boot.problems
        found = addresses(paths)
        if found and found != self._addresses:
            self._boot.log(f"{self._boot.settings.node_id} has the address {', '.join(found)}")
        self._addresses = found
        for pattern in self._connected_s:
            if addresses(paths, pattern):
                self._connected_s[pattern] = now_s
            overdue = now_s - self._connected_s[pattern] > NETWORK_GRACE_S
            problems.report(f"network {pattern}", connection_problem(paths, pattern) if overdue else None)

    def _check_trial(self, now_s: float, data: DataState) -> None:
        boot = self._boot
        failed = failed_trial(self._processes.status(), now_s) if self._on_trial else None
        if failed is None:
            return
        self._on_trial = boot.is_on_trial()
        if self._on_trial:
            boot.log(f"{failed.reason} The board falls back to the previous version.")
            log = log_tail(boot.paths, failed.service)
            with boot.problems.trying("write its crash notes"):
                boot.notes.add(
                    CrashNote(
                        failed.reason,
                        boot.release.version,
                        boot.slot,
                        int(time.time()),
                        int(now_s),
                        log,
                        data,
                    )
                )
            boot.paths.reboot_request.touch()

    def _save_time(self) -> None:
        self._time_saved_s = time.monotonic()
        with self._boot.problems.trying("save the time"):
            save_time(time.time(), self._boot.paths.saved_time)

    def _publish(self, data: DataState) -> None:
        boot = self._boot
        status = SystemStatus(
            name=boot.settings.node_id,
            release=boot.release,
            slot=boot.slot,
            boot_id=boot.boot_id,
            data=data,
            store_ready=self._heartbeat.ready_since_s is not None,
            repair=self._health.repair,
            problems=boot.problems.all(),
            services=self._processes.status(),
            crashes=boot.notes.notes,
            addresses=tuple(self._addresses),
        )
        if status != self._status:
            write_durably(boot.paths.status, msgspec.json.encode(status))
            self._status = status
