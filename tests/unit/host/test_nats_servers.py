"""Tests for starting local NATS servers, and for the directory checks of `shoal up --jetstream`."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from shoal.errors import ConfigError, Unavailable
from shoal_host.local.data_dir import refuse_cluster
from shoal_host.local.nats_servers import find_server, require_server
from tests.support.fixtures.cli import run
from tests.support.servers.nats import nats_servers


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Restrict the search for the NATS server program to two folders in `tmp_path`."""
    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "venv" / "python"))
    find_server.cache_clear()
    yield
    find_server.cache_clear()


def write(file: Path, text: str = "") -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    file.chmod(0o700)


@pytest.mark.usefixtures("programs")
@pytest.mark.parametrize(
    ("on_path", "chosen"),
    [("echo v2.14.3", "path"), ("echo v2.14.2", "venv"), ("echo v2.9.10", "venv"), ("exit 1", "venv")],
)
def test_the_server_on_the_path_is_taken_only_if_it_is_new_enough(tmp_path, on_path, chosen) -> None:
    write(tmp_path / "path" / "nats-server", f"#!/bin/sh\n{on_path}\n")
    write(tmp_path / "venv" / "nats-server", "#!/bin/sh\necho nats-server: v2.15.1\n")
    assert find_server() == str(tmp_path / chosen / "nats-server")


@pytest.mark.usefixtures("programs")
def test_without_a_server_the_error_names_the_releases_of_nats() -> None:
    with pytest.raises(ConfigError, match=r"2\.14\.3 or later .*nats-io/nats-server/releases"):
        require_server()


def test_a_server_syncs_and_keeps_its_files_in_a_directory_with_an_odd_name(tmp_path: Path) -> None:
    with nats_servers(tmp_path / 'a "b" $c') as nats:
        (server,) = nats.servers
        assert server.monitor("/varz")["jetstream"]["config"]["sync_always"]
        assert (server.directory / "store" / "jetstream").is_dir()
    assert not server.running


def test_a_server_that_cannot_start_is_reported_with_its_output(tmp_path: Path) -> None:
    nats = nats_servers(tmp_path, 3)
    with (
        socket.create_server(("127.0.0.1", nats.servers[1].monitor_port)),
        pytest.raises(Unavailable, match=r"(?s)s2 ended.*address already in use"),
        nats,
    ):
        pytest.fail("the servers were reported as ready")
    assert not any(server.running for server in nats.servers)


@pytest.mark.parametrize(
    ("existing", "options", "advice"),
    [
        ("nats/s1/server.conf", (), "add --jetstream"),
        ("nats/s1/server.conf", ("--nodes", "3"), "add --jetstream"),
        ("tls/n1/cert.pem", ("--jetstream",), "holds a cluster without JetStream"),
        ("db/CURRENT", ("--jetstream",), "holds a single node"),
    ],
)
def test_a_directory_of_another_mode_is_refused(tmp_path, existing, options, advice) -> None:
    write(tmp_path / existing)
    before = set(tmp_path.rglob("*"))
    result = run("up", "--data-dir", str(tmp_path), *options)
    assert result.exit_code == 2
    assert advice in result.stderr
    assert set(tmp_path.rglob("*")) == before


def test_commands_for_one_node_refuse_the_directory_of_the_whole_cluster(tmp_path: Path) -> None:
    write(tmp_path / "nats/s1/server.conf")
    (tmp_path / "n1").mkdir()
    with pytest.raises(ConfigError, match="name the directory of one"):
        refuse_cluster(tmp_path)
