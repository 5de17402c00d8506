"""Tests that TLS clients can connect to a server whose private CA does not strictly follow RFC 5280."""

from __future__ import annotations

import ssl
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from shoal.system.tls import client_context


def make_server(directory: Path) -> tuple[ssl.SSLContext, str]:
    """Return a server's TLS context and its CA certificate. The certificates lack key usage and key identifiers."""
    ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))

    def certificate(name: str, public: ec.EllipticCurvePublicKey, extension: x509.ExtensionType) -> bytes:
        issuer, subject = (x509.Name.from_rfc4514_string(f"CN={each}") for each in ("ca", name))
        valid = (datetime(year, 1, 1, tzinfo=UTC) for year in (2000, 2100))
        builder = x509.CertificateBuilder(issuer, subject, public, x509.random_serial_number(), *valid)
        signed = builder.add_extension(extension, critical=False).sign(ca_key, hashes.SHA256())
        return signed.public_bytes(Encoding.PEM)

    own = certificate("broker", key.public_key(), x509.SubjectAlternativeName([x509.DNSName("broker")]))
    file = directory / "server.pem"
    file.write_bytes(own + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(file)
    authority = certificate("ca", ca_key.public_key(), x509.BasicConstraints(ca=True, path_length=None))
    return server, authority.decode()


def handshake(client: ssl.SSLContext, server: ssl.SSLContext, name: str) -> str | None:
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(down, up, server_hostname=name), server.wrap_bio(up, down, server_side=True)
    for end in ends * 2:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return ends[0].version()


def test_a_private_ca_is_accepted_on_every_python(tmp_path: Path) -> None:
    server, authority = make_server(tmp_path)
    assert handshake(client_context(cadata=authority), server, "broker") == "TLSv1.3"


def test_another_name_and_another_ca_are_refused(tmp_path: Path) -> None:
    (server, authority), (_, other) = make_server(tmp_path), make_server(tmp_path)
    for trusted, name in ((authority, "intruder"), (other, "broker")):
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(client_context(cadata=trusted), server, name)
