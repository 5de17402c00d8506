"""Notifications through a real proxy on loopback, to a public name that only this proxy knows."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
from base64 import b64encode
from contextlib import asynccontextmanager, closing, suppress
from urllib.parse import urlsplit

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from shoal.features.alarms.notify.sending import deliver, send
from shoal.outbound import attempt
from shoal.security.certificates import make_ca, make_key, make_request, sign
from shoal_host.local.cluster_layout import free_ports
from tests.integration.alarms.test_sending import NOTE, UNTRUSTED
from tests.support.fixtures.alarms import HOT, SECRET, Hook, hurry, measure, set_alarm, shown
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import eventually

PUBLIC = "hooks.chat.example"
ON_LAN = "nas.chat.example"
PASSWORD = "pr0xy-w%C3%B6rd"
LOGIN = "Basic " + b64encode("ada:pr0xy-wörd".encode()).decode()

both_schemes = pytest.mark.parametrize("scheme", ["http", "https"])


@pytest.fixture(autouse=True)
def closed_network(monkeypatch):
    """No proxy is set, and the only name that resolves is `ON_LAN`."""

    def resolve(host, *arguments, real=socket.getaddrinfo, **options):
        if host not in {ON_LAN, "127.0.0.1"}:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return real("127.0.0.1", *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.fixture
def tls(tmp_path, monkeypatch):
    """The TLS context of a trusted server, for `PUBLIC` and 127.0.0.1."""
    authority, key = make_ca("test"), make_key()
    certificate = sign(authority, make_request("n", key, [PUBLIC, "127.0.0.1"]), "test", "n")
    (tmp_path / "ca.pem").write_bytes(authority.certificate)
    (tmp_path / "server.pem").write_bytes(certificate + key)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")
    return context


class Proxy:
    """Passes every request and tunnel to the port of `hook`. `heads` has the requests' lines and headers."""

    def __init__(self):
        self.hook = Hook()
        self.hook_port = 0
        self.hook_headers = []
        self.address = ""
        self.heads = []
        self.refusal = None
        self.open = 0

    async def handle(self, reader, writer):
        self.open += 1
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            await self._serve(reader, writer)
        self.open -= 1

    async def _serve(self, reader, writer):
        self.heads.append(head := (await reader.readuntil(b"\r\n\r\n")).decode())
        if refusal := self.refusal or (None if f"Proxy-Authorization: {LOGIN}\r\n" in head else 407):
            if refusal != "silence":
                writer.write(f"HTTP/1.1 {refusal} {PASSWORD}\r\nContent-Length: 0\r\n\r\n".encode())
            await reader.read()
            return
        method, target, rest = head.split(" ", 2)
        hook_reader, hook_writer = await asyncio.open_connection("127.0.0.1", self.hook_port)
        if method == "CONNECT":
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        else:
            rest = rest.replace(f"Proxy-Authorization: {LOGIN}\r\n", "", 1)
            hook_writer.write(f"{method} {urlsplit(target).path} {rest}".encode())
        await asyncio.gather(copy(reader, hook_writer), copy(hook_reader, writer))

    async def serve_hook(self, request: web.BaseRequest) -> web.Response:
        self.hook_headers.append(request.headers)
        return await self.hook.handle(request)


async def copy(reader, writer):
    with closing(writer), suppress(OSError):
        while chunk := await reader.read(65_536):
            writer.write(chunk)


@pytest.fixture
def proxied(tls, monkeypatch):
    """Runs a webhook of a scheme behind a proxy, and sets that scheme's variable."""

    @asynccontextmanager
    async def running(scheme, proxy_scheme="http"):
        proxy = Proxy()
        hook = RawTestServer(proxy.serve_hook)
        await hook.start_server(ssl=tls if scheme == "https" else None, access_log=None)
        proxy.hook_port = hook.port
        proxy.hook.url = f"{scheme}://{PUBLIC}/{SECRET}"
        own_tls = tls if proxy_scheme == "https" else None
        try:
            async with await asyncio.start_server(proxy.handle, "127.0.0.1", 0, ssl=own_tls) as server:
                proxy.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
                url = f"{proxy_scheme}://ada:{PASSWORD}@{proxy.address}"
                monkeypatch.setenv(f"{scheme.upper()}_PROXY", url)
                yield proxy
                await eventually(lambda: not proxy.open)
        finally:
            await hook.close()

    return running


@both_schemes
@pytest.mark.parametrize("proxy_scheme", ["http", "https"])
async def test_a_notification_and_a_heartbeat_pass_the_proxy(proxied, scheme, proxy_scheme):
    async with proxied(scheme, proxy_scheme) as proxy:
        url = proxy.hook.url.replace("://", "://bob:own@")
        assert [await send(url, NOTE), await send(url, None)] == [None, None]
        assert (await proxy.hook.next(), proxy.hook.beats) == (NOTE.text, 1)
    for headers in proxy.hook_headers:
        assert (headers["Authorization"], headers.get("Proxy-Authorization")) == ("Basic Ym9iOm93bg==", None)
    if scheme == "https":
        assert all(head.startswith(f"CONNECT {PUBLIC}:443 ") for head in proxy.heads)
        assert not any(secret in head for head in proxy.heads for secret in (SECRET, "Ym9iOm93bg"))
    else:
        assert "Cache-Control: no-cache" in proxy.heads[1]


async def test_a_target_on_the_lan_or_in_no_proxy_is_asked_directly(proxied, monkeypatch):
    async with proxied("http") as proxy:
        for host in ("127.0.0.1", ON_LAN):
            assert await send(f"http://{host}:{proxy.hook_port}/{SECRET}", NOTE) is None
        monkeypatch.setenv("NO_PROXY", "chat.example")
        assert await send(proxy.hook.url, NOTE) == "the host name was not found"
    assert (proxy.heads, ["Proxy-Authorization" in each for each in proxy.hook_headers]) == ([], [False] * 2)


async def test_netrc_adds_no_login(proxied, monkeypatch, tmp_path):
    await asyncio.to_thread((tmp_path / "netrc").write_text, "default login eve password other\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    async with proxied("http") as proxy:
        assert await send(proxy.hook.url, NOTE) is None
        monkeypatch.setenv("HTTP_PROXY", proxy.address)
        assert "407" in await send(proxy.hook.url, NOTE)
    assert [head.count("Authorization") for head in proxy.heads] == [1, 0]


@both_schemes
@pytest.mark.parametrize(
    ("refusal", "advice"),
    [(407, "user and password"), (403, "the proxy allows"), (502, "NO_PROXY"), ("silence", "in time")],
)
async def test_a_failure_names_the_proxy_without_its_password(proxied, monkeypatch, scheme, refusal, advice):
    if refusal == "silence":
        monkeypatch.setattr(attempt, "TIMEOUT_S", 0.3)
    async with proxied(scheme) as proxy:
        proxy.refusal = refusal
        status, error, *_ = await deliver(proxy.hook.url, NOTE, frozenset())
    assert error.startswith(f"through the proxy http://{proxy.address} in {scheme.upper()}_PROXY: ")
    assert (status, advice in error, "pr0xy" in error, SECRET in error) == ("failed", True, False, False)


@both_schemes
@pytest.mark.parametrize(("host", "cause"), [("127.0.0.1", "connection refused"), ("gone", "not found")])
async def test_a_proxy_that_is_down_is_named_as_the_cause(monkeypatch, scheme, host, cause):
    monkeypatch.setenv("all_proxy", f"{host}:{free_ports(1)[0]}")
    error = await send(f"{scheme}://{PUBLIC}/{SECRET}", NOTE)
    assert "in all_proxy: cannot connect to the proxy: " in error
    assert cause in error


async def test_behind_a_proxy_certificates_are_verified_and_redirects_are_not_followed(proxied):
    async with proxied("https") as proxy:
        error = await send(f"https://other.example/{SECRET}", NOTE)
        assert (f"HTTPS_PROXY: {UNTRUSTED}" in error, proxy.hook.attempts) == (True, [])
        proxy.hook.status = 307
        assert "redirects are not followed" in await send(proxy.hook.url, NOTE)
        assert len(proxy.hook.attempts) == 1


async def test_an_alarm_shows_its_failing_proxy_and_is_delivered_later(
    proxied, tmp_path, monkeypatch, caplog
):
    hurry(monkeypatch)
    caplog.set_level(logging.DEBUG)
    async with proxied("https") as proxy, running_node(tmp_path / "node") as node:
        proxy.refusal = 503
        await set_alarm(node, "hot", HOT, proxy.hook.url)
        await measure(node, "oven", 31)
        assert "the proxy responded with 503" in await shown(node, "hot", "delivery_error")
        replies = [(await node.call("GET", path)).body.decode() for path in ("/v1/alarms", "/v1/health")]
        proxy.refusal = None
        assert "31" in await proxy.hook.next()
    assert "the proxy responded with 503" in caplog.text
    assert not any(secret in text for text in (*replies, caplog.text) for secret in ("pr0xy", LOGIN[6:]))
