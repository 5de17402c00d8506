"""The messages of enrolment, which the signer and the joining node send in turn.

    signer     Offer      the authorities' certificates, and a signature of these and of the signer's TLS key
    applicant  Join       the token's secret and a signing request
    signer     Enrolled   the certificate, or Denied with a reason

The fields for HTTPS and invitations come last and have defaults, so releases without them ignore them or leave them
out. An invited node repeats the exchange to report its stage, and to learn how far its admission has come.

Each message is one frame of a few KiB. The applicant sends nothing until it has verified that the offer comes
from the authority in its token. The signer signs nothing until it has verified that the secret belongs to a
valid token.
"""

# The *applicant* is the joining node. The *signer* is the enrolment server, which issues certificates for the
# cluster's authority. An *invitation* is a join token that only one process knows, the *inviter* (see
# `shoal_host.invitations`). The inviter acts as the signer, and also sends settings and adds the invited node to the
# cluster, which is its *admission*.

from __future__ import annotations

import asyncio
import hashlib
from typing import Any, Final, Literal

import msgspec

from shoal.peers.frames import ControlMessage, Decoder, FrameError, encode, pack, unpack
from shoal.security.own_authority import OwnAuthority

ENROLMENT_VERSION: Final = 1
MESSAGE_BYTES_MAX: Final = 16 * 1024
EXCHANGE_TIMEOUT_S: Final = 10.0
"""The timeout for a whole enrolment, in which a joining node requests and receives its certificate."""
RETRYABLE: Final = "unavailable"
"""The `Denied.reason` which tells the applicant that it may retry."""
_READ_BYTES: Final = 4096

Stage = Literal["", "asking", "starting", "joined"]
"""How far an invited node has come. It is empty for a node with a join token."""


class Offer(msgspec.Struct, frozen=True, array_like=True, tag="offer"):
    """The first message that the enrolment server sends to a node that wants a certificate.

    `voucher` proves that the server may enrol nodes. It is the certificate authority's signature over `ca_pem` and the
    hash of the server's TLS key (see `offered`).
    """

    version: int
    ca_pem: bytes
    voucher: bytes


class Join(msgspec.Struct, frozen=True, array_like=True, tag="join"):
    """A joining node's request for a certificate.

    `request` is its certificate signing request, `https_key` the public key of its certificate for browsers, and
    `https_before` the certificate for browsers that it has so far, all in PEM. `former` is NODE@CLUSTER of the data
    that an invited node would give up.
    """

    secret: bytes
    node_id: str
    request: bytes
    https_key: bytes = b""
    https_before: bytes = b""
    stage: Stage = ""
    former: str = ""


class Welcome(msgspec.Struct, frozen=True, array_like=True):
    """What an inviter adds to a certificate: settings, the secret for discovery, and the state of the admission."""

    settings: dict[str, Any]
    secret: bytes
    # `progress` is a text for the user. `votes` says that the node has become a voter, which completes its admission.
    progress: str = ""
    votes: bool = False
    # This is set if the members sign their HTTPS certificates themselves.
    https_authority: OwnAuthority | None = None


class Enrolled(msgspec.Struct, frozen=True, array_like=True, tag="enrolled"):
    """The certificate and, if there is an HTTPS authority, the certificate for browsers and its authorities (PEM)."""

    certificate: bytes
    https_certificate: bytes = b""
    https_ca_pem: bytes = b""
    welcome: Welcome | None = None


class Denied(msgspec.Struct, frozen=True, array_like=True, tag="denied"):
    """A refusal to issue a certificate, with a code such as `used-token` and a readable explanation."""

    reason: str
    detail: str


def offered(tls_key_hash: bytes, ca_pem: bytes) -> bytes:
    """Return the bytes that the certificate authority signs in an enrolment `Offer`.

    They contain the hash of the offering node's TLS key, and the hash of the trusted root certificates.
    """
    return b"enrols" + tls_key_hash + hashlib.sha256(ca_pem).digest()


def send(writer: asyncio.StreamWriter, message: Offer | Join | Enrolled | Denied) -> None:
    """Send a message."""
    writer.write(encode(ControlMessage(pack(message))))


async def receive(reader: asyncio.StreamReader, kind: Any) -> Any:
    """Receive a message of type `kind`. The peer must send nothing more until it gets a reply. Raises FrameError."""
    decoder = Decoder(MESSAGE_BYTES_MAX)
    while True:
        data = await reader.read(_READ_BYTES)
        if not data:
            raise FrameError("the connection was closed")
        values = decoder.feed(data)
        if values:
            break
    if len(values) != 1 or not isinstance(values[0], ControlMessage):
        raise FrameError("expected exactly one enrolment message")
    return unpack(values[0].value, kind)
