"""A PostgreSQL server for tests. All methods block."""

from __future__ import annotations

import functools
import itertools
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from shoal_host.local.cluster_layout import free_port
from tests.support.servers.process import ServerProcess

USER = "ada"
PASSWORD = "s3cret-of-ada"
# The last word of postmaster.pid is one of these once the server accepts connections.
READY = (["ready"], ["standby"])


def _programs() -> Path:
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        pytest.skip("POSTGRESQL IS NOT TESTED: install Debian's postgresql")
    return Path(initdb).resolve().parent


class Postgresql(ServerProcess):
    """A running PostgreSQL server. Its superuser is `USER`, who must give `PASSWORD` on TCP connections."""

    def __init__(self) -> None:
        self.programs = _programs()
        super().__init__("postgresql")
        self.port = free_port()
        self.data = self.directory / "data"
        self._numbers = itertools.count()
        initdb = [str(self.programs / "initdb"), "--no-sync", "--no-locale", "--encoding=UTF8", "-U", USER]
        initdb += ["--auth-local=trust", "--auth-host=scram-sha-256", str(self.data)]
        subprocess.run(initdb, check=True, stdout=subprocess.DEVNULL, **self.options)
        self.start()
        self.sql(f"ALTER USER {USER} PASSWORD '{PASSWORD}'")

    def start(self) -> None:
        """Start the server again after `kill`, with its data and its port."""
        pid_file = self.data / "postmaster.pid"
        pid_file.unlink(missing_ok=True)
        command = [str(self.programs / "postgres"), "-D", str(self.data), "-h", "127.0.0.1"]
        # -F turns off fsync, which is safe because tests only kill the process. Use mmap for shared memory, so that a
        # killed server leaves nothing in /dev/shm.
        command += ["-p", str(self.port), "-k", str(self.directory), "-F", "--shared_buffers=16MB"]
        command += ["--dynamic_shared_memory_type=mmap"]
        self.launch(command, lambda: pid_file.exists() and pid_file.read_text().split()[-1:] in READY)

    def close(self) -> None:
        """Stop the server, so that it releases its shared memory, and remove its files."""
        if self.process is not None:
            self.process.send_signal(signal.SIGQUIT)
            self.process.wait()
        super().close()

    def sql(self, statement: str, database: str = "postgres") -> list[str]:
        """Run SQL as the superuser. Return a line for each row, with `|` between the columns."""
        command = [str(self.programs / "psql"), "-XAtq", "-v", "ON_ERROR_STOP=1", "-h", str(self.directory)]
        command += ["-p", str(self.port), "-U", USER, "-d", database, "-c", statement]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()

    def new_database(self) -> str:
        """Create an empty database, and return its name."""
        name = f"db{next(self._numbers)}"
        self.sql(f"CREATE DATABASE {name}")
        return name

    def url(self, database: str, user: str = USER, password: str = PASSWORD) -> str:
        """Return the URL of a database, for an output or for asyncpg."""
        return f"postgresql://{user}:{password}@127.0.0.1:{self.port}/{database}"


@functools.cache
def shared_postgresql() -> Postgresql:
    """Return the one server of this test process. A test that kills it must start it again."""
    return Postgresql()
