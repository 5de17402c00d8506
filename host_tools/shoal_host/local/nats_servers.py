"""Runs NATS servers with JetStream on loopback, and kills, pauses and restarts them on request."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import cache
from http.client import HTTPConnection, HTTPException
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Self

import psutil

from shoal.errors import ConfigError, Unavailable
from shoal_host.local.children import tied_to_parent
from shoal_host.local.cluster_layout import NATS_DIR, Place, free_ports, jetstream_options

_OLDEST: Final = (2, 14, 3)
"""The oldest version of `nats-server` that is accepted."""
_READY_S: Final = 60.0
_STOP_S: Final = 10.0
_POLL_S: Final = 0.02
_LAST_LINES: Final = 10


@cache
def find_server() -> str | None:
    """Return the first `nats-server` that is new enough, from the PATH or from beside this Python."""
    for directory in (*os.get_exec_path(), str(Path(sys.executable).parent)):
        program = str(Path(directory, "nats-server").absolute())
        with suppress(OSError, subprocess.SubprocessError):
            printed = subprocess.check_output([program, "--version"], timeout=_STOP_S)
            found = re.search(rb"(\d+)\.(\d+)\.(\d+)", printed)
            if found and tuple(map(int, found.groups())) >= _OLDEST:
                return program
    return None


def require_server() -> str:
    """Return the path of `nats-server`. Raises ConfigError."""
    if (program := find_server()) is None:
        raise ConfigError(
            "nats-server",
            f"version {'.'.join(map(str, _OLDEST))} or later is not on the PATH; "
            "install it from https://github.com/nats-io/nats-server/releases",
        )
    return program


class NatsServer:
    """One server. Its ports and its files stay the same when it is restarted."""

    def __init__(self, name: str, directory: Path, ports: list[int]) -> None:
        self.name = name
        self.directory = directory
        self.log = directory / "log"
        self.port, self.route_port, self.monitor_port = ports
        self.url = f"nats://127.0.0.1:{self.port}"
        self.monitor_url = f"http://127.0.0.1:{self.monitor_port}"
        self.settings = ""
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def running(self) -> bool:
        """Whether the process exists. A paused server counts as running."""
        return self.process is not None and self.process.poll() is None

    def fields(self) -> dict[str, object]:
        """Return the fields that `shoal up --json` prints for this server."""
        pid = self.process and self.process.pid
        return {"id": self.name, "url": self.url, "pid": pid, "data_dir": str(self.directory)}

    def start(self) -> None:
        """Start the server if it is not running, without waiting. The server exits when the calling thread ends."""
        if self.running:
            return
        command = tied_to_parent(require_server(), "--config", "server.conf", "--store_dir", "store")
        try:
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self.directory / "server.conf").write_text(
                f"server_name: {self.name}\nlisten: 127.0.0.1:{self.port}\n"
                f"http: 127.0.0.1:{self.monitor_port}\n{self.settings}\n"
            )
        except OSError as error:
            raise ConfigError(
                "--data-dir",
                f"{self.directory} cannot be written: {error.strerror}; choose another directory",
            ) from error
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                command,
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def pause(self) -> None:
        """Freeze the server with SIGSTOP. Its connections stay open."""
        self._signal(signal.SIGSTOP)
        # On a busy machine, the server's other threads keep serving until one of them has taken the signal.
        while self.process is not None and self.process.poll() is None and not _is_frozen(self.process.pid):
            time.sleep(_POLL_S)

    def resume(self) -> None:
        """Let a paused server continue."""
        self._signal(signal.SIGCONT)

    def kill(self) -> None:
        """Send SIGKILL, and wait until the server has exited."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def stop(self) -> None:
        """Send SIGTERM, then SIGKILL if the server does not exit in time."""
        self.resume()
        self._signal(signal.SIGTERM)
        if self.process is not None:
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(_STOP_S)
        self.kill()

    def monitor(self, path: str) -> dict[str, Any]:
        """Return a page of the monitoring port, such as `/jsz`. The result is empty if the server does not respond."""
        try:
            with closing(HTTPConnection("127.0.0.1", self.monitor_port, timeout=1)) as connection:
                connection.request("GET", path)
                return dict(json.load(connection.getresponse()))
        except (OSError, HTTPException, ValueError):
            return {}

    def describe_exit(self) -> str:
        """Return a message that reports the server's exit, with the end of its log."""
        lines = self.log.read_text("utf-8", "replace").splitlines()[-_LAST_LINES:]
        return "\n  ".join((f"NATS server {self.name} ended; its last output:", *lines))

    def _signal(self, number: signal.Signals) -> None:
        if self.process is not None:
            self.process.send_signal(number)


def _is_frozen(pid: int) -> bool:
    return psutil.Process(pid).status() == psutil.STATUS_STOPPED


class NatsServers:
    """One NATS server, or a cluster of several, with files below `directory`. All calls block.

    `jetstream` is the body of the `jetstream { }` block in each server's configuration. `settings` holds extra
    configuration lines.
    """

    def __init__(
        self, directory: Path, count: int = 3, *, jetstream: str = "sync_interval: always", settings: str = ""
    ) -> None:
        ports = free_ports(3 * count)
        self.servers = [
            NatsServer(f"s{n + 1}", directory / f"s{n + 1}", ports[n::count]) for n in range(count)
        ]
        self.urls = [server.url for server in self.servers]
        routes = ", ".join(f"nats://127.0.0.1:{server.route_port}" for server in self.servers)
        for server in self.servers:
            cluster = f"cluster {{ name: local, listen: 127.0.0.1:{server.route_port}, routes: [{routes}] }}"
            server.settings = "\n".join(
                (f"jetstream {{ {jetstream} }}", cluster if count > 1 else "", settings)
            )

    @classmethod
    def for_nodes(cls, data_dir: Path) -> Self:
        """Return three servers for the nodes below `data_dir`. Raises ConfigError if NATS or its client is missing."""
        # The import raises ConfigError if the NATS client is not installed.
        import_module("shoal.jetstream")
        require_server()
        return cls(data_dir / NATS_DIR)

    def __enter__(self) -> Self:
        """Start the servers, and wait until they are ready. Raises ConfigError or Unavailable."""
        try:
            self.start()
            self.wait_ready()
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        """Kill the servers."""
        self.kill()

    @property
    def options(self) -> list[str]:
        """The options of `shoald` and `shoal restore` that name these servers, and show that they sync each write."""
        monitors = ",".join(server.monitor_url for server in self.servers)
        return ["--nats", ",".join(self.urls), "--nats-monitor", monitors]

    def node_options(self, place: Place, places: Sequence[Place]) -> list[str]:
        """Return the `shoald` options that connect a node to these NATS servers."""
        return jetstream_options(self.options, place, places)

    def start(self) -> None:
        """Start the servers that are not running, and return at once. Raises ConfigError."""
        for server in self.servers:
            server.start()

    def ready(self) -> bool:
        """Whether every server is healthy and its streams are up to date. Raises Unavailable if one has exited."""
        for server in self.servers:
            if not server.running:
                raise Unavailable(server.describe_exit())
        return all(server.monitor("/healthz").get("status") == "ok" for server in self.servers)

    def wait_ready(self) -> None:
        """Wait until `ready` is true. Raises Unavailable."""
        deadline = time.monotonic() + _READY_S
        while not self.ready():
            if time.monotonic() > deadline:
                raise Unavailable(f"NATS was not ready within {_READY_S:g} s; see {self.servers[0].log}")
            time.sleep(_POLL_S)

    def stream_leader(self, stream: str) -> NatsServer | None:
        """Return the server that says that it leads `stream`, if there is one."""
        for server in self.servers:
            for account in server.monitor("/jsz?streams=true").get("account_details", ()):
                for found in account.get("stream_detail", ()):
                    if found["name"] == stream and found.get("cluster", {}).get("leader") == server.name:
                        return server
        return None

    def stop(self) -> None:
        """Stop all servers gracefully."""
        for server in self.servers:
            server.stop()

    def kill(self) -> None:
        """Kill all servers."""
        for server in self.servers:
            server.kill()
