"""A node's key and certificate on disk (`key.pem`, `cert.pem`, `ca.pem`), and the TLS contexts built from them.

Connections use mutual TLS 1.3 and trust only the cluster's own authorities in `ca.pem`, never one for HTTPS. Host names
and validity periods are not checked, because boards change address and have no reliable clock.

A new key is kept in `next-key.pem` until its certificate is in `cert.pem`. After a power cut, one of the two key files
therefore always matches the certificate.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from shoal.errors import ConfigError
from shoal.security.certificates import (
    Authority,
    CertificateError,
    check_issued,
    cluster_of,
    fingerprint,
    hosts_of,
    key_hash_of,
    make_key,
    make_request,
    roots,
    sign,
    subject_of,
)
from shoal.security.host_names import own_hosts
from shoal.security.https import is_trusted, issue_https
from shoal.security.served_files import HTTPS_FILE
from shoal.system.durable import move_durably, write_durably
from shoal.system.ownership import remedy

# These are ALPN names, with which a TLS client chooses one of the protocols of the peer port.
PEERS: Final = "shoal/1"
HTTP: Final = "shoal-http/1"
ENROLMENT: Final = "shoal-enrol/1"

CA_FILE: Final = "ca.pem"
CERTIFICATE_FILE: Final = "cert.pem"
KEY_FILE: Final = "key.pem"
NEXT_KEY_FILE: Final = "next-key.pem"

NO_CHECK_TIME: Final = 0x200000
"""X509_V_FLAG_NO_CHECK_TIME of OpenSSL, which Python's `ssl` does not name."""


@dataclass(frozen=True, slots=True)
class TlsIdentity:
    """A node's identity, ready for use. `dial` and `http` are for outgoing connections, `accept` for incoming."""

    cluster_id: str
    node_id: str
    key_hash: bytes
    ca_pem: bytes
    certificate: bytes
    dial: ssl.SSLContext
    http: ssl.SSLContext
    accept: ssl.SSLContext

    @property
    def authorities(self) -> list[str]:
        """The fingerprints of the authorities whose nodes this node accepts."""
        return [fingerprint(root).hex() for root in roots(self.ca_pem)]


def identity_files(directory: Path) -> tuple[Path, ...]:
    """The files that an identity is loaded from."""
    return tuple(directory / name for name in (CA_FILE, CERTIFICATE_FILE, KEY_FILE))


def load_identity(directory: Path) -> TlsIdentity:
    """Load the identity in `directory`. Blocks. Raises ConfigError if its files are missing or inconsistent."""
    try:
        _promote_next_key(directory)
        ca_pem = (directory / CA_FILE).read_bytes()
        certificate = (directory / CERTIFICATE_FILE).read_bytes()
        key_pem = (directory / KEY_FILE).read_bytes()
        check_issued(certificate, ca_pem)
        subject = subject_of(certificate)
        if subject.cluster_id != cluster_of(ca_pem):
            raise CertificateError(f"the certificate belongs to another cluster, {subject.cluster_id!r}")
        if subject.key_hash != key_hash_of(key_pem):
            raise CertificateError(f"{KEY_FILE} does not match {CERTIFICATE_FILE}")
        contexts = [_context(directory, ca_pem, accepts) for accepts in (False, False, True)]
    except (OSError, ValueError) as error:
        advice = f"{directory} has no valid identity for this node; enrol it again: {error}"
        raise ConfigError("identity", remedy(error) or advice) from error
    dial, http, accept = contexts
    dial.set_alpn_protocols([PEERS])
    http.set_alpn_protocols([HTTP])
    accept.set_alpn_protocols([PEERS, HTTP, ENROLMENT])
    return TlsIdentity(
        subject.cluster_id, subject.node_id, subject.key_hash, ca_pem, certificate, dial, http, accept
    )


def require_own_data(identity: TlsIdentity, data_dir: str, *, cluster_id: str, node_id: str) -> None:
    """Raise ConfigError unless `identity` is that of the node whose data is in `data_dir`."""
    if (cluster_id, node_id) == (identity.cluster_id, identity.node_id):
        return
    # The advice names new directories, because `shoal ca` overwrites neither an authority nor another node's keys.
    commands = f"shoal ca issue {node_id} --to tls-{node_id} --host ADDRESS"
    if cluster_id != identity.cluster_id:
        ca_dir = f"--ca-dir ca-{cluster_id}"
        commands = f"shoal ca init --cluster-id {cluster_id} {ca_dir} && {commands} {ca_dir}"
    raise ConfigError(
        "data_dir",
        f"{data_dir} holds the data of node {node_id!r} of cluster {cluster_id!r}, and the certificate is for "
        f"{identity.node_id!r} of {identity.cluster_id!r}. If that node has keys, start it with those.\n"
        f"If it has none, run `{commands}` with the address that clients use, and start with "
        f"--tls-dir tls-{node_id}\n"
        "To copy its events into another cluster instead: shoal cluster add --adopt",
    )


def joining_context() -> ssl.SSLContext:
    """Return a TLS context for a joining node. It verifies nothing: shoal.cluster.enrolment authenticates the peer."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([ENROLMENT])
    return context


def write_identity(directory: Path, ca_pem: bytes, certificate: bytes, https_pem: bytes = b"") -> None:
    """Durably store the certificate issued for an existing key. Blocks. Raises OSError.

    `https_pem` is the certificate for browsers with its key. Without it, an earlier one stays if `ca_pem` verifies it.
    """
    https = directory / HTTPS_FILE
    if not https_pem and https.exists() and not is_trusted(https.read_bytes(), ca_pem):
        https.unlink()
    write_durably(directory / CA_FILE, ca_pem, mode=0o644)
    if https_pem:
        write_durably(https, https_pem)
    write_durably(directory / CERTIFICATE_FILE, certificate, mode=0o644)
    _promote_next_key(directory)


def node_key(directory: Path, *, renew: bool = False) -> bytes:
    """Load the node's private key from `directory`, or create it. Blocks. Raises OSError, CertificateError.

    With `renew`, load or create the node's next key, `next-key.pem`, instead. That key is reused until `write_identity`
    stores a certificate for it.
    """
    path = directory / (NEXT_KEY_FILE if renew and (directory / KEY_FILE).exists() else KEY_FILE)
    try:
        key_pem = path.read_bytes()
    except FileNotFoundError:
        key_pem = make_key()
        write_durably(path, key_pem)
    # This raises CertificateError if the file holds no valid key.
    key_hash_of(key_pem)
    return key_pem


def issue(
    authority: Authority,
    node_id: str,
    directory: Path,
    *,
    ca_pem: bytes | None = None,
    renew: bool = False,
    hosts: Sequence[str] = (),
    https: Authority | None = None,
) -> None:
    """Create a node's key and certificate with a local authority, to provision a board before its first start.

    - `ca_pem` holds the authorities to trust, if there are several.
    - The certificate covers `hosts`, the defaults from `own_hosts`, and the names in any existing certificate.
    - An existing key is kept unless `renew` is set.
    - With the HTTPS authority `https`, the node also gets a certificate for browsers, with the same names.

    Blocks. Raises OSError, CertificateError.
    """
    before = directory / CERTIFICATE_FILE
    known = hosts_of(before.read_bytes()) if before.exists() else ()
    all_hosts = (*own_hosts(node_id), *known, *hosts)
    request = make_request(node_id, node_key(directory, renew=renew), all_hosts)
    certificate = sign(authority, request, cluster_of(authority.certificate), node_id)
    https_pem = b"" if https is None else b"".join(issue_https(https, node_id, all_hosts))
    write_identity(directory, ca_pem or authority.certificate, certificate, https_pem)


def _promote_next_key(directory: Path) -> None:
    """Rename `next-key.pem` to `key.pem` if the node's certificate was issued for the key in `next-key.pem`."""
    try:
        key_hash = key_hash_of((directory / NEXT_KEY_FILE).read_bytes())
        if subject_of((directory / CERTIFICATE_FILE).read_bytes()).key_hash == key_hash:
            move_durably(directory / NEXT_KEY_FILE, directory / KEY_FILE)
    except FileNotFoundError:
        pass  # there is no `next-key.pem`, or another process has just renamed it


def _context(directory: Path, ca_pem: bytes, accepts: bool) -> ssl.SSLContext:  # noqa: FBT001 - private helper
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if accepts else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    # Client certificates are optional, because a joining node has none yet. link.py restricts such a client to the
    # enrolment protocol.
    context.verify_mode = ssl.CERT_OPTIONAL if accepts else ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VerifyFlags(NO_CHECK_TIME)
    context.load_verify_locations(cadata=b"".join(roots(ca_pem)).decode("ascii"))
    if accepts:
        context.num_tickets = 0  # sessions are never resumed
    context.load_cert_chain(directory / CERTIFICATE_FILE, directory / KEY_FILE)
    return context
