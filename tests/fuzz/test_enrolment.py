"""Fuzz tests for enrolment: both the server and the joining node must cope with arbitrary input."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.cluster.enrolment.applicant import _check_given, _check_offer, _Request
from shoal.cluster.enrolment.join_tokens import TokenText, read_token, write_token
from shoal.cluster.enrolment.messages import Denied, Enrolled, Join, Offer, receive
from shoal.errors import ConfigError
from shoal.peers.frames import ControlMessage, FrameError, encode, pack
from shoal.security.certificates import (
    CertificateError,
    check_issued,
    cluster_of,
    fingerprint,
    make_ca,
    make_key,
    make_request,
    request_key_hash,
    roots,
    sign,
    subject_of,
    verify_statement,
)

# A corrupted serial number may be negative, which cryptography reads with a warning.
pytestmark = pytest.mark.filterwarnings("ignore:Parsed a serial number")

AUTHORITY = make_ca("reef")
KEY = make_key()
REQUEST = make_request("board", KEY)
CERTIFICATE = sign(AUTHORITY, REQUEST, "reef", "board")
values = st.recursive(
    st.none() | st.integers() | st.binary(max_size=40) | st.text(max_size=20) | st.floats(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=12,
)
messages = st.sampled_from([Offer(1, b"ca", b"v"), Join(b"s", "n", b"r"), Enrolled(b"c"), Denied("a", "b")])


def parse(data: bytes, kind: Any) -> Any:
    async def run() -> Any:
        reader = asyncio.StreamReader()
        reader.feed_data(data)
        reader.feed_eof()
        return await receive(reader, kind)

    return asyncio.run(run())


@pytest.mark.slow
@given(st.binary(max_size=300) | values.map(encode) | values.map(lambda value: encode(ControlMessage(value))))
def test_noise_is_refused_or_decodes_to_a_valid_message(data: bytes) -> None:
    for kind in (Offer, Join, Enrolled | Denied):
        try:
            message = parse(data, kind)
        except FrameError:
            continue
        assert parse(encode(ControlMessage(pack(message))), kind) == message


@given(messages, st.data())
def test_a_corrupted_message_is_refused_or_decodes_to_a_different_message(
    message: Any, data: st.DataObject
) -> None:
    frame = bytearray(encode(ControlMessage(pack(message))))
    offset = data.draw(st.integers(0, len(frame) - 1))
    frame[offset] ^= data.draw(st.integers(1, 255))
    with contextlib.suppress(FrameError):
        assert parse(bytes(frame), type(message)) != message


@given(messages)
def test_every_message_round_trips(message: Any) -> None:
    assert parse(encode(ControlMessage(pack(message))), type(message)) == message


def damaged(pem: bytes) -> st.SearchStrategy[bytes]:
    """Generates corrupted copies of `pem`, and arbitrary bytes."""
    return st.binary(max_size=200) | st.tuples(st.integers(0, len(pem) - 1), st.binary(max_size=4)).map(
        lambda where: pem[: where[0]] + where[1] + pem[where[0] + len(where[1]) :]
    )


@given(damaged(AUTHORITY.certificate), damaged(CERTIFICATE), damaged(REQUEST))
def test_certificates_and_requests_are_read_or_refused(
    ca_pem: bytes, certificate: bytes, request: bytes
) -> None:
    for call in (
        lambda: roots(ca_pem),
        lambda: cluster_of(ca_pem),
        lambda: fingerprint(ca_pem),
        lambda: verify_statement(ca_pem, b"", certificate),
        lambda: subject_of(certificate),
        lambda: check_issued(certificate, AUTHORITY.certificate),
        lambda: request_key_hash(request),
        lambda: sign(AUTHORITY, request, "reef", "board"),
    ):
        with contextlib.suppress(CertificateError):
            call()


@given(st.integers(), st.binary(max_size=100) | damaged(AUTHORITY.certificate), st.binary(max_size=80))
def test_an_offer_that_the_authority_did_not_sign_is_refused(
    version: int, ca_pem: bytes, voucher: bytes
) -> None:
    offer = Offer(version, ca_pem, voucher)
    try:
        _check_offer(offer, fingerprint(AUTHORITY.certificate), CERTIFICATE)
    except CertificateError:
        return
    raise AssertionError("the unsigned offer was trusted")


@given(damaged(CERTIFICATE))
def test_only_the_requested_certificate_is_accepted(certificate: bytes) -> None:
    request = _Request("board", subject_of(CERTIFICATE).key_hash, REQUEST)
    try:
        _check_given(certificate, AUTHORITY.certificate, request)
    except CertificateError:
        return
    assert subject_of(certificate) == subject_of(CERTIFICATE)


def test_a_certificate_from_another_authority_is_refused() -> None:
    forged = sign(make_ca("reef"), REQUEST, "reef", "board")
    request = _Request("board", subject_of(CERTIFICATE).key_hash, REQUEST)
    _check_given(CERTIFICATE, AUTHORITY.certificate, request)
    with pytest.raises(CertificateError, match="not issued by this authority"):
        _check_given(forged, AUTHORITY.certificate, request)


@given(st.text(max_size=120) | st.text(max_size=120).map(lambda text: f"shoaljoin-1-{text}"))
def test_arbitrary_text_is_refused_as_a_token(text: str) -> None:
    try:
        read_token(text)
    except ConfigError:
        return
    raise AssertionError("arbitrary text was accepted as a token")


@given(st.binary(min_size=32, max_size=32), st.binary(min_size=16, max_size=16))
def test_every_token_round_trips(pinned: bytes, secret: bytes) -> None:
    assert read_token(write_token(TokenText(pinned, secret))) == TokenText(pinned, secret)
