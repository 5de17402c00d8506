"""Stores and rotates a cluster's certificate authority: the trusted certificates and the signing key.

The files `ca.pem` and `ca-key.pem` are in a directory on the operator's machine, or on a node that enrols
others. The key is not encrypted, so anyone who can read the directory can sign. Rotation takes three steps.
Between the steps, `ca.pem` is distributed to every node, so that no node ever sees a certificate that it does
not trust:

    begin    a new authority is trusted beside the old one, which still signs
    switch   the new one signs, the old one is still trusted: every node gets a new certificate
    finish   the old one is no longer trusted

Every call blocks.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, Literal, NamedTuple

from shoal.errors import ConfigError
from shoal.security.certificates import Authority, CertificateError, cluster_of, make_ca, root_of_key, roots
from shoal.security.identity import CA_FILE
from shoal.system.durable import move_durably, write_durably

CA_KEY_FILE: Final = "ca-key.pem"
NEXT_CA_KEY_FILE: Final = "next-ca-key.pem"

Step = Literal["begin", "switch", "finish"]


class Authorities(NamedTuple):
    """The contents of a certificate authority (CA) directory.

    `signing` is the CA that signs new certificates, and `ca_pem` holds all trusted CA certificates. `next_step` is the
    next step of a CA rotation.
    """

    signing: Authority
    ca_pem: bytes
    next_step: Step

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


def load_authority(directory: Path) -> Authorities:
    """Load the authority in `directory`. Raises ConfigError with advice for the operator."""
    try:
        ca_pem = (directory / CA_FILE).read_bytes()
        key = (directory / CA_KEY_FILE).read_bytes()
        cluster_of(ca_pem)
        signing = Authority(root_of_key(ca_pem, key), key)
    except FileNotFoundError as error:
        advice = (
            f"{directory} has no signing key: run `shoal ca init`, or pass an existing authority's directory"
        )
        raise ConfigError("--ca-dir", advice) from error
    except (OSError, ValueError) as error:
        raise ConfigError("--ca-dir", f"the authority in {directory} cannot be used: {error}") from error
    return Authorities(signing, ca_pem, _next_step(directory, ca_pem))


def copy_authority(source: Path, target: Path) -> None:
    """Copy the authority and its signing key to a node's directory. Raises ConfigError, OSError."""
    found = load_authority(source)
    write_durably(target / CA_FILE, found.ca_pem, mode=0o644)
    write_durably(target / CA_KEY_FILE, found.signing.key)


def rotate(directory: Path, step: Step) -> Authorities:
    """Perform one step of replacing the certificate authority with a new one.

    Raises ConfigError if `step` is out of order. Raises OSError.
    """
    found = load_authority(directory)
    if step != found.next_step:
        raise ConfigError("STEP", f"the next step of the rotation in {directory} is {found.next_step!r}")
    if step == "begin":
        made = make_ca(found.cluster_id)
        write_durably(directory / NEXT_CA_KEY_FILE, made.key)
        write_durably(directory / CA_FILE, found.signing.certificate + made.certificate, mode=0o644)
    elif step == "switch":
        move_durably(directory / NEXT_CA_KEY_FILE, directory / CA_KEY_FILE)
    else:
        write_durably(directory / CA_FILE, found.signing.certificate, mode=0o644)
    return load_authority(directory)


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
