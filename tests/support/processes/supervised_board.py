"""A board whose agent, store and salvage are real processes, started by init's own `Programs` and `Processes`.

Its node is a cluster of one, as on every card. The root is a temporary directory, and all ports are free ones.
"""

from __future__ import annotations

import dataclasses
import json
import selectors
import signal
import socket
import sys
import threading
import time
from pathlib import Path

from shoal.firmware.provisioning import Provisioning
from shoal.security.certificates import make_ca
from shoal.security.identity import issue
from shoal.security.tokens import TokenFile
from shoal_device.init.health import Heartbeat
from shoal_device.init.problems import Problems
from shoal_device.init.processes import Processes, Service
from shoal_device.init.programs import Programs
from shoal_device.logs import log_tail
from shoal_host.local.cluster_layout import free_ports
from tests.support import ROOT
from tests.support.fixtures.board_files import board_paths, publish
from tests.support.processes import process_board

NODE_ID, CLUSTER_ID = "barn", "farm"


class SupervisedBoard:
    """`power_on` boots the board, and `power_off` kills all its processes at once."""

    def __init__(self, root: Path) -> None:
        self.paths = paths = board_paths(root)
        port, peer_port, self._repair_port = free_ports(3)
        self.url, self.repair_url = (f"http://127.0.0.1:{each}" for each in (port, self._repair_port))
        issue(make_ca(CLUSTER_ID), NODE_ID, paths.keys)
        self.token = TokenFile(paths.store).add("admin")
        settings = {
            "data_dir": str(paths.store),
            "listen": f"127.0.0.1:{port}",
            "peer_listen": f"127.0.0.1:{peer_port}",
            "mode": "cluster",
            "node_id": NODE_ID,
            "cluster_id": CLUSTER_ID,
            "tls_dir": str(paths.keys),
            "discovery.methods": ["static"],
            "discovery.device_port": 0,
            "storage.segment_bytes": 2**20,
            "storage.reserve_bytes": 2**20,
        }
        paths.store_config.write_text(
            "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
        )
        self._off = threading.Event()
        self._thread: threading.Thread | None = None
        self.store_ready = False

    def power_on(self) -> None:
        self._off.clear()
        for in_ram in (self.paths.notify_socket, self.paths.salvage_progress):
            in_ram.unlink(missing_ok=True)
        publish(self.paths, services={}, store_ready=False)
        self._thread = threading.Thread(target=self._supervise)
        self._thread.start()

    def power_off(self) -> None:
        self._off.set()
        if self._thread is not None:
            self._thread.join()
        self.store_ready = False

    def logs(self) -> str:
        return "\n".join(log_tail(self.paths, name) for name in ("store", "agent", "salvage"))

    def _adapted(self, name: str, service: Service) -> Service:
        """Run a service as this user, and give the agent a free repair port."""
        agent = (
            sys.executable,
            "-m",
            process_board.__name__,
            str(self.paths.root),
            NODE_ID,
            str(self._repair_port),
        )
        command = agent if name == "agent" else service.command
        return dataclasses.replace(service, command=command, user=None, directory=ROOT, oom_score=0)

    def _supervise(self) -> None:
        programs = Programs(self.paths, Provisioning(NODE_ID), {"SHOAL_URL": self.url}, Problems(print))
        heartbeat = Heartbeat(120, 0)
        with (
            selectors.DefaultSelector() as selector,
            socket.socket(type=socket.SOCK_DGRAM, family=socket.AF_UNIX) as notes,
        ):
            notes.bind(str(self.paths.notify_socket))
            selector.register(notes, selectors.EVENT_READ, lambda: heartbeat.receive(notes.recv(4096), 0))
            processes = Processes(self.paths, selector)
            while not self._off.is_set():
                wanted = {name: self._adapted(name, each) for name, each in programs.services().items()}
                processes.reconcile(wanted, time.monotonic())
                services = processes.status()
                store = services.get("store")
                if store is None or store.pid is None:
                    heartbeat.ended(0)
                ready = heartbeat.ready_since_s is not None
                # A real board opens its repair port only a minute after its store has failed.
                failing = store is None or (store.last_exit is not None and not ready)
                publish(self.paths, services=services, store_ready=ready, repair=failing)
                self.store_ready = ready
                _collect(selector)
            for name in processes.status():
                processes.send(name, signal.SIGKILL)
            while processes.status() or len(selector.get_map()) > 1:
                processes.reconcile({}, time.monotonic())
                _collect(selector)


def _collect(selector: selectors.BaseSelector) -> None:
    for key, _ in selector.select(0.1):
        key.data()
