"""Real `shoald` processes, alone or as a cluster, for tests that have no event loop."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.request import Request, urlopen

from shoal_host.local.cluster_layout import Place, free_ports, issue_identities, shoald_options
from tests.support.processes.shoald import clean_environ


class Board:
    """A `shoald` process."""

    def __init__(self, place: Place, places: list[Place]) -> None:
        self.name, self.url, self.data_dir = place.node_id, place.url, place.data_dir
        self._options = shoald_options(place, places)

    def start(self) -> None:
        command = (sys.executable, "-m", "shoal", *self._options)
        self.process = subprocess.Popen(
            command, env=clean_environ() | {"SHOAL_DISCOVERY_DEVICE_PORT": "0"}, stdout=subprocess.PIPE
        )
        assert b"ready" in self.process.stdout.readline()

    def kill(self) -> None:
        with self.process:
            self.process.kill()

    def call(self, method: str, path: str, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = Request(self.url + path, data, {"Content-Type": "application/json"}, method=method)  # noqa: S310 - our board
        with urlopen(request) as answer:  # noqa: S310 - our board
            return json.loads(answer.read() or "null")


@contextmanager
def running(directory: Path, *names: str) -> Iterator[list[Board]]:
    """One board, or a cluster."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * len(names))]
    keys = issue_identities(directory / "tls", names)
    places = [Place(name, addresses.pop(), addresses.pop(), directory / name, keys[name]) for name in names]
    boards = [Board(place, places) for place in places]
    with ExitStack() as stack:
        for board in boards:
            stack.callback(board.kill)
            board.start()
        yield boards
