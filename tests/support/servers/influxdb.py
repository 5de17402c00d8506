"""An InfluxDB 1 server for tests. All methods block."""

from __future__ import annotations

import base64
import functools
import http.client
import itertools
import json
import shutil
from contextlib import closing
from typing import Any
from urllib.parse import urlencode

import pytest

from shoal_host.local.cluster_layout import free_ports
from tests.support.servers.process import ServerProcess

USER = "ada"
PASSWORD = "s3cret-of-ada"

CONFIGURATION = """
reporting-enabled = false
bind-address = "127.0.0.1:{backup_port}"
[meta]
dir = "meta"
[data]
dir = "data"
wal-dir = "wal"
query-log-enabled = false
[monitor]
store-enabled = false
[http]
bind-address = "127.0.0.1:{port}"
auth-enabled = true
log-enabled = false
"""


class Influxdb(ServerProcess):
    """A running InfluxDB server, whose admin account is `USER` with `PASSWORD`."""

    def __init__(self) -> None:
        self.program = shutil.which("influxd") or pytest.skip(
            "INFLUXDB IS NOT TESTED: install Debian's influxdb"
        )
        super().__init__("influxdb")
        self.port, backup_port = free_ports(2)
        self._numbers = itertools.count()
        (self.directory / "conf").write_text(CONFIGURATION.format(port=self.port, backup_port=backup_port))
        self.start()
        self.query(f"CREATE USER {USER} WITH PASSWORD '{PASSWORD}' WITH ALL PRIVILEGES")

    def start(self) -> None:
        """Start the server again after `kill`, with its data and its port."""
        self.launch([self.program, "-config", "conf"], self._is_ready)

    def _is_ready(self) -> bool:
        try:
            return self.request("GET", "/ping")[0] == 204
        except ConnectionError:
            return False

    def request(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """Send a request as the admin, and return the status and the body."""
        credentials = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request(method, path, body, {"Authorization": f"Basic {credentials}"})
            response = connection.getresponse()
            return response.status, response.read()

    def query(self, statement: str, database: str = "") -> list[dict[str, Any]]:
        """Run InfluxQL. Return the rows without their empty columns, with times in nanoseconds."""
        _, body = self.request("POST", "/query?" + urlencode({"q": statement, "db": database, "epoch": "ns"}))
        assert b'"error":' not in body, body
        return [
            {name: value for name, value in zip(series["columns"], row, strict=True) if value is not None}
            for series in json.loads(body)["results"][0].get("series", ())
            for row in series.get("values", ())
        ]

    def new_database(self) -> str:
        """Create an empty database, and return its name."""
        name = f"db{next(self._numbers)}"
        self.query(f"CREATE DATABASE {name}")
        return name

    def url(self, database: str, user: str = USER, password: str = PASSWORD) -> str:
        """Return the URL that an output connector uses to write to `database`."""
        return f"influxdb://{user}:{password}@127.0.0.1:{self.port}/{database}"


@functools.cache
def shared_influxdb() -> Influxdb:
    """Return the one server of this test process. A test that kills it must start it again."""
    return Influxdb()
