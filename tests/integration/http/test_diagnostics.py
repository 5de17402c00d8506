"""Tests for the diagnostic routes, which report a token's rights, the disk, certificates and the log."""

from __future__ import annotations

import asyncio
import hashlib
import os
import signal
import ssl
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from shoal.http.protocol.context import Diagnostics
from shoal.observe import wear
from shoal.security.identity import issue
from shoal.security.tokens import TokenFile
from shoal.server import shoald
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.fixtures.tokens import add, bearer
from tests.support.processes.shoald import Shoald
from tests.support.waiting import eventually


async def test_a_token_can_query_its_own_rights(tmp_path: Path) -> None:
    named = await asyncio.to_thread(TokenFile(tmp_path).add, "append", name="barn", streams=["barn-*"])
    plain = await add(tmp_path, "read")
    async with running_node(tmp_path) as node:
        reported = [
            (await node.call("GET", "/v1/access", headers=bearer(each))).json for each in (named, plain)
        ]
    assert reported == [
        {"role": "append", "streams": ["barn-*"], "name": "barn"},
        {"role": "read", "streams": [], "name": None},
    ]


async def test_a_new_node_describes_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shoald, "WARM_UP_S", 0)
    monkeypatch.setattr(wear, "SAMPLE_S", 1e-9)
    async with running_node(tmp_path) as node:
        assert (await node.call("GET", "/v1/access")).json == {"role": "admin", "streams": [], "name": None}
        await node.append("s", "x" * 100)
        reported, metrics = (await node.call("GET", "/v1/board")).json, await node.call("GET", "/metrics")
    assert (reported["firmware"], reported["certificates"]) == (False, [])
    assert reported["data_bytes"] > 256 * 1024
    assert f"shoal_event_bytes_total {reported['wear']['payload_bytes']}.0" in metrics.body.decode()
    assert (reported["wear"]["bytes_per_day"] is None) == (reported["wear"]["written_bytes"] is None)


@pytest.mark.slow
async def test_the_reported_certificates_are_those_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        member, keys = await cluster.start("n1", **{"http.tls": "cluster"}), tmp_path / "tls" / "n1"

        async def certificates() -> list[dict[str, str]]:
            return list((await member.http.call("GET", "/v1/board", ssl=False)).json["certificates"])

        before = await certificates()
        await asyncio.to_thread(issue, cluster.authority, "n1", keys, hosts=["barn.lan"])
        assert await certificates() == before
        await member.shoald.reload()
        https, peers = await certificates()
    assert https == peers | {"use": "https"}
    assert (peers["use"], peers["not_after"]) == ("cluster", "9999-12-31T23:59:59Z")
    assert "CN=n1" in https["subject"] != https["issuer"]
    assert {"barn.lan", "127.0.0.1"} <= set(https["names"])
    der = ssl.PEM_cert_to_DER_cert((keys / "cert.pem").read_text())
    assert https["sha256"] == hashlib.sha256(der).hexdigest()


def test_a_certificate_that_cannot_be_described_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    assert Diagnostics(certificates={"https": lambda: b"odd"}).summarize_certificates() == []
    assert "https certificate is in use, but its details cannot be read" in caplog.text


@pytest.mark.slow
async def test_a_process_shows_its_log_and_loads_no_cryptography_without_certificates(tmp_path: Path) -> None:
    process = Shoald(tmp_path / "data")
    try:
        await process.start()
        async with aiohttp.ClientSession() as session, asyncio.timeout(20):
            node = HttpNode(process.url, session)
            ready = (await node.call("GET", "/v1/log")).json["lines"][-1]
            assert ready["message"].startswith(f"shoald ready on {process.url}")
            os.kill(process.pid, signal.SIGHUP)
            log = partial(node.call, "GET", f"/v1/log?after={ready['number']}")
            lines = (await eventually(log, lambda reply: reply.json["lines"])).json["lines"]
            assert lines[0]["message"].startswith("SIGHUP")
            assert (await node.call("GET", "/v1/board")).status == 200
        assert "/cryptography/" not in await asyncio.to_thread(Path(f"/proc/{process.pid}/maps").read_text)
    finally:
        await process.close()
