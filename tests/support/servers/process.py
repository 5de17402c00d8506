"""A server process with a temporary directory, which tests can kill and start again."""

from __future__ import annotations

import atexit
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from tests.support.waiting import eventually_sync

START_TIMEOUT_S = 90


class ServerProcess:
    """Runs one server. It is killed, and its directory is removed, when the tests end or `close` is called."""

    def __init__(self, name: str) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix=f"shoal-{name}-"))
        self.log = self.directory / "log"
        self.process: subprocess.Popen[bytes] | None = None
        self.options: dict[str, Any] = {"cwd": self.directory}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            user = pwd.getpwnam("nobody")
            os.chown(self.directory, user.pw_uid, user.pw_gid)
            self.options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
        atexit.register(self.close)

    def launch(self, command: list[str], is_ready: Callable[[], bool]) -> None:
        """Start the server, and wait until it accepts requests."""
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, **self.options)
        try:
            eventually_sync(
                lambda: self.process.poll() is not None or is_ready(),
                timeout_s=START_TIMEOUT_S,
                details=self.log.read_text,
            )
            assert self.process.returncode is None, (
                f"{command[0]} did not start:\n{self.log.read_text()[-2000:]}"
            )
        except AssertionError:
            self.kill()
            raise

    def kill(self) -> None:
        """End the server and its child processes with SIGKILL."""
        if self.process is None:
            return
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGSTOP)  # Pause the server, so that it starts no new children.
            children = psutil.Process(self.process.pid).children(recursive=True)
            for child in children:
                with suppress(psutil.NoSuchProcess):
                    child.kill()
            # Wait until the children are dead. They remain as zombies, because their paused parent cannot reap them.
            while any(child.is_running() and child.status() != psutil.STATUS_ZOMBIE for child in children):
                time.sleep(0.005)
            self.process.kill()
        self.process.wait()
        self.process = None

    def close(self) -> None:
        """Kill the server and remove its files."""
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)
        atexit.unregister(self.close)
