"""HTTPS: with the cluster's keys, with a certificate that is renewed, and what clients are told of one they refuse."""

from __future__ import annotations

import asyncio
import ssl
from functools import partial
from pathlib import Path

import pytest

import shoal
from shoal.client.retry import RetryPolicy
from shoal.errors import ConfigError, Unreachable
from shoal.security import key_watch
from shoal.security.authority import load_authority
from shoal.security.certificates import hosts_of
from shoal.security.identity import issue
from tests.support.fixtures.enrolment import make_authority
from tests.support.fixtures.http_node import Board, running_board
from tests.support.fixtures.tokens import add

ONCE = RetryPolicy(attempts=1)


async def keys(place: Path, node_id: str = "board-1", **settings: object) -> Path:
    """A node's directory, with an authority of its own beside it."""
    if not (place / "ca").exists():
        await asyncio.to_thread(make_authority, place / "ca")
    signing = (await asyncio.to_thread(load_authority, place / "ca")).signing
    await asyncio.to_thread(partial(issue, signing, node_id, place / node_id, **settings))  # type: ignore[arg-type]
    return place / node_id


async def shown(board: Board) -> bytes:
    """The certificate that a board shows to a client that names no host."""
    anybody = ssl.create_default_context()
    anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
    _, writer = await asyncio.open_connection(*board.address, ssl=anybody, server_hostname="")
    certificate: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.close()
    return certificate


async def test_one_setting_serves_https_with_the_keys_of_the_cluster(tmp_path: Path) -> None:
    tls_dir, token = await keys(tmp_path), await add(tmp_path / "data", "append")
    of_cluster = {
        "mode": "cluster",
        "peer_listen": "127.0.0.1:0",
        "discovery.methods": "none",
        "tls_dir": str(tls_dir),
        "http.tls": "cluster",
    }
    async with running_board(tmp_path / "data", of_cluster) as board:
        assert board.url.startswith("https://127.0.0.1:")
        for url in (board.url, board.url.replace("127.0.0.1", "localhost")):
            async with shoal.connect(url, token=token, ca_file=tls_dir / "ca.pem") as store:
                await store.streams.append("s", shoal.ANY_VERSION, [shoal.NewEvent("t", 1)])


async def test_a_renewed_certificate_is_taken_into_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also one that is written in two steps, of which the first leaves nothing that fits together."""
    monkeypatch.setattr(key_watch, "POLL_S", 0.01)
    tls_dir = await keys(tmp_path)
    async with running_board(tmp_path / "data", {"tls_dir": str(tls_dir)}) as board:
        before = await shown(board)
        other = await keys(tmp_path, "other")
        (tls_dir / "cert.pem").write_bytes((other / "cert.pem").read_bytes())
        assert await shown(board) == before
        (tls_dir / "key.pem").write_bytes((other / "key.pem").read_bytes())
        wanted = ssl.PEM_cert_to_DER_cert((other / "cert.pem").read_text())
        while await shown(board) != wanted:
            assert await shown(board) in {before, wanted}


async def test_a_refused_certificate_names_the_remedy(tmp_path: Path) -> None:
    tls_dir = await keys(tmp_path, hosts=["board.lan"])
    async with running_board(tmp_path / "data", {"tls_dir": str(tls_dir)}) as board:
        async with shoal.connect(board.url, retry=ONCE) as store:
            with pytest.raises(Unreachable, match=r"not accepted.*ca\.pem.*--ca-file") as refused:
                await store.streams.append("s", shoal.ANY_VERSION, [shoal.NewEvent("t", 1)])
        assert refused.value.outcome == "not-applied"
        (tmp_path / "no.pem").write_text("")
        for file in ("no.pem", "missing.pem"):
            with pytest.raises(ConfigError, match=file):
                shoal.connect(board.url, ca_file=tmp_path / file)
    elsewhere = {"tls_dir": str(tls_dir), "listen": "127.0.0.2:0"}
    async with (
        running_board(tmp_path / "data", elsewhere) as board,
        shoal.connect(board.url, ca_file=tls_dir / "ca.pem", retry=ONCE) as store,
    ):
        with pytest.raises(Unreachable, match=r"IP address mismatch.*shoal ca issue --host"):
            await store.streams.read("s", 0, 1)


async def test_an_address_with_the_wrong_scheme_says_so(tmp_path: Path) -> None:
    tls_dir = await keys(tmp_path)
    for settings, scheme, wrong in (
        ({"tls_dir": str(tls_dir)}, "http:", "is this its HTTP port"),
        ({"http.tls": "certificate"}, "https:", "does it serve HTTPS"),
    ):
        async with running_board(tmp_path / "data", settings) as board:
            url = scheme + board.url.partition(":")[2]
            async with shoal.connect(url, ca_file=tls_dir / "ca.pem", retry=ONCE) as store:
                with pytest.raises(Unreachable, match=wrong):
                    await store.streams.read("s", 0, 1)


async def test_a_certificate_has_the_names_that_it_had_and_new_ones(tmp_path: Path) -> None:
    await keys(tmp_path, hosts=["board.lan", "192.0.2.7"])
    certificate = (await keys(tmp_path, hosts=["board.example"], renew=True)) / "cert.pem"
    hosts = hosts_of(certificate.read_bytes())
    assert {"localhost", "127.0.0.1", "::1", "board-1", "board-1.local"} < set(hosts)
    assert {"board.lan", "192.0.2.7", "board.example"} < set(hosts)
    assert len(hosts) == len(set(hosts))
