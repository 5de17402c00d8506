"""Credentials that expire, certificates that are refused, and the advice for each mistake."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from shoal.config import NatsConfig
from shoal.errors import ConfigError, Unavailable
from shoal.jetstream.credentials import expiring
from shoal.jetstream.durability import check_servers
from shoal.jetstream.streams import ensure_streams
from shoal_host.local.nats_servers import NatsServers
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.servers.nats import nats_servers, shared_nats
from tests.support.servers.nats_connection import connected, edit_stream
from tests.support.servers.nats_credentials import Accounts, make_tls, write_seed
from tests.support.waiting import eventually

DAY_S = 86_400


def days(**claims: float) -> dict[str, int]:
    return {name: int(time.time() + offset * DAY_S) for name, offset in claims.items()}


@pytest.mark.parametrize("key", ["credentials_file", "system_credentials_file"])
@pytest.mark.parametrize(
    ("claims", "warns"),
    [
        ({"iat": -91, "exp": 9}, True),
        ({"iat": -89, "exp": 11}, False),
        ({"iat": -9, "exp": -1}, True),
        ({"iat": -1_000}, False),
        ({"iat": -100, "nbf": -1, "exp": 1}, False),
        ({"exp": 2}, False),  # the file is ten days old
        ({"exp": 1}, True),
    ],
)
def test_a_jwt_is_a_finding_in_its_last_tenth(
    tmp_path: Path, key: str, claims: dict[str, float], *, warns: bool
) -> None:
    file = Accounts(tmp_path).user(times=days(**claims))
    os.utime(file, (0, time.time() - 10 * DAY_S))
    found = expiring(NatsConfig(**{key: file}))
    assert [f"nats.{key} expires at 2" in each.what for each in found] == [True] * warns


@pytest.mark.parametrize(("left_days", "warns"), [(9, True), (11, False)])
def test_a_client_certificate_is_a_finding_in_its_last_tenth(
    tmp_path: Path, left_days: int, *, warns: bool
) -> None:
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=node")
    end = datetime.now(UTC) + timedelta(left_days)
    made = x509.CertificateBuilder(name, name, key.public_key(), 1, end - timedelta(100), end)
    (file := tmp_path / "cert.pem").write_bytes(
        made.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    )
    assert ["expires at" in each.what for each in expiring(NatsConfig(cert_file=file))] == [True] * warns


def test_a_seed_never_expires_and_a_spoilt_file_is_a_finding(tmp_path: Path) -> None:
    write_seed(file := tmp_path / "key")
    assert not [*expiring(NatsConfig(credentials_file=file))]
    file.write_text(file.read_text() + "\neyJa.bbbb.c")
    found = expiring(
        NatsConfig(credentials_file=file, system_credentials_file=tmp_path / "gone", cert_file=file)
    )
    assert ["cannot be read" in each.what for each in found] == [True] * 3


@pytest.mark.slow
@pytest.mark.usefixtures("hurried")
async def test_the_finding_ends_when_the_file_is_renewed(tmp_path: Path) -> None:
    accounts = Accounts(tmp_path)
    file = accounts.user(times=days(iat=-99, exp=1))
    with nats_servers(tmp_path / "nats", settings=accounts.settings) as nats:
        async with jetstream_cluster(tmp_path, nats.urls) as cluster:
            node = await cluster.start("a", **{"nats.credentials_file": file})
            await node.until_reported("expires at")
            accounts.user("new", times=days(iat=0, exp=100)).replace(file)
            await eventually(lambda: not node.node.findings())


@pytest.mark.slow
async def test_a_server_with_a_bad_certificate_is_passed_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("shoal.jetstream.connection.random.sample", lambda urls, _: list(urls))
    tls, foreign = make_tls(tmp_path / "good"), make_tls(tmp_path / "foreign")
    with (
        nats_servers(tmp_path / "1", settings=foreign.settings) as bad,
        nats_servers(tmp_path / "2", settings=tls.settings) as good,
    ):
        urls = bad.urls + good.urls
        async with connected(urls, ca_file=tls.ca_file, sync_interval="always") as connection:
            await ensure_streams(connection)
            await check_servers(connection)
            assert f"{bad.servers[0].port} is not trusted" in caplog.text
            await connection.client.force_reconnect()
            await eventually(lambda: connection.client.stats["reconnects"])
            await ensure_streams(connection)
        with pytest.raises(ConfigError, match=r"nats\.ca_file: .* is not trusted"):
            async with connected(urls, ca_file=make_tls(tmp_path / "third").ca_file):
                pass
        good.kill()
        with pytest.raises(Unavailable, match="is not trusted"):  # the other server may only be restarting
            async with connected(urls, ca_file=tls.ca_file, patience_s=3):
                pass


@pytest.mark.slow
async def test_a_client_certificate_of_a_foreign_authority_is_named(tmp_path: Path) -> None:
    tls, _ = make_tls(tmp_path), make_tls(tmp_path / "foreign")
    files = {"cert_file": tmp_path / "foreign/cert.pem", "key_file": tmp_path / "foreign/key.pem"}
    settings = tls.settings.replace("}", f', ca_file: "{tls.ca_file}", verify: true }}')
    with nats_servers(tmp_path, settings=settings) as nats:
        for _ in range(20):  # The server's alert races with the node's login.
            with pytest.raises(ConfigError, match=r"nats\.cert_file: .*certificate that it trusts"):
                async with connected(nats.urls, ca_file=tls.ca_file, **files):
                    pass


@pytest.mark.slow
async def test_the_advice_for_handshake_first_works(tmp_path: Path) -> None:
    tls = make_tls(tmp_path)

    def server(value: str) -> NatsServers:
        return nats_servers(
            tmp_path / value, settings=tls.settings.replace("}", f", handshake_first: {value} }}")
        )

    with (
        server("true") as nats,
        pytest.raises(Unavailable, match="`handshake_first: true`, make that `auto`"),
    ):
        async with connected(nats.urls, ca_file=tls.ca_file, patience_s=5):
            pass
    with server("auto") as nats:
        async with connected(nats.urls, ca_file=tls.ca_file) as connection:
            await ensure_streams(connection)


@pytest.mark.slow
@pytest.mark.parametrize("may_edit", [True, False])
async def test_a_limit_that_is_too_high_can_be_lowered(tmp_path: Path, *, may_edit: bool) -> None:
    denied = "" if may_edit else ', permissions: {publish: {deny: "$JS.API.STREAM.UPDATE.*"}}'
    users = f"{{user: node, password: x{denied}}}, {{user: admin, password: x}}"
    with nats_servers(
        tmp_path, settings=f"accounts {{ A {{ jetstream {{ max_file: 10MB }}, users: [{users}] }} }}"
    ) as nats:
        node, admin = ([nats.urls[0].replace("//", f"//{user}:x@")] for user in ("node", "admin"))

        async def start(mebibytes: int) -> int | None:
            async with connected(node, cluster_id="x", stream_bytes=mebibytes << 20) as connection:
                return (await ensure_streams(connection)).max_bytes

        for too_high in (20, 9):
            with pytest.raises(ConfigError, match=r"nats\.stream_bytes: .*Lower this key"):
                await start(too_high)
        if not may_edit:
            with pytest.raises(ConfigError, match="`nats stream edit shoal-x --max-bytes BYTES`"):
                await start(4)
            async with connected(admin) as connection:
                await edit_stream(connection, "shoal-x", max_bytes=4 << 20)
        assert await start(4) == 4 << 20


@pytest.mark.parametrize(
    ("arguments", "warns"),
    [
        (["--nats", "nats://me:hunter2@a"], True),
        (["--nats=a,hunter2@b"], True),
        (["--nats", "a", "--data-dir", "me@home"], False),
    ],
)
async def test_a_login_on_the_command_line_is_warned_of(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, arguments: list[str], *, warns: bool
) -> None:
    monkeypatch.setattr(sys, "argv", ["shoald", *arguments])
    async with connected([shared_nats().urls[0].replace("//", "//me:hunter2@")]):
        assert ("SHOAL_NATS_SERVERS" in caplog.text, "hunter2" in caplog.text) == (warns, False)


async def test_a_seed_in_place_of_its_path_is_not_repeated(tmp_path: Path) -> None:
    write_seed(tmp_path / "key")
    seed = await asyncio.to_thread((tmp_path / "key").read_text)
    with pytest.raises(ConfigError, match="name a file here") as caught:
        async with connected(shared_nats().urls, credentials_file=seed):
            pass
    assert seed[:10] not in f"{caught.value} {caught.value.__cause__}"
