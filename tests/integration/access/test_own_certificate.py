"""A node with `http.tls = "auto"` signs its own certificate, for each address at which a client reaches it."""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from contextlib import suppress

import pytest

from shoal.__main__ import read_config
from shoal.errors import ConfigError
from shoal.http.https_listener import _plain_form
from shoal.security import own_authority
from shoal.server.own_certificate import OwnCertificate
from shoal_host.invitations.board import write_settings
from tests.support.fixtures.http_node import configured


@pytest.fixture
def addresses(monkeypatch):
    found = ["192.0.2.7"]
    monkeypatch.setattr("shoal.peers.addresses.interface_addresses", lambda: found)
    monkeypatch.setattr(socket, "gethostname", lambda: "barn.farm.example")
    return found


@pytest.fixture
def start(tmp_path, addresses):
    return lambda **values: asyncio.to_thread(
        OwnCertificate, configured(tmp_path, {"http.tls": "auto", **values})
    )


async def accepts(trusted, certificate, host, at="192.0.2.7"):
    """Whether a strict client that trusts only `trusted`, and has connected to `at`, accepts the node as `host`."""
    client = await asyncio.to_thread(ssl.create_default_context, cadata=trusted)
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = (await certificate.context_for(at)).wrap_bio(there, back, server_side=True)
    ends = [client.wrap_bio(back, there, server_hostname=host), server]
    try:
        for end in ends:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
        ends[0].do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return True


async def authority(data_dir):
    return await asyncio.to_thread((data_dir / "https-ca.pem").read_text)


async def test_the_certificate_follows_the_addresses_under_one_authority(tmp_path, start, addresses):
    certificate = await start(advertise="gate.example:443")
    trusted = await authority(tmp_path)
    for host in ("barn", "barn.local", "barn.farm.example", "gate.example", "localhost", "::1", "192.0.2.7"):
        assert await accepts(trusted, certificate, host), host
    assert not await accepts(trusted, certificate, "192.0.2.8")
    for new in ("192.0.2.8", "fd00::8"):
        assert await accepts(trusted, certificate, new, at=new)
    shown = certificate.pem
    assert await accepts(trusted, certificate, "192.0.2.8", at="192.0.2.8")
    assert await accepts(trusted, certificate, "192.0.2.7", at="127.0.0.9")
    assert (await start()).pem == certificate.pem == shown, "each change repeats the warning of browsers"


async def test_a_node_that_listens_on_ipv6_has_those_addresses_from_the_start(start, monkeypatch):
    monkeypatch.setattr("shoal.server.own_certificate.ipv6_addresses", lambda: ["fe80::7"])
    certificate = await start(listen="[::]:4589")
    printed = certificate.pem
    await certificate.context_for("fe80::7")
    assert certificate.pem == printed


@pytest.mark.slow
async def test_the_former_addresses_give_way_to_new_ones(tmp_path, start, addresses):
    certificate = await start()
    for number in range(100, 140):
        addresses[:] = [f"192.0.2.{number}"]
        assert await accepts(await authority(tmp_path), certificate, *addresses, at=addresses[0])
    assert await accepts(await authority(tmp_path), certificate, "barn.local", at=addresses[0])
    assert not await accepts(await authority(tmp_path), certificate, "192.0.2.100", at=addresses[0])


async def test_on_a_full_disk_the_former_certificate_serves_until_there_is_room(
    tmp_path, start, addresses, caplog
):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    await start()
    trusted = await authority(tmp_path)
    addresses[:] = ["192.0.2.8"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(own_authority, "write_durably", full)
        certificate = await start()
        assert await accepts(trusted, certificate, "barn.local", at="192.0.2.8")
        assert not await accepts(trusted, certificate, "192.0.2.8", at="192.0.2.8")
    assert caplog.text.count("No space left") == 1
    assert await accepts(trusted, certificate, "192.0.2.8", at="192.0.2.8")


async def test_lost_copies_return_but_a_damaged_authority_is_replaced_only_by_its_owner(tmp_path, start):
    await start()
    trusted = await authority(tmp_path)
    for name in ("https.pem", "https-ca.pem"):
        await asyncio.to_thread((tmp_path / name).write_text, "")
    assert await accepts(trusted, await start(), "barn")
    assert await authority(tmp_path) == trusted
    await asyncio.to_thread((tmp_path / "https-authority.json").write_bytes, bytes(99))
    with pytest.raises(ConfigError, match=r"https-authority\.json is damaged.*delete it"):
        await start()
    await asyncio.to_thread((tmp_path / "https-authority.json").unlink)
    certificate = await start()
    assert await accepts(await authority(tmp_path), certificate, "barn")
    assert not await accepts(trusted, certificate, "barn")


@pytest.mark.parametrize(
    ("member", "variables", "served"),
    [
        (None, {}, "data/https.pem"),
        (None, {"SHOAL_HTTP_TLS_CERT": "mine.pem", "SHOAL_HTTP_TLS_KEY": "mine.pem"}, "mine.pem"),
        (None, {"SHOAL_TLS_DIR": "tls"}, "tls/cert.pem"),
        (None, {"SHOAL_TLS_DIR": "tls", "SHOAL_MODE": "cluster"}, "tls/cert.pem"),
        ({}, {}, "data/https.pem"),
        ({"seeds": ["a:1"], "http.tls": "auto"}, {}, "data/https.pem"),
        ({"seeds": ["a:1"], "http.tls": "cluster"}, {}, "data/member/cert.pem"),
        ({"seeds": ["a:1"]}, {}, "None"),
        ({"seeds": ["a:1"], "http.tls": "auto"}, {"SHOAL_HTTP_TLS": "certificate"}, "None"),
        ({"seeds": ["a:1"]}, {"SHOAL_HTTP_TLS": "cluster"}, "data/member/cert.pem"),
    ],
)
def test_a_named_certificate_and_a_joined_cluster_come_before_the_nodes_own(
    tmp_path, monkeypatch, member, variables, served
):
    monkeypatch.chdir(tmp_path)
    if member is not None:
        write_settings(tmp_path / "data/member", member, b"")
    environ = {"SHOAL_HTTP_TLS": "auto", "SHOAL_DISCOVERY_METHODS": "none", **variables}
    http = read_config({"data_dir": "data"}, environ).http
    assert (str(http.tls_cert), http.tls == "auto") == (served, served == "data/https.pem")


def test_an_address_is_compared_as_a_url_has_it():
    found = [*map(_plain_form, ("::ffff:192.0.2.7", "::ffff:127.0.0.1", "fe80::7%eth0", "192.0.2.7"))]
    assert found == ["192.0.2.7", "127.0.0.1", "fe80::7", "192.0.2.7"]
