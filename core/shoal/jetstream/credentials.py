"""Reads the files with which a node and a NATS server authenticate each other. These calls block."""

from __future__ import annotations

import base64
import json
import re
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

from shoal.base.findings import Finding
from shoal.config import NatsConfig
from shoal.errors import ConfigError
from shoal.system.tls import client_context


class UserKey:
    """A NATS user's private key, and the user's JWT if the file has one."""

    def __init__(self, path: Path, setting: str = "nats.credentials_file") -> None:
        """Read the file that the configuration key `setting` names. Raises ConfigError."""
        import nkeys

        try:
            with path.open("rb") as file:
                content = file.read(1024 * 1024)
        except OSError as error:
            # If the setting holds a seed (a private key) instead of a path, the error must not repeat it.
            shown = "name a file here, as a seed" if re.search("S[AOU][A-Z2-7]{20}", str(path)) else path
            raise ConfigError(setting, f"{shown} cannot be read: {error.strerror}") from None
        # Parse the file here instead of using nats-py. Its parser loops forever on a file without a JWT, and fails on
        # Windows line endings.
        seed = re.search(rb"^\s*(SU[A-Z2-7]{56})\s*$", content, re.MULTILINE)
        jwt = re.search(rb"eyJ[\w-]+\.[\w-]+\.[\w-]+", content)
        if seed is None:
            raise ConfigError(setting, f"{path} has no NKey seed of a user. Use a user's .creds file")
        self._pair = nkeys.from_seed(seed[1])
        self.public_key: str = self._pair.public_key.decode()
        self.jwt = None if jwt is None else jwt[0]

    def sign(self, nonce: str) -> bytes:
        """Sign the challenge of a server."""
        return base64.b64encode(self._pair.sign(nonce.encode()))


def expiring(settings: NatsConfig) -> Iterator[Finding]:
    """Warn of each file whose credentials are in the last tenth of their lifetime, or are unreadable."""
    for name in ("credentials_file", "system_credentials_file", "cert_file"):
        try:
            start_s, end_s = _lifetime(path, name) if (path := getattr(settings, name)) else (0, 0)
            if not end_s or time.time() < end_s - (end_s - start_s) / 10:
                continue
            what = time.strftime("expires at %Y-%m-%dT%H:%M:%SZ", time.gmtime(end_s))
        except (ConfigError, OSError, ValueError, TypeError):
            what = "cannot be read as credentials"
        remedy = "Renew the file, or NATS will turn this node away. The node needs no restart"
        yield Finding("nats-settings", "warning", f"the file in nats.{name} {what}", remedy, f"nats.{name}")


def _lifetime(path: Path, name: str) -> tuple[float, float]:
    """Return when the credentials begin and end, in seconds since 1970. An end of 0 means that they never expire."""
    if name == "cert_file":
        from cryptography import x509

        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        return certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
    jwt = UserKey(path).jwt
    claims = dict(json.loads(base64.urlsafe_b64decode(jwt.split(b".")[1] + b"=="))) if jwt else {}
    return claims.get("nbf") or claims.get("iat") or path.stat().st_mtime, claims.get("exp", 0)


def tls_context(settings: NatsConfig) -> ssl.SSLContext:
    """Return a context that verifies the server's certificate and name. Raises ConfigError."""
    try:
        context = client_context(cafile=settings.ca_file)
    except OSError as error:
        raise ConfigError("nats.ca_file", f"{settings.ca_file} is no readable PEM file: {error}") from error
    if settings.cert_file is not None:
        try:
            # Pass an empty password. Otherwise OpenSSL would prompt on the terminal if the key is encrypted.
            context.load_cert_chain(settings.cert_file, settings.key_file, password="")
        except OSError as error:
            files = f"{settings.cert_file} and {settings.key_file}"
            raise ConfigError(
                "nats.cert_file", f"{files} must be a certificate and its unencrypted key (PEM): {error}"
            ) from error
    return context
