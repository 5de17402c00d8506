"""The real entry points on simulated macOS and Windows."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from shoal_host.local.cluster_layout import free_port
from tests.support.fixtures.cli import COMMANDS
from tests.support.processes.other_systems import SHOAL, SYSTEMS, OtherSystem
from tests.support.processes.shoald import clean_environ, shoald_arguments

pytestmark = pytest.mark.slow

ALL_HELP = """
import sys
from shoal_host.cli import main
for line in sys.argv[1:]:
    sys.argv[1:] = [*line.split(), "--help"]
    try:
        main()
    except SystemExit as exit:
        assert not exit.code, line
"""
APPEND = """
import shoal.sync
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
with shoal.sync.%s as store:
    store.streams.append("a", %s, [shoal.NewEvent("t", {})])
"""


@pytest.fixture(params=SYSTEMS)
def system(request, tmp_path: Path, tmp_path_factory, monkeypatch) -> OtherSystem:
    monkeypatch.chdir(tmp_path)
    return OtherSystem(request.param, tmp_path_factory.mktemp("system"))


@contextmanager
def running(*arguments: str, environ: dict[str, str], until: str) -> Iterator[None]:
    """Start Python and wait for a text in its output. After the block, SIGTERM must end it cleanly."""
    command = [sys.executable, *arguments]
    with subprocess.Popen(command, env=environ, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        try:
            assert any(until.encode() in line for line in process.stdout)
            yield
        finally:
            process.terminate()
            process.communicate()
    assert process.returncode == 0


@pytest.fixture
def node(system: OtherSystem, tmp_path: Path) -> Iterator[str]:
    """The URL of a node on Linux."""
    listen = f"127.0.0.1:{free_port()}"
    system.environ["SHOAL_URL"] = f"http://{listen}"
    with running(*shoald_arguments(tmp_path / "node", listen, ()), environ=clean_environ(), until="ready"):
        yield f"http://{listen}"


def test_every_command_shows_its_help(system: OtherSystem) -> None:
    assert system.python("-c", ALL_HELP, *map(" ".join, COMMANDS)).count("Usage:") == len(COMMANDS)


def test_events_are_written_read_exported_and_backed_up(system: OtherSystem, node: str) -> None:
    Path("backups").mkdir()
    system.python("-c", APPEND % (f"connect({node!r})", "shoal.ANY_VERSION"))
    system.shoal("backup backups")
    system.shoal('append a t {"c":1,"room":"台所"}')
    assert system.shoal("read a").endswith('{"c":1,"room":"台所"}\n')
    for line in (
        "status",
        f"lab --url {node} --yes --minutes 0.05",
        "series a c",
        "export a.jsonl",
        "import a.jsonl",
        "backup a.shoal",
        "backup backups",
    ):
        system.shoal(line)
    for backup in ("a.shoal", "backups"):
        assert "is intact" in system.shoal(f"verify {backup}")
    with running(*SHOAL, "subscribe", "reader", "a", environ=system.environ, until="台所"):
        pass


def test_keys_and_a_store_in_memory_need_no_node(system: OtherSystem) -> None:
    for line in ("keys init keys", "ca init --cluster-id reef", "ca issue barn --to tls"):
        system.shoal(line)
    system.python("-c", APPEND % ("Store(lambda: MemoryStore('main', FakeClock()))", "shoal.ANY_VERSION"))


@pytest.mark.parametrize("system", ["macOS"], indirect=True)
def test_macos_keeps_a_store_and_runs_a_node(system: OtherSystem) -> None:
    for expected in ("shoal.ANY_VERSION", 0):
        system.python("-c", APPEND % ("open()", expected))
    listen = f"127.0.0.1:{free_port()}"
    with running(*SHOAL, "up", "--agent", "--listen", listen, environ=system.environ, until=listen):
        assert "a@1" in system.shoal(f"read a --url http://{listen}")


@pytest.mark.parametrize(
    ("system", "arguments"),
    [
        *(
            ("macOS", f"shoal_host.cli {line}")
            for line in ("service install --root .", "image build --board rpi4", "qemu run", "lab", "bench")
        ),
        ("Windows", "shoal_host.cli up"),
        ("Windows", "shoal_host.cli restore . --data-dir new"),
        ("Windows", "shoal"),
    ],
    indirect=["system"],
)
def test_what_needs_linux_says_so_in_one_line_and_changes_nothing(
    system: OtherSystem, arguments: str
) -> None:
    (line,) = system.python("-m", *arguments.split(), code=2).splitlines()
    assert "needs Linux" in line
    assert not any(Path().iterdir())


@pytest.mark.parametrize("system", ["Windows"], indirect=True)
def test_windows_refuses_to_open_a_data_directory(system: OtherSystem) -> None:
    assert "needs Linux or macOS" in system.python("-c", APPEND % ("open()", 0), code=1)
    assert not any(Path().iterdir())
