"""Stores and rotates a cluster's certificate authority: the trusted certificates and the signing key.

The files `ca.pem` and `ca-key.pem` are in a directory on the operator's machine, or on a node that enrols
others. The key is not encrypted, so anyone who can read the directory can sign. Rotation takes three steps.
Between the steps, `ca.pem` is distributed to every node, so that no node ever sees a certificate that it does
not trust:

    begin    a new authority is trusted beside the old one, which still signs
    switch   the new one signs, the old one is still trusted: every node gets a new certificate
    finish   the old one is no longer trusted

An authority for HTTPS has the files `https-ca.pem` and `https-ca-key.pem`. Once its certificate is also in `ca.pem`,
it signs for the nodes' browsers and is rotated in the same steps. Until then only cards use it.

Every call blocks.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final, Literal, NamedTuple

from shoal.errors import ConfigError
from shoal.security.certificates import (
    Authority,
    CertificateError,
    cluster_of,
    hosts_of,
    https_roots,
    make_ca,
    root_of_key,
    roots,
)
from shoal.security.https import (
    https_authority,
    is_trusted,
    make_https_ca,
    public_key_of,
    sign_https,
)
from shoal.security.identity import CA_FILE, CERTIFICATE_FILE, issue
from shoal.security.served_files import HTTPS_FILE
from shoal.system.durable import move_durably, write_durably

CA_KEY_FILE: Final = "ca-key.pem"
NEXT_CA_KEY_FILE: Final = "next-ca-key.pem"
HTTPS_CA_FILE: Final = "https-ca.pem"
HTTPS_CA_KEY_FILE: Final = "https-ca-key.pem"
NEXT_HTTPS_CA_KEY_FILE: Final = "next-https-ca-key.pem"
IF_LOST: Final = 'If every copy is lost, follow "A lost authority" in `shoal manual operate/cluster`'

Step = Literal["begin", "switch", "finish"]


class Authorities(NamedTuple):
    """The contents of a certificate authority (CA) directory.

    `signing` is the CA that signs new certificates, and `ca_pem` holds all trusted CA certificates. `next_step` is the
    next step of a CA rotation. `https` signs for browsers; it is None unless `ca_pem` has it and its key is there.
    """

    signing: Authority
    ca_pem: bytes
    next_step: Step
    https: Authority | None = None

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that the authorities sign for."""
        return cluster_of(self.ca_pem)


def create_authority(directory: Path, cluster_id: str) -> Authorities:
    """Create a certificate authority in `directory`.

    Raises ConfigError if the directory already contains an authority. Also raises OSError, CertificateError.
    """
    if (directory / CA_KEY_FILE).exists() or (directory / CA_FILE).exists():
        raise ConfigError("--ca-dir", f"{directory} already contains an authority: choose another directory")
    made = make_ca(cluster_id)
    write_durably(directory / CA_KEY_FILE, made.key)
    write_durably(directory / CA_FILE, made.certificate, mode=0o644)
    return load_authority(directory)


def own_https_authority(directory: Path, cluster_id: str) -> Authority:
    """Load the HTTPS authority in `directory`, or create it. Raises OSError, CertificateError."""
    if not (directory / HTTPS_CA_FILE).exists():
        made = make_https_ca(cluster_id)
        write_durably(directory / HTTPS_CA_KEY_FILE, made.key)
        write_durably(directory / HTTPS_CA_FILE, made.certificate, mode=0o644)
    return https_authority(
        (directory / HTTPS_CA_FILE).read_bytes(), (directory / HTTPS_CA_KEY_FILE).read_bytes()
    )


def add_https_authority(directory: Path) -> Authorities:
    """Add an HTTPS authority to `ca.pem` unless it has one; the cards' is reused. Raises ConfigError, OSError."""
    found = load_authority(directory)
    if https_roots(found.ca_pem):
        return found
    try:
        https = own_https_authority(directory, found.cluster_id)
    except (FileNotFoundError, CertificateError) as error:
        raise ConfigError(
            "--ca-dir", f"the HTTPS authority in {directory} cannot be used: {error}"
        ) from error
    write_durably(directory / CA_FILE, b"".join((*roots(found.ca_pem), https.certificate)), mode=0o644)
    return load_authority(directory)


def load_authority(directory: Path) -> Authorities:
    """Load the authority in `directory`. Raises ConfigError with advice for the operator."""
    try:
        ca_pem = (directory / CA_FILE).read_bytes()
        key = (directory / CA_KEY_FILE).read_bytes()
        # This raises an error if the authorities belong to different clusters.
        cluster_of(ca_pem)
        signing = Authority(root_of_key(ca_pem, key), key)
        https_key = directory / HTTPS_CA_KEY_FILE
        signs_https = https_roots(ca_pem) and https_key.exists()
        https = https_authority(ca_pem, https_key.read_bytes()) if signs_https else None
    except FileNotFoundError as error:
        advice = (
            f"{directory} has no signing key: pass the directory of your authority, which `shoal cluster invite` "
            f"keeps in the first board's data directory. {IF_LOST}. Only for a new cluster, run `shoal ca init`"
        )
        raise ConfigError("--ca-dir", advice) from error
    except (OSError, ValueError) as error:
        raise ConfigError("--ca-dir", f"the authority in {directory} cannot be used: {error}") from error
    return Authorities(signing, ca_pem, _next_step(directory, ca_pem), https)


def issue_node(
    authorities: Authorities,
    node_id: str,
    directory: Path,
    *,
    renew: bool = False,
    hosts: Sequence[str] = (),
    browsers: bool = False,
) -> None:
    """Write or renew all certificates of a node (see `issue`). Raises ConfigError, OSError, CertificateError.

    If there is an HTTPS authority, a new node gets a certificate for browsers. An existing node gets its first one only
    with `browsers`, because its clients may not know that authority yet.
    """
    ca_pem = authorities.ca_pem
    https = None
    is_new = not (directory / CERTIFICATE_FILE).exists()
    if https_roots(ca_pem) and (browsers or is_new or (directory / HTTPS_FILE).exists()):
        https = authorities.https
        if https is None:
            raise ConfigError(
                "--ca-dir",
                f"{HTTPS_CA_KEY_FILE} is missing: copy it from the authority's directory or its backup, or replace the "
                "authority with `shoal ca rotate begin`",
            )
    issue(authorities.signing, node_id, directory, ca_pem=ca_pem, renew=renew, hosts=hosts, https=https)
    _renew_card(authorities, node_id, directory)


def _renew_card(authorities: Authorities, node_id: str, directory: Path) -> None:
    """Renew the HTTPS certificate that provisioning put on a card, so that the card follows a rotation."""
    file = directory / "https-cert.pem"
    if (
        authorities.https is None
        or not file.exists()
        or not is_trusted(file.read_bytes(), authorities.ca_pem)
    ):
        return
    hosts = (*hosts_of(file.read_bytes()), *hosts_of((directory / CERTIFICATE_FILE).read_bytes()))
    public_key = public_key_of((directory / "https-key.pem").read_bytes())
    write_durably(directory / HTTPS_CA_FILE, b"".join(https_roots(authorities.ca_pem)), mode=0o644)
    write_durably(file, sign_https(authorities.https, public_key, node_id, hosts))


def copy_authority(source: Path, target: Path) -> None:
    """Copy the authority and its signing keys to a node's directory. Raises ConfigError, OSError."""
    found = load_authority(source)
    write_durably(target / CA_FILE, found.ca_pem, mode=0o644)
    write_durably(target / CA_KEY_FILE, found.signing.key)
    if found.https is not None:
        write_durably(target / HTTPS_CA_KEY_FILE, found.https.key)


def rotate(directory: Path, step: Step) -> Authorities:
    """Perform one step of replacing the certificate authority with a new one.

    Raises ConfigError if `step` is out of order. Raises OSError.
    """
    found = load_authority(directory)
    if step != found.next_step:
        raise ConfigError("STEP", f"the next step of the rotation in {directory} is {found.next_step!r}")
    # In each step, the write that `_next_step` looks at comes last.
    for_https = https_roots(found.ca_pem)
    if step == "begin":
        made = make_ca(found.cluster_id)
        write_durably(directory / NEXT_CA_KEY_FILE, made.key)
        if for_https:
            https = make_https_ca(found.cluster_id)
            write_durably(directory / NEXT_HTTPS_CA_KEY_FILE, https.key)
            # The new one comes first, because some browsers import only the first certificate of a file.
            for_https = (https.certificate, *for_https)
        _trust(directory, (found.signing.certificate, made.certificate), for_https)
    elif step == "switch":
        if (directory / NEXT_HTTPS_CA_KEY_FILE).exists():
            move_durably(directory / NEXT_HTTPS_CA_KEY_FILE, directory / HTTPS_CA_KEY_FILE)
        move_durably(directory / NEXT_CA_KEY_FILE, directory / CA_KEY_FILE)
    else:
        # Keep the HTTPS authority that signs now. If its key is missing, keep the first, which is the new one.
        kept = for_https[:1] if found.https is None else (found.https.certificate,)
        _trust(directory, (found.signing.certificate,), kept)
    return load_authority(directory)


def _trust(directory: Path, for_peers: Sequence[bytes], for_https: Sequence[bytes]) -> None:
    if for_https:
        write_durably(directory / HTTPS_CA_FILE, b"".join(for_https), mode=0o644)
    write_durably(directory / CA_FILE, b"".join((*for_peers, *for_https)), mode=0o644)


def _next_step(directory: Path, ca_pem: bytes) -> Step:
    """Return the next step of the CA rotation, judging by the files on disk.

    If a step was interrupted, that step is returned.
    """
    if len(roots(ca_pem)) == 1:
        return "begin"
    try:
        root_of_key(ca_pem, (directory / NEXT_CA_KEY_FILE).read_bytes())
    except (FileNotFoundError, CertificateError):
        return "finish"
    return "switch"
