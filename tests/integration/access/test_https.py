"""Tests that nodes serve HTTPS and renew certificates, and that clients report untrusted certificates."""

from __future__ import annotations

import asyncio
import re
import ssl
from functools import partial
from pathlib import Path

import pytest

import shoal
from shoal.client.retry import RetryPolicy
from shoal.errors import ConfigError, Unreachable
from shoal.http.tls import load_certificate
from shoal.security import key_watch
from shoal.security.authority import load_authority
from shoal.security.certificates import hosts_of
from shoal.security.identity import issue
from shoal_host.terminal.exits import advice
from tests.support.fixtures.cli import run
from tests.support.fixtures.enrolment import make_authority
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.fixtures.tokens import add

ONCE = RetryPolicy(attempts=1)


async def keys(place: Path, node_id: str = "board-1", **settings: object) -> Path:
    """Issues a certificate from a test authority, and returns the node's TLS directory."""
    if not (place / "ca").exists():
        await asyncio.to_thread(make_authority, place / "ca")
    signing = (await asyncio.to_thread(load_authority, place / "ca")).signing
    await asyncio.to_thread(partial(issue, signing, node_id, place / node_id, **settings))  # type: ignore[arg-type]
    return place / node_id


async def served_certificate(node: HttpNode) -> bytes:
    """The certificate that a node presents to a client that sends no host name."""
    anybody = ssl.create_default_context()
    anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
    _, writer = await asyncio.open_connection(*node.address, ssl=anybody, server_hostname="")
    certificate: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.close()
    return certificate


async def test_one_setting_serves_https_with_the_keys_of_the_cluster(tmp_path: Path) -> None:
    tls_dir, token = await keys(tmp_path), await add(tmp_path / "data", "append")
    cluster_settings = {
        "mode": "cluster",
        "peer_listen": "127.0.0.1:0",
        "discovery.methods": "none",
        "tls_dir": str(tls_dir),
        "http.tls": "cluster",
    }
    async with running_node(tmp_path / "data", cluster_settings) as node:
        assert node.url.startswith("https://127.0.0.1:")
        for url in (node.url, node.url.replace("127.0.0.1", "localhost")):
            async with shoal.connect(url, token=token, ca_file=tls_dir / "ca.pem") as store:
                await store.streams.append("s", shoal.ANY_VERSION, [shoal.NewEvent("t", 1)])


@pytest.mark.slow
@pytest.mark.parametrize("init", ["--cluster-id reef", "--data-dir data"])
async def test_the_advice_for_a_certificate_of_another_node_leads_to_a_cluster_with_the_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, init: str
) -> None:
    async def follow(commands: str) -> None:
        for command in commands.split(" && "):
            assert (await asyncio.to_thread(run, *command.split()[1:])).exit_code == 0

    monkeypatch.chdir(tmp_path)
    async with running_node(tmp_path / "data", {}) as node, shoal.connect(node.url) as store:
        await store.streams.append("s", shoal.ANY_VERSION, [shoal.NewEvent("t", 1)])
    await follow(f"shoal ca init {init} && shoal ca issue board-1 --to tls")
    settings = {"mode": "cluster", "peer_listen": "127.0.0.1:0", "discovery.methods": "none"}
    with pytest.raises(ConfigError, match="holds the data of node") as refused:
        async with running_node(tmp_path / "data", settings | {"tls_dir": "tls"}):
            pass
    advice = re.search(r"run `(.*)`.* --tls-dir (\S+)", str(refused.value))
    assert advice is not None
    await follow(advice[1].replace("ADDRESS", "192.0.2.7"))
    async with (
        running_node(tmp_path / "data", settings | {"tls_dir": advice[2]}) as node,
        shoal.connect(node.url) as store,
    ):
        assert [event.data for event in await store.streams.read("s", 0, 9)] == [1]


async def test_a_renewed_certificate_is_reloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The certificate is replaced before the key. Until both match, the node keeps serving the old certificate."""
    monkeypatch.setattr(key_watch, "POLL_S", 0.01)
    tls_dir = await keys(tmp_path)
    async with running_node(tmp_path / "data", {"tls_dir": str(tls_dir)}) as node:
        before = await served_certificate(node)
        other = await keys(tmp_path, "other")
        (tls_dir / "cert.pem").write_bytes((other / "cert.pem").read_bytes())
        assert await served_certificate(node) == before
        (tls_dir / "key.pem").write_bytes((other / "key.pem").read_bytes())
        wanted = ssl.PEM_cert_to_DER_cert((other / "cert.pem").read_text())
        while await served_certificate(node) != wanted:
            assert await served_certificate(node) in {before, wanted}


async def test_a_refused_certificate_names_the_remedy(tmp_path: Path) -> None:
    tls_dir = await keys(tmp_path, hosts=["board.lan"])
    async with running_node(tmp_path / "data", {"tls_dir": str(tls_dir)}) as node:
        async with shoal.connect(node.url, retry=ONCE) as store:
            with pytest.raises(Unreachable, match=r"not accepted.*ca\.pem.*--ca-file") as refused:
                await store.streams.append("s", shoal.ANY_VERSION, [shoal.NewEvent("t", 1)])
        assert refused.value.outcome == "not-applied"
        (tmp_path / "no.pem").write_text("")
        for file in ("no.pem", "missing.pem"):
            with pytest.raises(ConfigError, match=file):
                shoal.connect(node.url, ca_file=tmp_path / file)
    elsewhere = {"tls_dir": str(tls_dir), "listen": "127.0.0.2:0"}
    async with (
        running_node(tmp_path / "data", elsewhere) as node,
        shoal.connect(node.url, ca_file=tls_dir / "ca.pem", retry=ONCE) as store,
    ):
        with pytest.raises(Unreachable, match=r"IP address mismatch.*shoal ca issue --host"):
            await store.streams.read("s", 0, 1)


async def test_a_url_with_the_wrong_scheme_is_explained(tmp_path: Path) -> None:
    tls_dir = await keys(tmp_path)
    tls = await asyncio.to_thread(load_certificate, tls_dir / "cert.pem", tls_dir / "key.pem")
    async with (
        await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", 0, ssl=tls) as proxy,
        running_node(tmp_path / "data", {}) as node,
    ):
        proxy_url = f"https://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        for right, scheme, wrong in (
            (proxy_url, "http:", "is this its HTTP port"),
            (node.url, "https:", "does it serve HTTPS"),
        ):
            url = scheme + right.partition(":")[2]
            async with shoal.connect(url, ca_file=tls_dir / "ca.pem", retry=ONCE) as store:
                with pytest.raises(Unreachable, match=wrong) as raised:
                    await store.streams.read("s", 0, 1)
            assert (f"use {right}" in advice(raised.value)) is (scheme == "http:")


async def test_a_renewed_certificate_keeps_its_host_names_and_adds_new_ones(tmp_path: Path) -> None:
    await keys(tmp_path, hosts=["board.lan", "192.0.2.7"])
    certificate = (await keys(tmp_path, hosts=["board.example"], renew=True)) / "cert.pem"
    hosts = hosts_of(certificate.read_bytes())
    assert {"localhost", "127.0.0.1", "::1", "board-1", "board-1.local"} < set(hosts)
    assert {"board.lan", "192.0.2.7", "board.example"} < set(hosts)
    assert len(hosts) == len(set(hosts))
