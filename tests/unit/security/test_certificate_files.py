"""Tests that certificate files saved by various editors are either accepted or refused with a reason."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from shoal.client.http_request import tls_context_for
from shoal.errors import ConfigError
from shoal.http.tls import load_certificate
from tests.support.fixtures.enrolment import make_authority


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Path:
    place = tmp_path_factory.mktemp("authority")
    make_authority(place)
    return place


def saved(authority: Path, place: Path, save: Callable[[str], bytes]) -> tuple[Path, Path]:
    """Copies the authority's certificate and key to `place`, encoded with `save`. Returns the two paths."""
    files = tuple(place / name for name in ("ca.pem", "ca-key.pem"))
    for file in files:
        file.write_bytes(save((authority / file.name).read_text()))
    return files[0], files[1]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_an_authority_is_read_however_it_is_saved(authority: Path, tmp_path: Path, end: str) -> None:
    file, _ = saved(authority, tmp_path, lambda text: f"\ufeffKüche\n{text}".replace("\n", end).encode())
    assert len(tls_context_for(file).get_ca_certs()) == 1


@pytest.mark.parametrize("text", ["", "nothing\n"])
def test_a_file_without_authorities_does_not_fall_back_to_the_system_ones(tmp_path: Path, text: str) -> None:
    (tmp_path / "ca.pem").write_text(text)
    with pytest.raises(ConfigError, match="no PEM certificates"):
        tls_context_for(tmp_path / "ca.pem")


def test_another_encoding_is_named(authority: Path, tmp_path: Path) -> None:
    files = saved(authority, tmp_path, lambda text: text.encode("utf-16"))
    with pytest.raises(ConfigError, match="line 1 is UTF-16: save the file as UTF-8"):
        tls_context_for(files[0])
    with pytest.raises(ConfigError, match=r"ca\.pem: line 1 is UTF-16: save the file as UTF-8"):
        load_certificate(*files)


def test_a_served_certificate_may_come_from_windows(authority: Path, tmp_path: Path) -> None:
    load_certificate(*saved(authority, tmp_path, lambda text: f"\ufeff{text}".replace("\n", "\r\n").encode()))
    with pytest.raises(ConfigError, match="with Unix or Windows line ends"):
        load_certificate(*saved(authority, tmp_path, lambda text: text.replace("\n", "\r").encode()))


def test_a_key_with_a_passphrase_is_refused_without_a_prompt(authority: Path, tmp_path: Path) -> None:
    certificate, key = saved(authority, tmp_path, str.encode)
    plain = load_pem_private_key(key.read_bytes(), None)
    key.write_bytes(plain.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"tide")))
    with pytest.raises(ConfigError, match=r"http\.tls_key.*has a passphrase.*openssl pkey"):
        load_certificate(certificate, key)
