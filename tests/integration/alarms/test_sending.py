"""Notifications to real web, mail and MQTT servers on loopback, and to servers that misbehave.

Certificates are verified, responses are limited, and text adds no mail header.
"""

from __future__ import annotations

import asyncio
import email
import email.policy
import getpass
import json
import random
import shutil
import socket
import ssl
import subprocess
import time
from contextlib import asynccontextmanager, suppress
from urllib.parse import quote

import pytest
from aiosmtpd.smtp import SMTP, AuthResult
from paho.mqtt.client import CallbackAPIVersion, Client

from shoal.features.alarms.notify.mail import greeting_name
from shoal.features.alarms.notify.sending import deliver, send
from shoal.features.alarms.notify.webhook import retry_after_s
from shoal.features.alarms.views import Notification
from shoal.outbound import attempt
from shoal.security.certificates import make_ca, make_key, make_request, sign
from shoal_host.local.cluster_layout import free_ports
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.alarms import HOT, SECRET, hurry, measure, set_alarm, webhook
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import equal_to, eventually

NOTE = Notification(
    "id-1", "firing", "oven", "31 °C", "2027-01-01T00:00:00.000000Z", "main", "hot", "Fires.", "hot: 31 °C"
)
ADDRESSES = "?from=board@x.test&to=ada+alarms@x.test,bob@x.test"
UNTRUSTED = "the server's certificate is not trusted"
URLS = ["http://127.0.0.1:{}", "mqtt://127.0.0.1:{}/t", "smtp://127.0.0.1:{}" + ADDRESSES]
MOSQUITTO = shutil.which("mosquitto") or shutil.which("/usr/sbin/mosquitto")


@pytest.fixture
def tls(tmp_path):
    """The TLS context of a server at 127.0.0.1. Its files are in `tmp_path`."""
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
        self.greetings = []
        self.refusals = {}
        self.confirmation = "250 OK"
        self.delay_s = 0

    def authenticate(self, server, session, envelope, mechanism, login):
        self.passwords.append(login.password.decode())
        return AuthResult(success=self.passwords[-1] == SECRET, handled=False)

    async def handle_RCPT(self, server, session, envelope, address, options):  # noqa: N802 - named by aiosmtpd
        if address not in self.refusals:
            envelope.rcpt_tos.append(address)
        return self.refusals.get(address, "250 OK")

    async def handle_DATA(self, server, session, envelope):  # noqa: N802 - named by aiosmtpd
        self.mails.append(
            (envelope.rcpt_tos, email.message_from_bytes(envelope.content, policy=email.policy.default))
        )
        self.greetings.append(session.host_name)
        await asyncio.sleep(self.delay_s)
        return self.confirmation


@asynccontextmanager
async def mail_server(*, starttls=None, tls=None, login=True):
    inbox, sessions = Inbox(), []

    def session():
        sessions.append(
            SMTP(
                inbox,
                hostname="test",
                tls_context=starttls,
                authenticator=inbox.authenticate,
                auth_require_tls=bool(starttls) or not login,
            )
        )
        return sessions[-1]

    async with await asyncio.get_running_loop().create_server(session, "127.0.0.1", 0, ssl=tls) as server:
        inbox.port = server.sockets[0].getsockname()[1]
        yield inbox
        await eventually(lambda: not any(each.transport for each in sessions))


@pytest.fixture
def broker(tmp_path, tls):
    """Runs an MQTT broker that has the user `ada`, and yields its unencrypted port and its TLS port."""
    if MOSQUITTO is None:
        pytest.skip("MQTT IS NOT TESTED: install Debian's mosquitto")
    plain, secure = free_ports(2)
    subprocess.run(["mosquitto_passwd", "-c", "-b", "users", "ada", SECRET], cwd=tmp_path, check=True)
    (tmp_path / "acl").write_text("user ada\ntopic readwrite shop/#\n")
    (tmp_path / "conf").write_text(
        f"user {getpass.getuser()}\nallow_zero_length_clientid false\nacl_file acl\n"
        f"password_file users\nlistener {plain} 127.0.0.1\n"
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
        assert hook.attempts == [NOTE.body()] * 2


@pytest.mark.parametrize(("scheme", "option"), [("smtp", "starttls"), ("smtps", "tls")])
async def test_mail_and_its_password_go_only_to_a_trusted_server(scheme, option, tls, trust):
    async with mail_server(**{option: tls}) as inbox:
        url = f"{scheme}://ada:{SECRET}@127.0.0.1:{inbox.port}{ADDRESSES}"
        assert UNTRUSTED in await send(url, NOTE)
        assert not inbox.passwords
        trust()
        assert await send(url, NOTE) is None
        assert await send(url.replace(SECRET, "x"), NOTE) == "the server refused the user or the password"
    ((recipients, mail),) = inbox.mails
    assert recipients == ["ada+alarms@x.test", "bob@x.test"]
    assert (mail["Subject"], mail["Message-ID"]) == (NOTE.text, "<id-1@x.test>")
    assert mail.get_content().startswith(NOTE.text)


async def test_a_mail_password_is_sent_unencrypted_only_to_loopback():
    async with mail_server() as inbox:
        # 127.1 is short for 127.0.0.1, but the mail sender does not recognise it as a loopback address.
        assert "no STARTTLS" in await send(f"smtp://ada:{SECRET}@127.1:{inbox.port}{ADDRESSES}", NOTE)
        assert not inbox.passwords
        assert await send(f"smtp://ada:{SECRET}@127.0.0.1:{inbox.port}{ADDRESSES}", NOTE) is None


async def test_the_name_of_a_stream_adds_no_mail_header(tmp_path, monkeypatch):
    hurry(monkeypatch)
    async with mail_server() as inbox, running_node(tmp_path) as node:
        await set_alarm(node, "hot", HOT, URLS[2].format(inbox.port))
        for count, stream in enumerate(("a\r\nBcc: eve@x.test", "=?utf-8?q?a=0D=0ABcc:_eve@x.test?="), 1):
            await measure(node, quote(stream), 31)
            await eventually(lambda count=count: len(inbox.mails) == count)
        await set_alarm(node, "both", HOT, URLS[2].format(inbox.port))
        await eventually(lambda: len(inbox.mails), equal_to(3))
    assert not any("Bcc" in mail for _, mail in inbox.mails)
    *lone, group = (mail["Subject"] for _, mail in inbox.mails)
    assert all("eve@x.test" in subject for subject in lone)
    assert group == "[firing] both: 2 notifications"


async def test_a_subscriber_of_a_broker_gets_the_notification(broker, trust):
    plain, secure = broker
    got, subscribed = [], []
    client = Client(CallbackAPIVersion.VERSION2, "subscriber")
    client.on_message = lambda _client, _data, message: got.append((message.qos, json.loads(message.payload)))
    client.on_subscribe = lambda *respond: subscribed.append(respond)
    client.username_pw_set("ada", SECRET)
    client.connect("127.0.0.1", plain)
    client.subscribe("shop/alarms", qos=1)
    with client.socket():
        await eventually(lambda: client.loop_read() or subscribed)
        assert (
            await send(f"mqtt://ada:x@127.0.0.1:{plain}/t", NOTE)
            == "the broker refused the connection: not authorized"
        )
        assert await send(f"mqtt://ada:{SECRET}@127.0.0.1:{plain}/shop/alarms", NOTE) is None
        assert (
            await send(f"mqtt://ada:{SECRET}@127.0.0.1:{plain}/denied", NOTE)
            == "the broker refused the message for this topic: not authorized"
        )
        url = f"mqtts://ada:{SECRET}@127.0.0.1:{secure}/shop/alarms"
        assert UNTRUSTED in await send(url, NOTE)
        trust()
        assert await send(url, NOTE) is None
        await eventually(lambda: client.loop_read() or len(got) == 2)
    assert got == [(1, NOTE.body())] * 2


@pytest.mark.parametrize("url", URLS)
async def test_a_server_that_is_down_or_silent_is_reported(url, monkeypatch):
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        assert await send(url.format(not_listening.getsockname()[1]), NOTE) == "connection refused"
    monkeypatch.setattr(attempt, "TIMEOUT_S", 0.05)
    async with tcp_server(lambda reader, _: reader.read()) as port:
        assert await send(url.format(port), NOTE) == "the server did not respond in time"


@pytest.mark.parametrize(
    ("url", "start", "result"),
    [
        (URLS[0], b"HTTP/1.1 200 OK\r\n\r\n", None),
        (URLS[1], b"\x20\xff\xff\xff\x7f", "the server's response is too long"),
        (URLS[2], b"", "the server's response is too long"),
    ],
)
async def test_an_endless_response_is_not_buffered(url, start, result):
    async def respond(reader, writer):
        if start:  # the client speaks first, except in SMTP (where `start` is empty)
            await reader.read(1)
        writer.write(start + b"220-and so on\r\n" * 10_000)
        await reader.read()

    async with tcp_server(respond) as port:
        assert await send(url.format(port), NOTE) == result


@pytest.mark.parametrize(
    ("host_name", "address", "name"),
    [
        ("shed.example.org", "10.0.0.2", "shed.example.org"),
        ("shed", "10.0.0.2", "[10.0.0.2]"),
        ("shed.local", "10.0.0.2", "[10.0.0.2]"),
        ("my_shed.example.org", "10.0.0.2", "[10.0.0.2]"),
        ("shed", "fe80::2%eth0", "[IPv6:fe80::2]"),
    ],
)
def test_the_greeting_is_a_full_name_or_an_address(host_name, address, name):
    assert greeting_name(host_name, address) == name


async def test_a_mail_server_on_the_board_needs_no_trusted_certificate(tls, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "shed")
    async with mail_server(starttls=tls) as inbox:
        assert await send(URLS[2].format(inbox.port), NOTE) is None
        assert "SSL_CERT_FILE" in await send(f"smtp://127.1:{inbox.port}{ADDRESSES}", NOTE)
    assert inbox.greetings == ["[127.0.0.1]"]


async def test_a_login_at_a_server_without_authentication_is_explained():
    async with mail_server(login=False) as inbox:
        assert "offers no login" in await send(f"smtp://ada:x@127.0.0.1:{inbox.port}{ADDRESSES}", NOTE)


@pytest.mark.slow
async def test_a_slow_confirmation_is_awaited_except_in_a_test(monkeypatch):
    monkeypatch.setattr(attempt, "TIMEOUT_S", 0.6)
    async with mail_server() as inbox:
        inbox.delay_s, url = 1.4, URLS[2].format(inbox.port)
        outcome, tested = await asyncio.gather(deliver(url, NOTE, frozenset()), send(url, NOTE))
    assert outcome.status == "delivered"
    assert "in time" in tested


async def test_a_refused_recipient_does_not_keep_the_mail_from_the_others():
    async with mail_server() as inbox:
        url = URLS[2].format(inbox.port)
        inbox.refusals = {"bob@x.test": "450 4.2.0 Greylisted"}
        first = await deliver(url, NOTE, frozenset())
        assert (first.status, first.reached) == ("partial", {"ada+alarms@x.test"})
        assert (await deliver(url, NOTE, first.reached)).status == "partial"
        inbox.refusals = {}
        assert (await deliver(url, NOTE, first.reached))[:2] == ("delivered", None)
        inbox.refusals = {"bob@x.test": f"550 5.1.1 <relay@x.test> {SECRET}"}
        assert (await deliver(url, NOTE, frozenset()))[:2] == (
            "delivered",
            "the server refused the recipient bob@x.test with 550 5.1.1; the other recipients have the mail",
        )
        inbox.refusals["ada+alarms@x.test"] = "554 5.7.1 Relay access denied"
        nobody = await deliver(url, NOTE, frozenset())
    assert nobody.status == "failed"
    assert "requires a login" in nobody.error
    assert [to for to, _ in inbox.mails] == [["ada+alarms@x.test"], ["bob@x.test"], ["ada+alarms@x.test"]]


@pytest.mark.parametrize(("confirmation", "status"), [("451 later", "failed"), ("554 spam", "refused")])
async def test_only_a_permanent_refusal_is_blamed_on_the_mail(confirmation, status):
    async with mail_server() as inbox:
        inbox.confirmation = confirmation
        assert (await deliver(URLS[2].format(inbox.port), NOTE, frozenset())).status == status


async def test_a_password_that_http_cannot_carry_is_named_as_the_cause():
    async with webhook() as hook:
        assert "Latin-1" in await send(hook.url.replace("//", "//ada:%E2%82%AC@"), NOTE)


async def mqtt_packet(reader):
    await reader.readexactly(1)
    length = (await reader.readexactly(1))[0]
    if length >= 128:
        length += 128 * ((await reader.readexactly(1))[0] - 1)
    return await reader.readexactly(length)


@pytest.mark.parametrize("url", ["http://localhost:{}", "mqtt://localhost:{}/t"])
async def test_the_time_to_connect_is_not_taken_from_the_time_to_respond(url, monkeypatch):
    def resolve_slowly(_host, *arguments, resolve=socket.getaddrinfo, **options):
        time.sleep(1.1)
        return resolve("127.0.0.1", *arguments, **options)

    async def respond_slowly(reader, writer):
        if url.startswith("mqtt"):
            await mqtt_packet(reader)
            writer.write(b"\x20\x03\0\0\0")
            response = b"\x40\x02" + (await mqtt_packet(reader))[3:5]
        else:
            response = b"HTTP/1.1 204 No Content\r\n\r\n"
        await asyncio.sleep(1.1)
        writer.write(response)
        await reader.read()

    monkeypatch.setattr(attempt, "TIMEOUT_S", 2)
    monkeypatch.setattr(socket, "getaddrinfo", resolve_slowly)
    async with tcp_server(respond_slowly) as port:
        assert (await deliver(url.format(port), NOTE, frozenset()))[:2] == ("delivered", None)


@pytest.mark.parametrize("refusal", [b"\x20\x02\0\x01", b"\x20\x03\0\x84\0", b"\x20\x02\0\x02", b"", None])
async def test_a_broker_without_mqtt_5_gets_the_message_with_3_1_1(refusal, monkeypatch):
    monkeypatch.setattr(attempt, "TIMEOUT_S", 1 if refusal is None else 10)
    versions = []

    async def serve(reader, writer):
        versions.append((await mqtt_packet(reader))[6])
        if versions[-1] == 4:
            writer.write(b"\x20\x02\0\0")
            writer.write(b"\x40\x02" + (await mqtt_packet(reader))[3:5])
        elif refusal is not None:
            writer.write(refusal)
            writer.write_eof()
        await reader.read()

    async with tcp_server(serve) as port:
        assert (await deliver(URLS[1].format(port), NOTE, frozenset()))[:2] == ("delivered", None)
    is_declined = refusal in {b"\x20\x02\0\x01", b"\x20\x03\0\x84\0"}
    assert versions == ([5, 4] if is_declined else [5, 4, 5])


@pytest.mark.parametrize(
    ("response", "status", "error"),
    [
        (b"\x40\x03\0\x01\x10", "delivered", ""),
        (b"\x40\x03\0\x01\x97", "failed", "quota exceeded"),
        (b"\xe0\x03\x95\0\0", "refused", "packet too large"),
        (b"\x40\x03\0\x01\x95", "refused", "packet too large"),
        (b"\x40\x80\x01\0\x01\x95\x7c\x1f\0\x79" + b"x" * 121, "refused", "packet too large"),
        (b"\x40\x03\0\x09\x95\x40\x02\0\x01", "delivered", ""),  # the refusal names another message
        (b"\x40\x03\0\x01\x05", "failed", "may publish to the topic"),  # no such reason code
        (b"\x40\x03\0", "failed", "may publish to the topic"),
        (b"\x40\xff\xff\xff\xff\xff", "failed", "may publish to the topic"),
        (b"", "failed", "may publish to the topic"),
    ],
)
async def test_the_reason_code_of_a_broker_determines_the_outcome(response, status, error):
    async def serve(reader, writer):
        await mqtt_packet(reader)
        writer.write(b"\x20\x03\0\0\0")
        await mqtt_packet(reader)
        writer.write(response)
        with suppress(OSError):  # the client may already have hung up on a broken packet
            writer.write_eof()
        await reader.read()

    async with tcp_server(serve) as port:
        outcome = await deliver(URLS[1].format(port), NOTE, frozenset())
    assert outcome.status == status
    assert error in (outcome.error or "")


@pytest.mark.parametrize(
    ("head", "status", "error", "pause_s"),
    [
        ("429 x\r\nRetry-After: 20", "failed", "rate limit", 20),
        ("413 x\r\nRetry-After: 20", "failed", "too large", 20),
        ("400 x", "refused", "400", 0),
        ("401 x", "failed", "check the login", 0),
        (f"301 x\r\nLocation: https://127.0.0.1/{SECRET}", "failed", "use https://", 0),
        (f"307 x\r\nLocation: /{SECRET}/", "failed", "add / to the path", 0),
        (f"302 x\r\nLocation: //{SECRET}.test/login", "failed", "another host", 0),
        ("302 x\r\nLocation: //[", "failed", "use the final URL", 0),
        (SECRET, "failed", "not valid HTTP", 0),
    ],
)
async def test_the_response_of_a_plain_webhook_determines_the_outcome(
    head, status, error, pause_s, monkeypatch
):
    monkeypatch.delattr(ssl.SSLContext, "load_default_certs")
    # Prevents reuse of an SSL context that an earlier test cached.
    monkeypatch.setenv("SSL_CERT_FILE", __file__)

    async def serve(reader, writer):
        await reader.read(1)
        writer.write(f"HTTP/1.1 {head}\r\nContent-Length: 0\r\n\r\n".encode())
        await reader.read()

    async with tcp_server(serve) as port:
        outcome = await deliver(f"http://127.0.0.1:{port}/{SECRET}", NOTE, frozenset())
    assert (outcome.status, outcome.retry_after_s) == (status, pause_s)
    assert error in outcome.error
    assert SECRET not in outcome.error


@pytest.mark.parametrize(
    ("headers", "pause_s"),
    [
        ({"Retry-After": "1.5"}, 1.5),
        ({"Retry-After": "999999"}, 3600),
        ({"Retry-After": "Thu, 01 Jan 1970 00:02:00 GMT"}, 20),
        ({"Retry-After": "Fri Jan  1 00:00:30 2027", "Date": "Friday, 01-Jan-27 00:00:00 GMT"}, 30),
        *(({"Retry-After": text}, 0) for text in ("-1", "nan", "soon", "Thu, 01 Jan 1970 00:00:01 GMT")),
    ],
)
def test_retry_after_is_read_as_seconds_or_as_a_date(headers, pause_s):
    assert retry_after_s(headers, now_s=100) == pause_s


def test_any_retry_after_header_gives_a_valid_pause():
    chance = random.Random(1)
    words = [
        "Fri,",
        "1",
        "Jan",
        "2027",
        "9" * 400,
        "00:00:30",
        "0:" + "9" * 400,
        "GMT",
        "-",
        "+99999",
        "inf",
        "",
    ]
    for _ in range(3000):
        headers = {
            name: " ".join(chance.choices(words, k=chance.randint(1, 6))) for name in ("Retry-After", "Date")
        }
        assert 0 <= retry_after_s(headers, now_s=100.5) <= 3600
