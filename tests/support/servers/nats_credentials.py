"""Certificates, accounts and credentials files for NATS servers that require TLS and a key."""

from __future__ import annotations

import base64
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from shoal.security import certificates

_UNLIMITED = {"subs": -1, "data": -1, "payload": -1}
_ACCOUNT = _UNLIMITED | {"imports": -1, "exports": -1, "conn": -1, "leaf": -1, "wildcards": True}
_JETSTREAM = {"mem_storage": -1, "disk_storage": -1, "streams": -1, "consumer": -1}


@dataclass(frozen=True)
class Tls:
    """TLS setup for test NATS servers: the CA file for clients, and the lines to add to the server configuration."""

    ca_file: Path
    settings: str


def make_tls(directory: Path) -> Tls:
    """Issue a certificate for 127.0.0.1."""
    directory.mkdir(parents=True, exist_ok=True)
    authority, key = certificates.make_ca("nats"), certificates.make_key()
    request = certificates.make_request("server", key, ["127.0.0.1"])
    (directory / "ca.pem").write_bytes(authority.certificate)
    (directory / "key.pem").write_bytes(key)
    (directory / "cert.pem").write_bytes(certificates.sign(authority, request, "nats", "server"))
    settings = f'tls {{ cert_file: "{directory}/cert.pem", key_file: "{directory}/key.pem" }}\n'
    return Tls(directory / "ca.pem", settings)


class Accounts:
    """NATS credentials for tests: an operator, a system account, and an account that may use JetStream.

    Add the text in `settings` to each NATS server's configuration.
    """

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        operator, self._system, self._account = _key("OPERATOR"), _key("ACCOUNT"), _key("ACCOUNT")
        system = _token(operator, self._system, "account", limits=_ACCOUNT)
        account = _token(operator, self._account, "account", limits=_ACCOUNT | _JETSTREAM)
        self.settings = (
            f'operator: "{_token(operator, operator, "operator")}"\n'
            f"system_account: {_public(self._system)}\nresolver: MEMORY\n"
            f'resolver_preload {{ {_public(self._system)}: "{system}", {_public(self._account)}: "{account}" }}\n'
        )

    def user(
        self,
        name: str = "shoal",
        *,
        system: bool = False,
        times: dict[str, int] | None = None,
        **permissions: dict[str, list[str]],
    ) -> Path:
        """Write a credentials file. `permissions` are those of NATS, such as `pub={"deny": ["shoal.>"]}`.

        `times` has the JWT's claims `iat`, `nbf` and `exp`.
        """
        key = _key("USER")
        token = _token(
            self._system if system else self._account, key, "user", times, **_UNLIMITED, **permissions
        )
        file = self._directory / f"{name}.creds"
        file.touch(mode=0o600)
        file.write_text(
            f"-----BEGIN NATS USER JWT-----\n{token}\n------END NATS USER JWT------\n\n"
            f"-----BEGIN USER NKEY SEED-----\n{key.seed.decode()}\n------END USER NKEY SEED------\n"
        )
        return file


def write_seed(file: Path) -> str:
    """Write the seed of a new user to `file`, and return the public key."""
    key = _key("USER")
    file.write_bytes(key.seed)
    return _public(key)


def _key(kind: str) -> Any:
    nkeys = pytest.importorskip("nkeys", reason="NATS CREDENTIALS ARE NOT TESTED: install nkeys")
    return nkeys.from_seed(nkeys.encode_seed(os.urandom(32), getattr(nkeys, f"PREFIX_BYTE_{kind}")))


def _public(key: Any) -> str:
    return key.public_key.decode()


def _token(issuer: Any, subject: Any, kind: str, times: dict[str, int] | None = None, **claims: Any) -> str:
    header = {"typ": "JWT", "alg": "ed25519-nkey"}
    body = {"iss": _public(issuer), "sub": _public(subject), "name": kind} | (times or {"iat": 1})
    body["nats"] = {"type": kind, "version": 2, **claims}
    signed = b".".join(_encode(json.dumps(part).encode()) for part in (header, body))
    return (signed + b"." + _encode(issuer.sign(signed))).decode()


def _encode(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")
