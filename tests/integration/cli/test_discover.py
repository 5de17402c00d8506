"""Tests that `shoal discover` finds nodes that run on the loopback interface."""

from __future__ import annotations

import asyncio
import json
import socket
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result

from shoal.cluster.discovery.beacon import Beacon
from shoal.cluster.discovery.discovery import Discovery
from shoal.config import load
from shoal.testing.clock import FakeClock
from tests.support.fixtures.cli import run

pytestmark = pytest.mark.slow

SECRET = "correct horse battery"
ADDRESS = "239.255.77.3"


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> int:
    """A free port, which is also set in the environment as the discovery port."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        found: int = probe.getsockname()[1]
    for name, value in (("PORT", str(found)), ("MULTICAST_ADDR", ADDRESS), ("INTERVAL_MS", "100")):
        monkeypatch.setenv(f"SHOAL_DISCOVERY_{name}", value)
    return found


async def discover(*arguments: str, nodes: tuple[Beacon, ...], port: int) -> Result:
    """Runs the command on another thread while the nodes send beacons."""
    values: dict[str, Any] = {"mode": "cluster", "discovery.secret": SECRET, "data_dir": "no-such-directory"}
    values |= {"discovery.port": port, "discovery.multicast_addr": ADDRESS, "discovery.interval_ms": 100}
    speaking = [
        asyncio.create_task(Discovery(load(values, {}, None), own, SECRET.encode(), FakeClock()).run())
        for own in nodes
    ]
    try:
        return await asyncio.to_thread(run, "discover", *arguments)
    finally:
        for task in speaking:
            task.cancel()
        await asyncio.gather(*speaking, return_exceptions=True)


BEACONS = (
    Beacon("reef", "b", ("10.0.0.2:4590",), 1, 0),
    Beacon("reef", "a", ("10.0.0.1:4590",), 1, 0),
    Beacon("", "new", ("10.0.0.3:4590",), 1, 0),
)


async def test_nodes_are_shown_by_cluster(port: int, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(SECRET)
    secret = ("--secret-file", str(tmp_path / "secret"))
    result = await discover(*secret, "--for", "2", "--json", nodes=BEACONS, port=port)
    assert (result.exit_code, result.stderr) == (0, "")
    assert json.loads(result.stdout) == {
        "clusters": [
            {
                "cluster_id": "",
                "boards": [{"node_id": "new", "addresses": ["10.0.0.3:4590"], "method": "multicast"}],
            },
            {
                "cluster_id": "reef",
                "boards": [
                    {"node_id": "a", "addresses": ["10.0.0.1:4590"], "method": "multicast"},
                    {"node_id": "b", "addresses": ["10.0.0.2:4590"], "method": "multicast"},
                ],
            },
        ],
        "addresses": [],
    }
    result = await discover(*secret, "--for", "2", nodes=BEACONS, port=port)
    assert result.stdout.splitlines() == [
        "cluster\tboard\taddresses\tmethod",
        "none yet\tnew\t10.0.0.3:4590\tmulticast",
        "reef\ta\t10.0.0.1:4590\tmulticast",
        "reef\tb\t10.0.0.2:4590\tmulticast",
    ]


async def test_dns_discovery_gives_addresses_without_names(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOAL_DISCOVERY_K8S_SERVICE", "localhost")
    monkeypatch.setenv("SHOAL_PEER_LISTEN", "0.0.0.0:4590")
    result = await discover("--discovery", "k8s", "--for", "0.5", "--json", nodes=(), port=port)
    document = json.loads(result.stdout)
    assert document["clusters"] == []
    assert "127.0.0.1:4590" in document["addresses"]


async def test_finding_no_node_prints_a_note(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOAL_DISCOVERY_SECRET", "another secret of us")
    result = await discover("--for", "0.3", nodes=BEACONS, port=port)
    assert (result.exit_code, result.stdout) == (0, "")
    assert "no node was found in 0.3 s by multicast" in result.stderr


@pytest.mark.parametrize(("arguments", "code"), [((), 0), (("--discovery", "multicast"), 2)])
def test_without_a_secret_discovery_uses_mdns(
    monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...], code: int
) -> None:
    """Listening is faked, because real mDNS would send packets to this machine's network."""
    methods: list[tuple[str, ...]] = []

    async def listen(settings: Any, _secret: bytes, _duration_s: float) -> tuple[list[Any], list[str]]:
        methods.append(settings.discovery.methods)
        return [], []

    monkeypatch.setattr("shoal_host.commands.boards.discover.listen", listen)
    result = run("discover", *arguments)
    assert (result.exit_code, "--secret-file FILE" in result.stderr) == (code, code == 0)
    assert methods == ([("mdns",)] if code == 0 else [])
