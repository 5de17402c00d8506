"""Boards on the loopback network, each with an address, a serial number and a card of its own."""

from __future__ import annotations

import json
import shutil
import ssl
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from tests.support.released.build import environ_of

PATIENCE_S = 45
REUSE_S = 2
"""How long requests share a connection. A handshake for every poll would be a fifth of a test's work."""

# All boards are one machine, so each `shoald` reads its serial number below a root directory of its own.
_SHOALD = """
import pathlib, runpy, sys
from shoal.system.hardware import read_serials
read_serials.__defaults__ = (pathlib.Path(sys.argv.pop(1)),)
runpy.run_module("shoal", run_name="__main__")
"""


class NotYet(AssertionError):
    """A condition does not hold, but may do so in a moment."""


def expect(condition: object, otherwise: object) -> None:
    """Like `assert`, for a condition that `eventually_sync` waits for."""
    if not condition:
        raise NotYet(otherwise)


@dataclass
class Board:
    """A board and the `shoald` on it. `name` is the node id in the keys on its card."""

    name: str
    home: Path
    host: str
    port: int
    peer_port: int
    release: Path | None = None
    trusts: Path | None = None
    """The authority that signed the board's certificate, if the cluster's `ca.pem` no longer has it."""
    token: str = ""
    """A token that the board accepts, if it does not know the cluster's present one."""
    process: subprocess.Popen[bytes] | None = field(default=None, repr=False)
    _connection: HTTPSConnection | None = field(default=None, repr=False)
    _connected_s: float = field(default=0.0, repr=False)

    @property
    def url(self) -> str:
        return f"https://{self.host}:{self.port}"

    @property
    def peer(self) -> str:
        return f"{self.host}:{self.peer_port}"

    @property
    def card(self) -> Path:
        return self.home / "card"

    @property
    def data(self) -> Path:
        return self.card / "data"

    @property
    def tls(self) -> Path:
        return self.card / "tls"

    @property
    def log(self) -> str:
        """The output of the processes that have run with the present data."""
        path = self.card / "log"
        return path.read_text("utf-8", "replace") if path.exists() else ""

    @property
    def runs(self) -> bool:
        return self.process is not None

    def launch(self, options: Sequence[str], settings: Mapping[str, str]) -> None:
        """Start `shoald` without waiting for it."""
        assert self.process is None, f"{self.name} runs already"
        serial = self.home / "proc/device-tree/serial-number"
        serial.parent.mkdir(parents=True, exist_ok=True)
        serial.write_text(self.host)
        self.card.mkdir(exist_ok=True)
        command = [sys.executable, "-c", _SHOALD, self.home, "--data-dir", self.data, "--tls-dir", self.tls]
        command += ["--listen", f"{self.host}:{self.port}", "--peer-listen", self.peer, *options]
        with (self.card / "log").open("ab") as log:
            self.process = subprocess.Popen(
                command, stdout=log, stderr=log, env={**environ_of(self.release), **settings}
            )

    def stop(self) -> None:
        """Stop `shoald` with SIGTERM."""
        self.disconnect()
        self.process.terminate()
        code = self.process.wait(PATIENCE_S)
        self.process = None
        assert code == 0, self.log

    def kill(self) -> None:
        """Kill `shoald`, if it runs."""
        self.disconnect()
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def wipe(self) -> None:
        """Remove the data, and keep the keys."""
        assert self.process is None, f"{self.name} still runs"
        shutil.rmtree(self.data)
        (self.card / "log").unlink()

    def insert(self, card: Path) -> None:
        """Replace the card with a copy of `card`."""
        assert self.process is None, f"{self.name} still runs"
        replace_directory(self.card, card)

    def get(self, path: str, token: str, ca_file: Path) -> tuple[int, Any]:
        """Return the status and the JSON of a response. Raises NotYet if the node does not respond."""
        assert self.process.poll() is None, f"{self.name} has ended:\n{self.log}"
        if self._connection is None or time.monotonic() - self._connected_s > REUSE_S:
            self.disconnect()
            context = ssl.create_default_context(cafile=self.trusts or ca_file)
            self._connection = HTTPSConnection(self.host, self.port, timeout=PATIENCE_S, context=context)
            self._connected_s = time.monotonic()
        try:
            self._connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
            response = self._connection.getresponse()
            return response.status, json.loads(response.read())
        except (OSError, HTTPException) as error:
            self._connection.close()  # The next request connects again.
            raise NotYet(f"{self.name} does not respond: {error}") from error

    def disconnect(self) -> None:
        """Make the next request verify the board's certificate again."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def replace_directory(directory: Path, source: Path) -> None:
    """Make `directory` a copy of `source`."""
    if directory.exists():
        shutil.rmtree(directory)
    shutil.copytree(source, directory)
