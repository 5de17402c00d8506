"""HTTPS, with a certificate that can be renewed while the node runs."""

from __future__ import annotations

import ssl
from functools import partial
from pathlib import Path
from typing import NoReturn

from shoal.errors import ConfigError
from shoal.security.key_watch import KeyWatch, file_signature
from shoal.security.served_files import ServedFiles
from shoal.system.text_files import read_text


def load_certificate(certificate: Path, key: Path) -> ssl.SSLContext:
    """Load a certificate chain and its key into a TLS context. Does blocking I/O. Raises ConfigError."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(certificate, key, password=partial(_refuse_passphrase, key))
    except (OSError, ssl.SSLError) as error:
        advice = (
            f"{certificate} and {key} must be a PEM certificate and its key, with Unix or Windows line ends"
        )
        raise ConfigError(
            "http.tls_cert", f"{advice}: {_encoding_error(certificate, key) or error}"
        ) from error
    return context


def _refuse_passphrase(key: Path) -> NoReturn:
    """Raise ConfigError. Without this callback, OpenSSL would wait for a passphrase on the terminal."""
    raise ConfigError(
        "http.tls_key",
        f"{key} has a passphrase: write a key without one with `openssl pkey -in {key} -out FILE`",
    )


def _encoding_error(*files: Path) -> str:
    """Describe a text encoding error in the files, which OpenSSL would not report. Return "" if there is none."""
    for file in files:
        try:
            read_text(file.read_bytes())
        except OSError as error:
            return f"{file} cannot be read: {error.strerror}"
        except ValueError as error:
            return f"{file}: {error}"
    return ""


def _load_with_pem(files: ServedFiles) -> tuple[ssl.SSLContext, bytes]:
    """Return the result of `load_certificate` and the certificate's PEM, which a TLS context does not expose."""
    certificate, key = files.choose()
    context = load_certificate(certificate, key)
    try:
        return context, certificate.read_bytes()
    except OSError as error:
        raise ConfigError("http.tls_cert", f"{certificate} cannot be read: {error.strerror}") from error


class ServedCertificate:
    """The HTTPS server's certificate, which is reloaded when its files change.

    Run `watch.run` as a task. The constructor does blocking I/O and raises ConfigError.
    """

    def __init__(self, served: ServedFiles) -> None:
        files = served.candidates
        load = partial(_load_with_pem, served)
        before = file_signature(files)
        self._current, self.pem = load()
        self.watch = KeyWatch(files, load, self._use, loaded=before)

    def _use(self, renewed: tuple[ssl.SSLContext, bytes]) -> None:
        self._current, self.pem = renewed

    async def context_for(self, _address: str) -> ssl.SSLContext:
        """Return the context for a new connection, which is the same at every address."""
        return self._current
