"""Which callers the peer port refuses, and the limits on the resources they use, over real sockets and TLS."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from shoal.peers import acceptor
from shoal.peers import link as link_module
from shoal.peers.frames import ControlMessage, Decoder, encode, pack
from shoal.peers.hello import Hello
from shoal.peers.link import HELLO_BYTES_MAX
from shoal.security.identity import CERTIFICATE_FILE, KEY_FILE, TlsIdentity, load_identity
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.peers import CLUSTER, Node, PeerNetwork, incarnation, peer_network
from tests.support.waiting import containing, equal_to, eventually


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[PeerNetwork]:
    async with peer_network(tmp_path / "reef") as made:
        yield made


class Caller:
    """A TLS client that sends the frames that a test gives it."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._decoder = Decoder()

    @classmethod
    async def call(cls, node: Node, context: ssl.SSLContext) -> Caller:
        host, port = node.address.split(":")
        return cls(*await asyncio.open_connection(host, int(port), ssl=context, server_hostname=""))

    def send(self, value: Any) -> None:
        self.writer.write(encode(value))

    async def read_until_closed(self) -> list[Any]:
        """Returns everything received until the other side closes."""
        values: list[Any] = []
        try:
            async with asyncio.timeout(20):
                while data := await self.reader.read(65536):
                    values += self._decoder.feed(data)
        except (ConnectionError, ssl.SSLError):
            pass
        finally:
            self.writer.close()
        return [value.value if isinstance(value, ControlMessage) else value for value in values]


def hello(node_id: str, cluster_id: str = CLUSTER, **changes: Any) -> ControlMessage:
    greeting = Hello(1, cluster_id, node_id, incarnation(node_id), (), "", False, 1)
    return ControlMessage(pack(msgspec.structs.replace(greeting, **changes)))


async def member(cluster: PeerNetwork) -> tuple[Node, TlsIdentity]:
    """Returns a node and the identity of another node that it trusts."""
    two = await cluster.node("two")
    identity = await asyncio.to_thread(cluster.identity, "one")
    two.members["one"] = incarnation("one")
    two.key_hashes["one"] = {identity.key_hash}
    return two, identity


async def refused(two: Node, context: ssl.SSLContext, *values: Any) -> list[Any]:
    """Sends values to a node, and returns everything that the node sends before it closes."""
    caller = await Caller.call(two, context)
    for value in values:
        caller.send(value)
    received = await caller.read_until_closed()
    assert two.received == []
    return received


async def test_messages_of_a_member_are_received_after_its_hello(cluster: PeerNetwork) -> None:
    two, identity = await member(cluster)
    caller = await Caller.call(two, identity.dial)
    caller.send(hello("one"))
    caller.send("message")
    await eventually(lambda: two.received, equal_to([("one", "message")]))
    caller.writer.close()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("greeting", "reason"),
    [
        (hello("one", version=2), "version"),
        (hello("one", cluster_id="lagoon"), "not-as-certified"),
        (hello("three"), "not-as-certified"),
        (hello("one", incarnation=b"wiped"), "stranger"),
        (hello("one", incarnation=b""), "malformed"),
        (hello("one", url="x" * 300), "malformed"),
        (hello("one", url="a\nb"), "malformed"),
        (hello("one", addresses=("a:1",) * 9), "malformed"),
        (hello("one", known=("a:1",) * 65), "malformed"),
    ],
    ids=["version", "cluster", "node", "incarnation", "no incarnation", "long", "control", "many", "known"],
)
async def test_an_invalid_hello_is_refused_with_the_reason(
    cluster: PeerNetwork, greeting: ControlMessage, reason: str
) -> None:
    two, identity = await member(cluster)
    received = await refused(two, identity.dial, greeting, "message")
    assert received[-1][:2] == ["refused", reason]


async def test_a_key_that_is_not_the_members_is_refused(cluster: PeerNetwork) -> None:
    two, _ = await member(cluster)
    other = await asyncio.to_thread(cluster.identity, "one", "another key")
    received = await refused(two, other.dial, hello("one"), "message")
    assert received[-1][:2] == ["refused", "stranger"]


@pytest.mark.slow
async def test_an_untrusted_peer_is_logged_once_and_backs_off(
    cluster: PeerNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await cluster.node("one"), await cluster.node("two")
    one.admit(two)
    with caplog.at_level(logging.WARNING, "shoal.transport"):
        one.dial(two)
        pauses: list[float] = []
        while len(pauses) < 12:
            await eventually(lambda: len(one.sleeps.waiting), equal_to(3))
            pauses += one.retry()
    assert max(pauses) >= 1
    refusals = [record for record in caplog.records if "stranger" in record.getMessage()]
    assert len(refusals) == 2  # Each side logs once.
    assert not one.transport.connected("two")


@pytest.mark.slow
async def test_a_repeatedly_refused_peer_is_logged_once(
    cluster: PeerNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    """The new node trusts the member, but the member does not trust the new node. Both keep dialling each other."""
    new, member = await cluster.node("new"), await cluster.node("member")
    new.admit(member)
    with caplog.at_level(logging.INFO, "shoal.transport"):
        new.dial(member)
        member.dial(new)
        await eventually(lambda: (new.retry(), member.retry(), min(len(new.seen), len(member.seen)) > 20)[2])
    assert len(caplog.records) == 2  # Each side logs once.


async def test_a_removed_node_is_disconnected(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    two.members.clear()
    two.transport.recheck()
    await eventually(lambda: not one.transport.connected("two"))
    one.transport.send("two", "message")
    await eventually(lambda: len(one.sleeps.waiting), equal_to(3))
    assert two.received == []


async def test_an_outgoing_connection_closes_when_the_peer_is_no_longer_trusted(cluster: PeerNetwork) -> None:
    one, _ = await cluster.pair()
    one.members.clear()
    one.transport.recheck()
    assert not one.transport.connected("two")
    await eventually(lambda: len(one.sleeps.waiting), equal_to(3))


async def test_another_cluster_cannot_connect(
    cluster: PeerNetwork, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    two = await cluster.node("two")
    async with peer_network(tmp_path / "lagoon", "lagoon") as lagoon:
        one = await lagoon.node("one")
        with caplog.at_level(logging.WARNING, "shoal.transport"):
            one.transport.probe([two.address])
            await eventually(lambda: caplog.text, containing("another cluster"))
        await eventually(lambda: not one.transport._probing)
        assert two.seen == one.seen == []


def unverifying(directory: Path | None = None, alpn: tuple[str, ...] = ("shoal/1",)) -> ssl.SSLContext:
    """Returns a TLS client context that does not verify the server. It may present a client certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if alpn:
        context.set_alpn_protocols(list(alpn))
    if directory is not None:
        context.load_cert_chain(directory / CERTIFICATE_FILE, directory / KEY_FILE)
    return context


async def test_a_caller_without_a_certificate_receives_nothing(cluster: PeerNetwork) -> None:
    two, _ = await member(cluster)
    assert await refused(two, unverifying(), hello("one"), "message") == []
    assert two.seen == []


async def test_a_self_signed_certificate_is_refused(cluster: PeerNetwork, tmp_path: Path) -> None:
    two, _ = await member(cluster)
    await asyncio.to_thread(forge, cluster, tmp_path / "forged", self_signed=True)
    assert await refused(two, unverifying(tmp_path / "forged"), hello("one"), "message") == []
    assert two.seen == []


async def test_a_certificate_of_another_authority_is_refused(cluster: PeerNetwork, tmp_path: Path) -> None:
    two, _ = await member(cluster)
    async with peer_network(tmp_path / "lagoon") as same_name:
        await asyncio.to_thread(same_name.identity, "one")
    context = unverifying(tmp_path / "lagoon" / "one")
    assert await refused(two, context, hello("one"), "message") == []
    assert two.seen == []


async def test_an_expired_certificate_is_accepted(cluster: PeerNetwork, tmp_path: Path) -> None:
    """Validity dates are ignored, because a board's clock may be wrong. The peer must still be a member."""
    one, two = await expired(cluster, tmp_path, "one"), await expired(cluster, tmp_path, "two")
    one.admit(two)
    two.admit(one)
    one.dial(two)
    await eventually(lambda: one.transport.connected("two"))


async def expired(cluster: PeerNetwork, tmp_path: Path, node_id: str) -> Node:
    await asyncio.to_thread(forge, cluster, tmp_path / node_id, node_id=node_id)
    return await cluster.node(node_id, await asyncio.to_thread(load_identity, tmp_path / node_id))


def forge(cluster: PeerNetwork, directory: Path, *, node_id: str = "one", self_signed: bool = False) -> None:
    """Writes an identity whose certificate expired in 1999, signed by the cluster's authority or by itself."""
    key = Ed25519PrivateKey.generate()
    authority = load_pem_private_key(cluster.authority.key, None)
    issuer = x509.load_pem_x509_certificate(cluster.authority.certificate)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, node_id)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject if self_signed else issuer.subject)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(datetime(1998, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(1999, 1, 1, tzinfo=UTC))
        .add_extension(
            x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"shoal://{CLUSTER}/{node_id}")]),
            critical=False,
        )
        .sign(key if self_signed else authority, None)
    )
    directory.mkdir(parents=True)
    (directory / "ca.pem").write_bytes(cluster.authority.certificate)
    (directory / CERTIFICATE_FILE).write_bytes(certificate.public_bytes(Encoding.PEM))
    (directory / KEY_FILE).write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


@pytest.mark.parametrize("alpn", [(), ("h2",), ("shoal/2",)])
async def test_another_protocol_is_refused(cluster: PeerNetwork, alpn: tuple[str, ...]) -> None:
    two, _ = await member(cluster)
    assert await refused(two, unverifying(cluster.directory / "one", alpn), hello("one"), "message") == []


async def test_tls_older_than_1_3_is_refused(cluster: PeerNetwork) -> None:
    two, _ = await member(cluster)
    context = unverifying(cluster.directory / "one")
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await Caller.call(two, context)


BAD_FRAMES = {
    "too long": b"\xff\xff\xff\xff\x00",
    "empty": b"\x00\x00\x00\x00\x00",
    "too deep": b"\x00\x00\x00\x23\x00" + b"\x81" * 33 + b"\x00",
    "no CBOR": b"\x00\x00\x00\x02\x00\xff",
    "unknown flag": b"\x00\x00\x00\x02\x80\x00",
    "a bomb": b"\x00\x00\x00\x0a\x01\xff\xff\xff\x01aaaaa",
    "a message in the hello's place": encode("message"),
    "a ping in the hello's place": encode(ControlMessage(["ping", 1])),
    "an unknown word": encode(ControlMessage(["sesame"])),
}


@pytest.mark.sampled
@pytest.mark.parametrize("frame", BAD_FRAMES.values(), ids=BAD_FRAMES)
async def test_a_bad_frame_ends_the_connection(cluster: PeerNetwork, frame: bytes) -> None:
    two, identity = await member(cluster)
    caller = await Caller.call(two, identity.dial)
    caller.writer.write(frame)
    caller.send(hello("one"))
    caller.send("message")
    assert {message[0] for message in await caller.read_until_closed()} <= {"hello"}
    assert two.received == []


@pytest.mark.sampled
@pytest.mark.parametrize("frame", list(BAD_FRAMES.values())[:6], ids=list(BAD_FRAMES)[:6])
async def test_a_bad_frame_of_a_member_ends_its_connection(cluster: PeerNetwork, frame: bytes) -> None:
    two, identity = await member(cluster)
    caller = await Caller.call(two, identity.dial)
    caller.send(hello("one"))
    caller.send("before")
    await eventually(lambda: two.received)
    caller.writer.write(frame)
    caller.send("behind")
    await caller.read_until_closed()
    assert two.received == [("one", "before")]


async def test_before_the_hello_a_frame_has_64_kib_at_most(cluster: PeerNetwork) -> None:
    two, identity = await member(cluster)
    fits = encode(ControlMessage(["hello", bytes(HELLO_BYTES_MAX)]))
    # Check that the frame is compressed, so that only its decompressed size exceeds the limit.
    assert fits[4] == 3
    caller = await Caller.call(two, identity.dial)
    caller.writer.write(fits)
    assert {message[0] for message in await caller.read_until_closed()} <= {"hello"}
    caller = await Caller.call(two, identity.dial)
    caller.writer.write((HELLO_BYTES_MAX + 1).to_bytes(4, "big") + b"\x00")
    assert {message[0] for message in await caller.read_until_closed()} <= {"hello"}


async def test_a_truncated_frame_is_not_delivered(cluster: PeerNetwork) -> None:
    two, identity = await member(cluster)
    caller = await Caller.call(two, identity.dial)
    caller.send(hello("one"))
    caller.writer.write(encode("message")[:-1])
    caller.writer.close()
    await eventually(lambda: two.seen and not two.transport._links)
    assert two.received == []


async def test_a_replayed_connection_delivers_no_message(cluster: PeerNetwork) -> None:
    one, two = await cluster.node("one"), await cluster.node("two")
    one.admit(two)
    two.admit(one)
    recorded: list[bytes] = []
    host, port = two.address.split(":")

    async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, back = await asyncio.open_connection(host, int(port))
        responses = asyncio.ensure_future(copy(there, writer, []))
        taken: list[bytes] = []
        await copy(reader, back, taken)
        recorded.append(b"".join(taken))
        back.close()
        await responses
        writer.close()

    async with tcp_server(record) as listening:
        one.transport.dial({"two": (f"127.0.0.1:{listening}",)})
        await eventually(lambda: one.transport.send("two", "pay 5"))
        await eventually(lambda: len(two.received), equal_to(1))
        await one.transport.close()
        await eventually(lambda: len(recorded), equal_to(2))
    for played in recorded:
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(played)
        try:
            while await reader.read(65536):
                pass
        except ConnectionError:
            pass
        writer.close()
    await eventually(lambda: not two.transport._links and not two.transport._acceptor._unproven)
    assert len(two.received) == 1


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, taken: list[bytes]) -> None:
    try:
        while data := await reader.read(65536):
            taken.append(data)
            writer.write(data)
    except ConnectionError:
        pass


async def test_a_caller_that_sends_no_hello_is_dropped(cluster: PeerNetwork) -> None:
    two, identity = await member(cluster)
    caller = await Caller.call(two, identity.dial)
    await eventually(lambda: two.transport._links)
    await two.tick(6)
    assert {message[0] for message in await caller.read_until_closed()} <= {"hello"}
    await eventually(lambda: not two.transport._links)


async def test_a_caller_that_never_starts_tls_is_dropped(cluster: PeerNetwork) -> None:
    two = await cluster.node("two", handshake_timeout_s=0.01)
    host, port = two.address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    assert await reader.read() == b""
    writer.close()
    assert not two.transport._acceptor._unproven


async def test_dialling_a_node_that_never_responds_times_out(cluster: PeerNetwork) -> None:
    one = await cluster.node("one", handshake_timeout_s=0.01)
    gone = asyncio.Event()

    async def silent(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await gone.wait()
        writer.close()

    async with tcp_server(silent) as port:
        one.transport.dial({"two": (f"127.0.0.1:{port}",)})
        # The dials for the control connection and for the bulk connection have both timed out.
        await eventually(lambda: len(one.sleeps.waiting), equal_to(3))
        gone.set()


async def test_noise_instead_of_tls_is_dropped(cluster: PeerNetwork) -> None:
    two = await cluster.node("two")
    host, port = two.address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(b"GET / HTTP/1.1\r\n\r\n" * 100)
    try:
        while await reader.read(65536):
            pass
    except ConnectionError:
        pass
    writer.close()
    await eventually(lambda: not two.transport._acceptor._unproven)
    assert two.seen == []


async def test_unauthenticated_connections_are_limited_and_a_member_connects_later(
    cluster: PeerNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "UNPROVEN_PER_SECOND_MAX", 1000)
    one, two = await cluster.node("one"), await cluster.node("two")
    one.admit(two)
    two.admit(one)
    host, port = two.address.split(":")
    crowd = [await asyncio.open_connection(host, int(port)) for _ in range(40)]
    for reader, _ in crowd[32:]:
        assert await reader.read() == b""
    assert len(two.transport._acceptor._unproven) == 32
    for _, writer in crowd:
        writer.close()
    await eventually(lambda: not two.transport._acceptor._unproven)
    one.dial(two)
    await one.until_connected("two")


@pytest.mark.slow
async def test_connections_per_host_and_second_are_limited_except_for_trusted_peers(
    cluster: PeerNetwork,
) -> None:
    two, identity = await member(cluster)
    for _ in range(30):
        caller = await Caller.call(two, identity.dial)
        caller.send(hello("one"))
        await eventually(lambda: any(link.ready for link in two.transport._links))
        caller.writer.close()
        await eventually(lambda: not two.transport._links)
    host, port = two.address.split(":")
    for _ in range(acceptor.UNPROVEN_PER_SECOND_MAX):
        _, writer = await asyncio.open_connection(host, int(port))
        writer.close()
    await eventually(lambda: two.transport._acceptor._recent["127.0.0.1"] == acceptor.UNPROVEN_PER_SECOND_MAX)
    await eventually(lambda: not two.transport._acceptor._unproven)
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await Caller.call(two, identity.dial)
    await two.tick()
    await eventually(lambda: not two.transport._acceptor._recent)
    caller = await Caller.call(two, identity.dial)
    caller.writer.close()


async def test_a_caller_that_keeps_its_side_open_does_not_block_shutdown(
    cluster: PeerNetwork,
) -> None:
    """Shutdown must finish even if a transport was closed twice, which makes its `abort` do nothing.

    asyncio itself closes a transport twice after an abandoned TLS handshake.
    """
    two, identity = await member(cluster)
    caller = await Caller.call(two, identity.dial)
    await eventually(lambda: two.transport._links)
    caller.writer.transport.pause_reading()
    (link,) = two.transport._links
    link._transport.close()
    link._transport.close()
    await asyncio.wait_for(two.transport.close(), link_module.TLS_SHUTDOWN_S + 5)
    caller.writer.transport.abort()
    await asyncio.sleep(0)
