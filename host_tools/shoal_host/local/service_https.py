"""Prepares the certificate of a service that signs its own, and says what browsers and programs need."""

from __future__ import annotations

from pathlib import Path

from shoal.config import Config
from shoal.security.own_authority import provide_certificate
from shoal.server.own_certificate import hosts_for
from shoal.system.durable import write_durably


def publish_authority(config: Config, data_dir: Path, ca_file: Path) -> str:
    """Issue the node's certificate if necessary, and copy its authority to `ca_file`, which all users may read.

    Returns the certificate's fingerprint. Blocks. Raises ConfigError, OSError.
    """
    issued = provide_certificate(data_dir, hosts_for(config))
    write_durably(ca_file, issued.authority.certificate.encode(), mode=0o644)
    return issued.fingerprint


def advice_for_clients(fingerprint: str, ca_file: Path) -> list[str]:
    """Return the lines that say how browsers and programs recognise the node."""
    return [
        "The browser warns that it does not know the certificate. Continue if it shows this SHA-256 fingerprint:",
        f"\n  {fingerprint}\n",
        f"Programs on other machines need a copy of {ca_file}, which is not secret, as in SHOAL_CA_FILE.",
    ]
