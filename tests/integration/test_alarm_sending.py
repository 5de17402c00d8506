"""Notifications to real web, mail and MQTT servers on loopback, and to servers that misbehave."""

from __future__ import annotations

import asyncio
import email
import email.policy
import getpass
import json
import shutil
import socket
import ssl
import subprocess
from contextlib import asynccontextmanager
from urllib.parse import quote

import msgspec
import pytest
from aiosmtpd.smtp import SMTP, AuthResult
from alarm_kit import HOT, SECRET, measure, set_alarm, webhook
from cluster_kit import until
from http_board import running_board
from paho.mqtt.client import CallbackAPIVersion, Client
from tcp_server import tcp_server

from shoal.alarms import attempt
from shoal.alarms.sending import send
from shoal.alarms.views import Notification
from shoal.security.certificates import make_ca, make_key, make_request, sign
from shoal_host.local_cluster import free_ports

NOTE = Notification(
    "id-1", "firing", "oven", "31 °C", "2027-01-01T00:00:00.000000Z", "main", "hot", "Fires.", "hot: 31 °C"
)
ADDRESSES = "?from=board@x.test&to=ada+alarms@x.test,bob@x.test"
UNTRUSTED = "the server's certificate is not trusted"
URLS = ["http://127.0.0.1:{}", "mqtt://127.0.0.1:{}/t", "smtp://127.0.0.1:{}" + ADDRESSES]
MOSQUITTO = shutil.which("mosquitto") or shutil.which("/usr/sbin/mosquitto")


@pytest.fixture
def tls(tmp_path):
    """The context of a server at 127.0.0.1. Its files are in `tmp_path`."""
    authority, key = make_ca("test"), make_key()
    (tmp_path / "ca.pem").write_bytes(authority.certificate)
    (tmp_path / "server.pem").write_bytes(
        sign(authority, make_request("n", key, ["127.0.0.1"]), "test", "n") + key
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")
    return context


@pytest.fixture
def trust(tmp_path, monkeypatch):
    return lambda: monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))


class Inbox:
    def __init__(self):
        self.port = 0
        self.passwords = []
        self.mails = []

    def authenticate(self, server, session, envelope, mechanism, login):
        self.passwords.append(login.password.decode())
        return AuthResult(success=self.passwords[-1] == SECRET, handled=False)

    async def handle_RCPT(self, server, session, envelope, address, options):  # noqa: N802 - named by aiosmtpd
        envelope.rcpt_tos.append(address)
        return "550 unknown" if address.startswith("nobody") else "250 OK"

    async def handle_DATA(self, server, session, envelope):  # noqa: N802 - named by aiosmtpd
        self.mails.append(
            (envelope.rcpt_tos, email.message_from_bytes(envelope.content, policy=email.policy.default))
        )
        return "250 OK"


@asynccontextmanager
async def mail_server(*, starttls=None, tls=None):
    inbox, sessions = Inbox(), []

    def session():
        sessions.append(
            SMTP(
                inbox,
                hostname="test",
                tls_context=starttls,
                authenticator=inbox.authenticate,
                auth_require_tls=bool(starttls),
            )
        )
        return sessions[-1]

    async with await asyncio.get_running_loop().create_server(session, "127.0.0.1", 0, ssl=tls) as server:
        inbox.port = server.sockets[0].getsockname()[1]
        yield inbox
        await until(lambda: not any(each.transport for each in sessions))


@pytest.fixture
def broker(tmp_path, tls):
    """The plain port and the TLS port of a broker with the user ada."""
    if MOSQUITTO is None:
        pytest.skip("MQTT IS NOT TESTED: install Debian's mosquitto")
    plain, secure = free_ports(2)
    subprocess.run(["mosquitto_passwd", "-c", "-b", "users", "ada", SECRET], cwd=tmp_path, check=True)
    (tmp_path / "conf").write_text(
        f"user {getpass.getuser()}\npassword_file users\nlistener {plain} 127.0.0.1\n"
        f"listener {secure} 127.0.0.1\ncertfile server.pem\nkeyfile server.pem\n"
    )
    with subprocess.Popen([MOSQUITTO, "-c", "conf"], cwd=tmp_path, stderr=subprocess.PIPE) as process:
        try:
            assert any(line.endswith(b" running\n") for line in process.stderr)
            yield plain, secure
        finally:
            process.kill()


async def test_a_webhook_needs_a_trusted_certificate_and_is_not_redirected(tls, trust):
    async with webhook(tls) as hook:
        assert UNTRUSTED in await send(hook.url, NOTE)
        trust()
        assert await send(hook.url, NOTE) is None
        hook.status = 307
        assert "redirects are not followed" in await send(hook.url, NOTE)
        assert hook.attempts == [msgspec.to_builtins(NOTE)] * 2


@pytest.mark.parametrize(("scheme", "option"), [("smtp", "starttls"), ("smtps", "tls")])
async def test_mail_and_its_password_go_only_to_a_trusted_server(scheme, option, tls, trust):
    async with mail_server(**{option: tls}) as inbox:
        url = f"{scheme}://ada:{SECRET}@127.0.0.1:{inbox.port}{ADDRESSES}"
        assert UNTRUSTED in await send(url, NOTE)
        assert not inbox.passwords
        trust()
        assert await send(url, NOTE) is None
        assert await send(url.replace(SECRET, "x"), NOTE) == "the server refused the user or the password"
        assert (
            await send(f"{url},nobody@x.test", NOTE)
            == "the server refused the recipient nobody@x.test with 550"
        )
    ((recipients, mail),) = inbox.mails
    assert recipients == ["ada+alarms@x.test", "bob@x.test"]
    assert (mail["Subject"], mail["Message-ID"]) == (NOTE.text, "<id-1@x.test>")
    assert mail.get_content().startswith(NOTE.text)


async def test_a_mail_password_is_sent_unencrypted_only_to_loopback():
    async with mail_server() as inbox:
        # 127.1 reaches this server, but is not recognised as a loopback address.
        assert "no STARTTLS" in await send(f"smtp://ada:{SECRET}@127.1:{inbox.port}{ADDRESSES}", NOTE)
        assert not inbox.passwords
        assert await send(f"smtp://ada:{SECRET}@127.0.0.1:{inbox.port}{ADDRESSES}", NOTE) is None


async def test_the_name_of_a_stream_adds_no_mail_header(tmp_path):
    async with mail_server() as inbox, running_board(tmp_path) as board:
        for stream in ("a\r\nBcc: eve@x.test", "=?utf-8?q?a=0D=0ABcc:_eve@x.test?="):
            await measure(board, quote(stream), 31)
        await set_alarm(board, "hot", HOT, URLS[2].format(inbox.port))
        await until(lambda: len(inbox.mails) == 2)
    for _, mail in inbox.mails:
        assert "Bcc" not in mail
        assert "eve@x.test" in mail["Subject"]


async def test_a_subscriber_of_a_broker_gets_the_notification(broker, trust):
    plain, secure = broker
    got, subscribed = [], []
    client = Client(CallbackAPIVersion.VERSION2)
    client.on_message = lambda _client, _data, message: got.append((message.qos, json.loads(message.payload)))
    client.on_subscribe = lambda *answer: subscribed.append(answer)
    client.username_pw_set("ada", SECRET)
    client.connect("127.0.0.1", plain)
    client.subscribe("shop/alarms", qos=1)
    with client.socket():
        await until(lambda: client.loop_read() or subscribed)
        assert (
            await send(f"mqtt://ada:x@127.0.0.1:{plain}/t", NOTE)
            == "the broker refused the connection: not authorized"
        )
        assert await send(f"mqtt://ada:{SECRET}@127.0.0.1:{plain}/shop/alarms", NOTE) is None
        url = f"mqtts://ada:{SECRET}@127.0.0.1:{secure}/shop/alarms"
        assert UNTRUSTED in await send(url, NOTE)
        trust()
        assert await send(url, NOTE) is None
        await until(lambda: client.loop_read() or len(got) == 2)
    assert got == [(1, msgspec.to_builtins(NOTE))] * 2


@pytest.mark.parametrize("url", URLS)
async def test_a_server_that_is_down_or_silent_is_reported(url, monkeypatch):
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        assert await send(url.format(not_listening.getsockname()[1]), NOTE) == "connection refused"
    monkeypatch.setattr(attempt, "TIMEOUT_S", 0.05)
    async with tcp_server(lambda reader, _: reader.read()) as port:
        assert await send(url.format(port), NOTE) == "the server did not answer in time"


@pytest.mark.parametrize(
    ("url", "start", "result"),
    [
        (URLS[0], b"HTTP/1.1 200 OK\r\n\r\n", None),
        (URLS[1], b"\x20\xff\xff\xff\x7f", "the server's answer is too long"),
        (URLS[2], b"", "the server's answer is too long"),
    ],
)
async def test_an_answer_without_end_is_not_collected(url, start, result):
    async def answer(reader, writer):
        if start:  # only in SMTP does the server speak first
            await reader.read(1)
        writer.write(start + b"220-and so on\r\n" * 10_000)
        await reader.read()

    async with tcp_server(answer) as port:
        assert await send(url.format(port), NOTE) == result
