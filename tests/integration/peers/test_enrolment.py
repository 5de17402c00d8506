"""Enrolment over real TLS on loopback: which nodes get a certificate, and which are refused."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from shoal.cluster.enrolment import applicant
from shoal.cluster.enrolment import signer as enroller_module
from shoal.cluster.enrolment.applicant import enrol, enrol_at_first_start
from shoal.cluster.enrolment.join_tokens import JoinTokens, TokenText, read_token, write_token
from shoal.cluster.enrolment.messages import (
    EXCHANGE_TIMEOUT_S,
    MESSAGE_BYTES_MAX,
    Denied,
    Enrolled,
    Join,
    Offer,
    receive,
    send,
)
from shoal.cluster.enrolment.signer import AGE_S
from shoal.errors import ConfigError, EnrolmentRefused, Unreachable
from shoal.peers.frames import ControlMessage, encode, pack
from shoal.security.authority import add_https_authority, issue_node, load_authority
from shoal.security.certificates import (
    CertificateError,
    hosts_of,
    make_ca,
    make_key,
    make_request,
    subject_of,
)
from shoal.security.https import is_trusted, make_https_key
from shoal.security.identity import CERTIFICATE_FILE, KEY_FILE, joining_context, load_identity, node_key
from tests.support.fixtures.enrolment import Asker, EnrolmentServer, enrolment_server, make_token
from tests.support.fixtures.peers import PeerNetwork
from tests.support.waiting import eventually


@pytest.fixture
async def issuer(tmp_path: Path) -> AsyncIterator[EnrolmentServer]:
    async with enrolment_server(tmp_path / "desk") as made:
        yield made


async def token_of(issuer: EnrolmentServer, *arguments: Any, **options: Any) -> str:
    return await asyncio.to_thread(issuer.token, *arguments, **options)


async def refusal(
    issuer: EnrolmentServer, token: str, directory: Path, node_id: str = "board"
) -> EnrolmentRefused:
    with pytest.raises(EnrolmentRefused) as caught:
        await enrol([issuer.address], token, directory, node_id)
    assert not (directory / CERTIFICATE_FILE).exists()
    return caught.value


# -- certificates for browsers --------------------------------------------------------------------


@pytest.mark.parametrize(("named", "certified"), [("", False), ("board.example.org", True)])
async def test_a_public_name_is_certified_for_browsers_only_if_the_token_names_it(
    issuer: EnrolmentServer, tmp_path: Path, caplog: pytest.LogCaptureFixture, *, named: str, certified: bool
) -> None:
    await asyncio.to_thread(add_https_authority, issuer.directory)
    await enrol([issuer.address], await token_of(issuer, named), tmp_path / "new", "board.example.org")
    https = (tmp_path / "new" / "https.pem").read_bytes()
    assert is_trusted(https, (tmp_path / "new" / "ca.pem").read_bytes())
    assert {"localhost", "127.0.0.1", "board.example.org.local"} < set(hosts_of(https))
    assert ("board.example.org" in hosts_of(https)) == certified
    assert ("board.example.org" in "".join(m for m in caplog.messages if "cannot use" in m)) != certified


@pytest.mark.parametrize("had_https", [False, True])
async def test_a_renewal_keeps_the_names_that_the_operator_gave(
    issuer: EnrolmentServer, tmp_path: Path, caplog: pytest.LogCaptureFixture, *, had_https: bool
) -> None:
    board, hosts = tmp_path / "board", ["board.example.org", "192.0.2.7"]
    authorities = await asyncio.to_thread(
        add_https_authority if had_https else load_authority, issuer.directory
    )
    await asyncio.to_thread(partial(issue_node, authorities, "board", board, hosts=hosts))
    await asyncio.to_thread(add_https_authority, issuer.directory)
    served = board / ("https.pem" if had_https else CERTIFICATE_FILE)
    before = served.read_bytes()
    await enrol([issuer.address], await token_of(issuer), board, renew=True)
    assert served.read_bytes() != before
    assert set(hosts) < set(hosts_of(served.read_bytes()))
    assert (board / "https.pem").exists() == had_https != ("issue --browsers" in caplog.text)


async def test_a_missing_https_key_is_reported_and_a_later_renewal_helps(
    issuer: EnrolmentServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await asyncio.to_thread(add_https_authority, issuer.directory)
    key = (issuer.directory / "https-ca-key.pem").rename(tmp_path / "aside")
    await enrol([issuer.address], await token_of(issuer), tmp_path / "new", "board")
    assert "https-ca-key.pem is missing" in caplog.text
    assert not (tmp_path / "new" / "https.pem").exists()
    key.rename(issuer.directory / "https-ca-key.pem")
    await enrol([issuer.address], await token_of(issuer), tmp_path / "new", renew=True)
    assert (tmp_path / "new" / "https.pem").exists()


async def test_a_certificate_for_browsers_goes_when_its_authority_goes(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    before = (issuer.directory / "ca.pem").read_bytes()
    await asyncio.to_thread(add_https_authority, issuer.directory)
    await enrol([issuer.address], await token_of(issuer), tmp_path / "new", "board")
    (issuer.directory / "ca.pem").write_bytes(before)
    await enrol([issuer.address], await token_of(issuer), tmp_path / "new", renew=True)
    assert not (tmp_path / "new" / "https.pem").exists()


async def test_an_unusable_https_key_is_refused_and_leaves_the_token_valid(
    issuer: EnrolmentServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await asyncio.to_thread(add_https_authority, issuer.directory)
    token = await token_of(issuer)
    with monkeypatch.context() as patch:
        patch.setattr(applicant, "public_key_of", lambda _key: b"noise")
        assert (await refusal(issuer, token, tmp_path / "one")).reason == "malformed"
    await enrol([issuer.address], token, tmp_path / "two", "board")


async def test_a_certificate_for_another_https_key_is_not_stored(
    issuer: EnrolmentServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await asyncio.to_thread(add_https_authority, issuer.directory)
    other = applicant.public_key_of(make_https_key())
    monkeypatch.setattr(applicant, "public_key_of", lambda _key: other)
    with pytest.raises(Unreachable, match="for another key"):
        await enrol([issuer.address], await token_of(issuer), tmp_path / "new", "board")
    assert not (tmp_path / "new" / "https.pem").exists()


# -- accepted requests ----------------------------------------------------------------------------


async def test_a_node_with_a_token_gets_its_identity_and_can_connect_as_a_member(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    token = await token_of(issuer)
    subject = await enrol([issuer.address], token, tmp_path / "new", "board")
    identity = await asyncio.to_thread(load_identity, tmp_path / "new")
    assert (
        (subject.cluster_id, subject.node_id) == (identity.cluster_id, identity.node_id) == ("reef", "board")
    )
    assert (tmp_path / "new" / KEY_FILE).stat().st_mode & 0o777 == 0o600
    reef = PeerNetwork(tmp_path / "reef")
    node = await reef.node("board", identity)
    try:
        node.admit(issuer.node)
        issuer.node.admit(node)
        node.dial(issuer.node)
        await eventually(lambda: node.transport.connected("desk"))
    finally:
        await reef.close()


async def test_an_enrolled_node_is_not_a_member_yet(issuer: EnrolmentServer, tmp_path: Path) -> None:
    await enrol([issuer.address], await token_of(issuer), tmp_path / "new", "board")
    reef = PeerNetwork(tmp_path / "reef")
    node = await reef.node("board", await asyncio.to_thread(load_identity, tmp_path / "new"))
    try:
        node.admit(issuer.node)
        node.dial(issuer.node)
        await eventually(lambda: issuer.node.seen and len(node.sleeps.waiting) == 3)
        assert not node.transport.connected("desk")
    finally:
        await reef.close()


async def test_without_a_name_a_node_is_named_after_its_key(issuer: EnrolmentServer, tmp_path: Path) -> None:
    subject = await enrol([issuer.address], await token_of(issuer), tmp_path / "new")
    assert subject.node_id == f"board-{subject.key_hash.hex()[:12]}"


async def test_the_first_address_that_responds_is_enough(issuer: EnrolmentServer, tmp_path: Path) -> None:
    addresses = ["127.0.0.1:1", "no address", issuer.address]
    assert (await enrol(addresses, await token_of(issuer), tmp_path / "new", "board")).node_id == "board"


async def test_the_same_node_may_retry_when_the_response_was_lost(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    token = await token_of(issuer)
    await enrol([issuer.address], token, tmp_path / "new", "board")
    (tmp_path / "new" / CERTIFICATE_FILE).unlink()  # Simulate a power cut before the certificate was saved.
    assert (await enrol([issuer.address], token, tmp_path / "new", "board")).node_id == "board"


# -- refused requests -----------------------------------------------------------------------------


async def test_a_used_token_is_refused_for_another_key(issuer: EnrolmentServer, tmp_path: Path) -> None:
    token = await token_of(issuer)
    await enrol([issuer.address], token, tmp_path / "first", "board")
    error = await refusal(issuer, token, tmp_path / "second")
    assert error.reason == "used-token"
    assert "used by node 'board'" in str(error)


async def test_a_used_token_is_refused_for_another_name_with_the_same_key(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    token = await token_of(issuer)
    await enrol([issuer.address], token, tmp_path / "new", "board")
    (tmp_path / "new" / CERTIFICATE_FILE).unlink()
    assert (await refusal(issuer, token, tmp_path / "new", "other")).reason == "used-token"


async def test_only_one_of_two_concurrent_nodes_with_the_same_token_is_enrolled(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    token = await token_of(issuer)
    tries = [enrol([issuer.address], token, tmp_path / name, name) for name in ("one", "two")]
    results = await asyncio.gather(*tries, return_exceptions=True)
    assert sorted(type(result).__name__ for result in results) == ["EnrolmentRefused", "Subject"]


async def test_a_token_for_another_node_is_refused(issuer: EnrolmentServer, tmp_path: Path) -> None:
    token = await token_of(issuer, "kitchen")
    assert (await refusal(issuer, token, tmp_path / "new")).reason == "other-node"
    assert (await enrol([issuer.address], token, tmp_path / "new", "kitchen")).node_id == "kitchen"


async def test_a_revoked_token_is_refused(issuer: EnrolmentServer, tmp_path: Path) -> None:
    token = await token_of(issuer)
    tokens = JoinTokens(issuer.directory)
    (kept,) = await asyncio.to_thread(tokens.tokens)
    await asyncio.to_thread(tokens.revoke, kept.id)
    assert (await refusal(issuer, token, tmp_path / "new")).reason == "unknown-token"


async def test_a_token_expires_by_uptime_if_the_clock_is_not_trusted(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    issuer.clock.set_wall(0, "unknown")
    # The server ages its tokens once as it starts, which must not meet this one.
    await eventually(lambda: any(seconds == AGE_S for seconds, _ in issuer.sleeps.waiting))
    token = await token_of(issuer, lifetime_s=5 * AGE_S, created_us=0)
    for _ in range(5):
        assert (await asyncio.to_thread(JoinTokens(issuer.directory).tokens))[0].is_valid(None)
        await advance_a_minute(issuer)
    assert (await refusal(issuer, token, tmp_path / "new")).reason == "unknown-token"


async def test_a_token_expires_by_the_clock_if_it_is_trusted(issuer: EnrolmentServer, tmp_path: Path) -> None:
    token = await token_of(issuer)
    issuer.clock.advance(3600 * 1000)
    assert (await refusal(issuer, token, tmp_path / "new")).reason == "unknown-token"


async def advance_a_minute(issuer: EnrolmentServer) -> None:
    def left() -> int:
        return JoinTokens(issuer.directory).tokens()[0].left_s

    before = await asyncio.to_thread(left)
    await eventually(lambda: any(seconds == AGE_S for seconds, _ in issuer.sleeps.waiting))
    issuer.sleeps.end(lambda seconds: seconds == AGE_S)
    await eventually(lambda: any(seconds == AGE_S for seconds, _ in issuer.sleeps.waiting))
    assert await asyncio.to_thread(left) == before - AGE_S


async def test_the_name_of_a_member_needs_a_token_for_that_very_name(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    issuer.members["board"] = b"the member's key"
    assert (await refusal(issuer, await token_of(issuer), tmp_path / "new")).reason == "taken"
    token = await token_of(issuer, "board")
    assert (await enrol([issuer.address], token, tmp_path / "new", "board")).node_id == "board"


async def test_a_removed_node_needs_a_token_like_any_other_node(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    """The removed node's certificate is still signed by the authority, but enrolment ignores it."""
    await enrol([issuer.address], await token_of(issuer), tmp_path / "removed", "board")
    identity = await asyncio.to_thread(load_identity, tmp_path / "removed")
    context = identity.dial
    context.set_alpn_protocols(["shoal-enrol/1"])
    request = await asyncio.to_thread(lambda: make_request("board", node_key(tmp_path / "removed")))
    response = await asked(issuer, Join(b"x" * 16, "board", request), context)
    assert isinstance(response, Denied)
    assert response.reason == "unknown-token"


async def asked(issuer: EnrolmentServer, join: Join, context: Any = None) -> Any:
    """Sends a join request that the test has built, and returns the response."""
    asker = await Asker.call(issuer.address, context or joining_context())
    offer = await receive(asker.reader, Offer)
    assert offer.version == 1
    send(asker.writer, join)
    response = await receive(asker.reader, Enrolled | Denied)
    asker.writer.transport.abort()
    return response


@pytest.mark.parametrize(
    ("request_pem", "node_id"),
    [
        (b"", "board"),
        (b"-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n", "board"),
        (make_request("other", make_key()), "board"),
        (make_request("board", make_key()), "a/b"),
        (make_request("board", make_key()), ""),
    ],
    ids=["none", "noise", "of another node", "an id that is none", "no id"],
)
async def test_a_bad_request_is_refused_and_does_not_use_the_token_up(
    issuer: EnrolmentServer, tmp_path: Path, request_pem: bytes, node_id: str
) -> None:
    token = await token_of(issuer)
    response = await asked(issuer, Join(read_token(token).secret, node_id, request_pem))
    assert isinstance(response, Denied)
    assert response.reason == "malformed"
    assert (await enrol([issuer.address], token, tmp_path / "new", "board")).node_id == "board"


async def test_a_request_is_not_parsed_without_a_valid_token(
    issuer: EnrolmentServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed: list[bytes] = []
    monkeypatch.setattr(enroller_module, "request_key_hash", parsed.append)
    await token_of(issuer)
    response = await asked(issuer, Join(b"\0" * 16, "board", make_request("board", make_key())))
    assert response.reason == "unknown-token"
    assert parsed == []


FRAMES = {
    "too long": (MESSAGE_BYTES_MAX + 1).to_bytes(4, "big") + b"\0",
    "the longest": b"\xff" * 5,
    "too deep": b"\0\0\0\x23\x02" + b"\x81" * 33 + b"\0",
    "no CBOR": b"\0\0\0\2\2\xff",
    "no word": encode(["join", b"x", "board", b""]),
    "another word": encode(ControlMessage(["hello"])),
    "two words": encode(ControlMessage(pack(Join(b"", "a", b"")))) * 2,
    "large by LZ4": encode(ControlMessage(pack(Join(bytes(MESSAGE_BYTES_MAX * 2), "a", b"")))),
}


@pytest.mark.parametrize("frame", FRAMES.values(), ids=FRAMES)
async def test_a_bad_frame_closes_the_connection_without_a_response(
    issuer: EnrolmentServer, frame: bytes
) -> None:
    asker = await Asker.call(issuer.address, joining_context())
    await receive(asker.reader, Offer)
    asker.writer.write(frame)
    async with asyncio.timeout(EXCHANGE_TIMEOUT_S / 2):  # The server must close well before its timeout.
        assert await asker.rest() == b""
    await eventually(lambda: not issuer.enroller._serving)


@pytest.mark.parametrize("frame", [b"", encode(ControlMessage(pack(Join(b"x", "board", b"request"))))[:-1]])
async def test_a_client_that_disconnects_midway_leaves_no_state(
    issuer: EnrolmentServer, frame: bytes
) -> None:
    asker = await Asker.call(issuer.address, joining_context())
    await receive(asker.reader, Offer)
    asker.writer.write(frame)
    asker.writer.close()
    await eventually(lambda: not issuer.enroller._serving)
    assert not issuer.enroller._in_flight


async def test_a_silent_client_is_dropped(tmp_path: Path) -> None:
    async with enrolment_server(tmp_path / "desk", timeout_s=0.05) as issuer:
        asker = await Asker.call(issuer.address, joining_context())
        await asker.rest()
        assert not issuer.enroller._serving


async def test_concurrent_enrolments_are_limited(issuer: EnrolmentServer, tmp_path: Path) -> None:
    token = await token_of(issuer)
    first = [await Asker.call(issuer.address, joining_context()) for _ in range(2)]
    for asker in first:
        await receive(asker.reader, Offer)
    with pytest.raises(Unreachable, match="closed"):
        await enrol([issuer.address], token, tmp_path / "new", "board")
    for asker in first:
        asker.writer.transport.abort()
    await eventually(lambda: not issuer.enroller._serving)
    assert (await enrol([issuer.address], token, tmp_path / "new", "board")).node_id == "board"
    assert not issuer.enroller._in_flight


async def test_a_client_that_fails_too_often_is_blocked_until_the_next_minute(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    await eventually(lambda: issuer.sleeps.waiting)  # The server has started its one-minute timer.
    request = make_request("board", make_key())
    for _ in range(5):
        assert (await asked(issuer, Join(b"guess", "board", request))).reason == "unknown-token"
    token = await token_of(issuer)
    await eventually(lambda: not issuer.enroller._serving)
    with pytest.raises(Unreachable):
        await enrol([issuer.address], token, tmp_path / "new", "board")
    issuer.sleeps.end(lambda seconds: seconds == AGE_S)
    await eventually(lambda: not issuer.enroller._failed)
    assert (await enrol([issuer.address], token, tmp_path / "new", "board")).node_id == "board"
    assert issuer.enroller._failed.total() == 0


# -- which servers the joining node trusts --------------------------------------------------------


async def test_a_token_is_not_sent_to_another_authority(issuer: EnrolmentServer, tmp_path: Path) -> None:
    # This cluster has the same name, but a different certificate authority.
    async with enrolment_server(tmp_path / "lagoon", "reef") as other:
        token = await token_of(other)
        received: list[Any] = []
        real = issuer.enroller._enrol

        async def listening(*arguments: Any) -> Any:
            received.append(arguments)
            return await real(*arguments)

        issuer.enroller._enrol = listening  # type: ignore[method-assign]
        with pytest.raises(Unreachable, match="nothing was sent to it"):
            await enrol([issuer.address], token, tmp_path / "new", "board")
        await eventually(lambda: not issuer.enroller._serving)
        assert received == []


async def test_a_node_without_the_authoritys_key_cannot_impersonate_it(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    """A removed or stolen node still has a valid certificate, and can replay the certificate authority's offer.

    A joining node must not mistake such a node for the authority.
    """
    token = await token_of(issuer)
    asker = await Asker.call(issuer.address, joining_context())
    offer = await receive(asker.reader, Offer)
    asker.writer.transport.abort()
    await enrol([issuer.address], token, tmp_path / "thief", "thief")
    thief = await asyncio.to_thread(load_identity, tmp_path / "thief")
    joins: list[bytes] = []

    async def pose(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        send(writer, offer)
        joins.append(await reader.read())
        writer.close()

    async with await asyncio.start_server(pose, "127.0.0.1", 0, ssl=thief.accept) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(Unreachable, match="has not signed this"):
            await enrol([address], token, tmp_path / "new", "board")
        await eventually(lambda: joins)
    assert joins == [b""]


async def test_a_certificate_for_another_node_or_key_is_rejected(
    issuer: EnrolmentServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = make_request("other", make_key())
    real = enroller_module.sign
    monkeypatch.setattr(
        enroller_module,
        "sign",
        lambda authority, _, cluster_id, __: real(authority, other, cluster_id, "other"),
    )
    with pytest.raises(Unreachable, match="another node or key"):
        await enrol([issuer.address], await token_of(issuer), tmp_path / "new", "board")
    assert not (tmp_path / "new" / CERTIFICATE_FILE).exists()


async def test_a_node_without_the_authoritys_key_enrols_nobody(tmp_path: Path) -> None:
    reef = PeerNetwork(tmp_path / "reef")
    node = await reef.node("one")
    try:
        async with enrolment_server(tmp_path / "desk") as issuer:
            token = await token_of(issuer)
        with pytest.raises(Unreachable):
            await enrol([node.address], token, tmp_path / "new", "board")
    finally:
        await reef.close()


# -- directories -----------------------------------------------------------------------------------


async def test_an_existing_certificate_is_replaced_only_on_renewal(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    first = await enrol([issuer.address], await token_of(issuer), tmp_path / "new", "board")
    token = await token_of(issuer)
    with pytest.raises(ConfigError, match="already"):
        await enrol([issuer.address], token, tmp_path / "new", "board")
    second = await enrol([issuer.address], token, tmp_path / "new", renew=True)
    assert second.node_id == "board"
    assert second.key_hash != first.key_hash
    assert (await asyncio.to_thread(load_identity, tmp_path / "new")).key_hash == second.key_hash


async def test_a_damaged_token_file_enrols_nobody_and_the_details_are_only_logged(
    issuer: EnrolmentServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    token = await token_of(issuer)
    await asyncio.to_thread((issuer.directory / "join-tokens.json").write_text, "{")
    with (
        caplog.at_level(logging.WARNING, "shoal.enrolment"),
        pytest.raises(Unreachable, match="see its log"),
    ):
        await enrol([issuer.address], token, tmp_path / "new", "board")
    assert "repair or remove it" in caplog.text


async def test_a_node_enrols_at_its_first_start_and_erases_the_token(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    file.write_text(f"\ufeff{await token_of(issuer)}\r\n")
    never = asyncio.Event()
    await enrol_at_first_start(tmp_path / "new", file, [issuer.address], "board", stop=never)
    assert not file.exists()
    assert (await asyncio.to_thread(load_identity, tmp_path / "new")).node_id == "board"
    file.write_text("what a power cut left")
    await enrol_at_first_start(tmp_path / "new", file, [], "board", stop=never)
    assert not file.exists()


async def test_a_node_waits_for_the_enrolment_server(issuer: EnrolmentServer, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(await token_of(issuer))
    addresses = ["127.0.0.1:1"]
    waiting = asyncio.create_task(
        enrol_at_first_start(tmp_path / "new", file, addresses, "board", stop=asyncio.Event(), retry_s=0.001)
    )
    await eventually((tmp_path / "new" / KEY_FILE).exists)
    addresses.append(issuer.address)
    await waiting
    assert (tmp_path / "new" / CERTIFICATE_FILE).exists()


async def test_a_node_that_waits_for_enrolment_can_be_stopped(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(write_token(TokenText(bytes(32), bytes(16))))
    stop = asyncio.Event()
    stop.set()
    await enrol_at_first_start(tmp_path / "new", file, ["127.0.0.1:1"], "board", stop=stop)
    assert file.exists()


@pytest.mark.parametrize(
    "content", [b"", b"\xff", b"shoal_" + b"0" * 64], ids=["empty", "noise", "another kind"]
)
async def test_a_file_without_a_join_token_stops_the_start(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "token"
    file.write_bytes(content)
    with pytest.raises(ConfigError, match="token"):
        await enrol_at_first_start(tmp_path / "new", file, ["a:1"], "board", stop=asyncio.Event())


async def test_enrolment_without_seeds_is_a_configuration_error(
    issuer: EnrolmentServer, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    file.write_text(await token_of(issuer))
    with pytest.raises(ConfigError, match="seeds"):
        await enrol_at_first_start(tmp_path / "new", file, [], "board", stop=asyncio.Event())


async def test_a_refused_node_does_not_retry(issuer: EnrolmentServer, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(await token_of(issuer, "kitchen"))
    with pytest.raises(EnrolmentRefused, match="kitchen"):
        await enrol_at_first_start(tmp_path / "new", file, [issuer.address], "board", stop=asyncio.Event())
    assert file.exists()


def test_the_test_helpers_require_an_authority_and_a_node_certificate(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="shoal ca init"):
        make_token(tmp_path)
    with pytest.raises(CertificateError):
        subject_of(make_ca("reef").certificate)
