"""The HTTPS authority that a node keeps in its data directory, so that it can sign for each address that it gets.

One file has the authority and the present certificate, so they always fit together. The file that the server loads and
the one that clients need are copies from it. All calls block, and may raise ConfigError and OSError.
"""

from __future__ import annotations

import hashlib
import secrets
import ssl
from collections.abc import Sequence
from pathlib import Path

import msgspec

from shoal.errors import ConfigError
from shoal.security.host_names import HOSTS_MAX
from shoal.system.durable import locked, write_durably
from shoal.system.node_files import OWN_AUTHORITY_FILE, OWN_CA_FILE, OWN_CERTIFICATE_FILE


class OwnAuthority(msgspec.Struct, frozen=True):
    """The certificate that clients trust, and its private key, as PEM."""

    certificate: str
    key: str


class Issued(msgspec.Struct, frozen=True):
    """An authority, and the node's certificate for `hosts` with its key. A node that has never started has none."""

    authority: OwnAuthority
    hosts: tuple[str, ...] = ()
    certificate: str = ""
    key: str = ""

    @property
    def fingerprint(self) -> str:
        """The SHA-256 of the node's certificate, which a browser shows with its warning."""
        return hashlib.sha256(ssl.PEM_cert_to_DER_cert(self.certificate)).hexdigest()


def read_authority(directory: Path) -> OwnAuthority | None:
    """Return the authority in `directory`, if there is one."""
    found = _read(directory)
    return found.authority if found else None


def adopt_authority(directory: Path, authority: OwnAuthority) -> None:
    """Make `authority` the one in `directory`. A node signs with it from its next start on."""
    with locked(directory):
        write_durably(directory / OWN_AUTHORITY_FILE, msgspec.json.encode(Issued(authority)))


def provide_certificate(data_dir: Path, hosts: Sequence[str]) -> Issued:
    """Make sure that the node's certificate covers `hosts`. The first call creates the authority.

    A certificate keeps its former hosts as far as they fit. It thus changes only for a host that is new, which matters
    because each change repeats the warning of browsers.
    """
    with locked(data_dir):
        issued = _read(data_dir)
        if issued is None or not {*hosts[:HOSTS_MAX]} <= {*issued.hosts}:
            issued = _issue(issued, hosts)
            write_durably(data_dir / OWN_AUTHORITY_FILE, msgspec.json.encode(issued))
        _copy(data_dir / OWN_CERTIFICATE_FILE, issued.certificate + issued.key, 0o600)
        _copy(data_dir / OWN_CA_FILE, issued.authority.certificate, 0o644)
    return issued


def _issue(former: Issued | None, hosts: Sequence[str]) -> Issued:
    # These are imported late, because `cryptography` takes memory, and most starts need no new certificate.
    from shoal.security.certificates import Authority
    from shoal.security.https import issue_https, make_https_ca

    if former is None:
        # The name is random, because the authority outlives a host name, and clients may trust those of many sites.
        former = Issued(OwnAuthority(*(pem.decode() for pem in make_https_ca(secrets.token_hex(4)))))
    signer = Authority(former.authority.certificate.encode(), former.authority.key.encode())
    covered = tuple(dict.fromkeys((*hosts, *former.hosts)))[:HOSTS_MAX]
    try:
        certificate, key = issue_https(signer, "shoal", covered)
    except ValueError as error:
        raise _unusable(Path(OWN_AUTHORITY_FILE), error) from error
    return Issued(former.authority, covered, certificate.decode(), key.decode())


def _read(directory: Path) -> Issued | None:
    file = directory / OWN_AUTHORITY_FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=Issued)
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise _unusable(file, error) from error


def _unusable(file: Path, error: ValueError) -> ConfigError:
    return ConfigError(
        "http.tls",
        f"{file} is damaged ({error}): copy it from another member, or delete it. The node then makes a new "
        f"authority, and its clients need the new {OWN_CA_FILE}",
    )


def _copy(file: Path, text: str, mode: int) -> None:
    if not (file.exists() and file.read_bytes() == text.encode()):
        write_durably(file, text.encode(), mode=mode)
