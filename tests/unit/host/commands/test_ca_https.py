"""Tests for the HTTPS certificates that `shoal ca` issues, renews and rotates."""

from __future__ import annotations

import shutil
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey

from shoal.errors import ConfigError
from shoal.http.tls import load_certificate
from shoal.security import authority
from shoal.security.authority import create_authority, load_authority, rotate
from shoal.security.certificates import https_roots
from shoal.security.identity import load_identity
from shoal.security.served_files import ServedFiles
from shoal_host.cards.cluster_keys import ClusterKeys
from tests.support.fixtures.cli import run
from tests.support.handshakes import accepted_as_peer, handshake, peer_signed_by, strict_client

CA, ONE = Path("shoal-ca"), Path("one")


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def ca(command: str, code: int = 0) -> str:
    result = run("ca", *command.split())
    assert result.exit_code == code, result.stderr
    return result.stderr


def trusted(name: str = "ca.pem") -> bytes:
    return (CA / name).read_bytes()


def suits_browsers(node: Path, ca_pem: bytes, host: str = "localhost") -> bool:
    """Verify what the node would serve, and return whether its key is ECDSA."""
    server = load_certificate(*ServedFiles(node / "cert.pem", node / "key.pem", node).choose())
    served = x509.load_der_x509_certificate(handshake(strict_client(ca_pem), server, host))
    return isinstance(served.public_key(), EllipticCurvePublicKey)


def test_a_new_authority_issues_for_browsers_and_its_ca_pem_verifies_both_certificates() -> None:
    ca("init --cluster-id reef")
    ca("issue board-1 --to one --host 192.0.2.7 --host fd00::7")
    for ca_pem in (trusted(), trusted("https-ca.pem"), (ONE / "ca.pem").read_bytes()):
        assert all(suits_browsers(ONE, ca_pem, host) for host in ("board-1.local", "192.0.2.7", "fd00::7"))
    assert handshake(strict_client(trusted()), load_certificate(ONE / "cert.pem", ONE / "key.pem"), "board-1")
    assert {file.stat().st_mode & 0o777 for file in (ONE / "https.pem", CA / "https-ca-key.pem")} == {0o600}
    assert not list(ONE.glob("*ca-key.pem"))


def test_a_certificate_of_the_operator_is_served_in_place_of_the_nodes() -> None:
    ca("init --cluster-id reef")
    ca("issue board-1 --to one")
    own = (Path("own/cert.pem"), Path("own/key.pem"))
    assert ServedFiles(*own, ONE).choose() == own


def test_an_existing_authority_issues_as_before_until_browsers_are_asked_for() -> None:
    before = create_authority(CA, "reef").ca_pem
    assert "--browsers" in ca("issue board-1 --to one --host board.lan")
    ca("issue board-2 --to two")
    assert (trusted(), suits_browsers(ONE, before)) == (before, False)
    assert "need the new shoal-ca/ca.pem" in ca("issue board-1 --to one --browsers")
    assert suits_browsers(ONE, trusted(), "board.lan")
    ca("issue board-2 --to two --new-key")
    assert not suits_browsers(Path("two"), before)
    now = trusted()
    ca("issue board-2 --to two --browsers")
    ca("issue board-3 --to three")
    assert all(suits_browsers(Path(node), now) for node in ("two", "three"))


def test_a_renewal_replaces_the_key_for_browsers_and_keeps_the_names() -> None:
    ca("init --cluster-id reef")
    ca("issue board-1 --to one --host old.lan")
    key = (ONE / "https.pem").read_text().partition("END CERTIFICATE")[2]
    ca("issue board-1 --to one --host new.lan --new-key")
    assert key not in (ONE / "https.pem").read_text()
    assert all(suits_browsers(ONE, trusted(), host) for host in ("old.lan", "new.lan"))


def test_a_renamed_card_serves_only_its_own_name() -> None:
    ca("init --cluster-id reef")
    ca("issue board-1 --to one")
    Path("data").mkdir()
    ca("rename board-2 --to one --data-dir data --host *.lan", code=2)
    assert load_identity(ONE).node_id == "board-1"
    ca("rename board-2 --to one --data-dir data --host 192.0.2.8")
    assert all(suits_browsers(ONE, trusted(), host) for host in ("board-2", "192.0.2.8"))
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        suits_browsers(ONE, trusted(), "board-1")


def test_a_rotation_replaces_the_https_authority_without_a_gap() -> None:
    ca("init --cluster-id reef")
    ca("issue board-1 --to one --enrols")
    lost = Path(shutil.copytree(ONE, "lost"))
    assert "browsers" in ca("rotate begin")
    both = trusted()
    assert suits_browsers(ONE, both)
    ca("rotate switch")
    ca("issue board-1 --to one --enrols")
    assert suits_browsers(ONE, both)
    assert load_authority(ONE).https == load_authority(CA).https != load_authority(lost).https
    ca("rotate finish")
    assert https_roots(both)[0] == trusted("https-ca.pem")
    for ca_pem in (trusted(), trusted("https-ca.pem")):
        assert suits_browsers(ONE, ca_pem)
        with pytest.raises(ssl.SSLCertVerificationError):
            suits_browsers(lost, ca_pem)


@pytest.mark.parametrize("writes", range(8))
def test_power_may_be_cut_at_any_write_of_a_rotation(writes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    ca("init --cluster-id reef")
    old, count = load_authority(CA), iter(range(99))

    def cut_once(real):
        def write(*arguments, **options):
            if next(count) == writes:
                raise OSError("power cut")
            real(*arguments, **options)

        return write

    for name in ("write_durably", "move_durably"):
        monkeypatch.setattr(authority, name, cut_once(getattr(authority, name)))
    cuts = 0
    for step in ("begin", "switch", "finish"):
        try:
            rotate(CA, step)
        except OSError:
            cuts += 1
            rotate(CA, step)
    new = load_authority(CA)
    assert cuts == 1
    assert new.https not in {None, old.https}
    assert trusted() == new.signing.certificate + trusted("https-ca.pem")
    assert https_roots(trusted()) == (new.https.certificate,)


@pytest.mark.parametrize("steps", [("begin",), ("begin", "switch")])
def test_browsers_may_be_asked_for_during_a_rotation(steps) -> None:
    create_authority(CA, "reef")
    for step in steps:
        ca(f"rotate {step}")
    ca("issue board-1 --to one --browsers")
    for step in ("switch", "finish")[len(steps) - 1 :]:
        ca(f"rotate {step}")
    assert suits_browsers(ONE, trusted())


def test_a_lost_https_key_is_reported_and_a_rotation_replaces_it() -> None:
    ca("init --cluster-id reef")
    (CA / "https-ca-key.pem").unlink()
    assert "shoal ca rotate begin" in ca("issue board-1 --to one", code=2)
    assert not ONE.exists()
    for step in ("begin", "switch", "finish"):
        ca(f"rotate {step}")
    ca("issue board-1 --to one")
    assert suits_browsers(ONE, trusted())


def test_cards_share_their_https_authority_and_follow_its_rotation() -> None:
    keys = ClusterKeys(CA, "reef")
    ONE.mkdir()
    for name, text in (keys.https("board-1", ["card.lan"]) | keys.identity("board-1")).items():
        (ONE / name).write_text(text)
    of_cards = trusted("https-ca.pem")
    ca("issue board-2 --to two")
    assert not suits_browsers(Path("two"), trusted())
    ca("issue board-2 --to two --browsers")
    assert suits_browsers(Path("two"), of_cards)
    ca("rotate begin")
    assert keys.https("board-3", ["board-3"])["https-ca.pem"].encode() == trusted("https-ca.pem")
    ca("rotate switch")
    ca("issue board-1 --to one")
    ca("rotate finish")
    card = load_certificate(ONE / "https-cert.pem", ONE / "https-key.pem")
    for ca_pem in (trusted("https-ca.pem"), (ONE / "https-ca.pem").read_bytes()):
        assert handshake(strict_client(ca_pem), card, "card.lan")


def test_the_https_authority_admits_no_peer() -> None:
    ca("init --cluster-id reef")
    ca("issue board-1 --to one")
    ca("issue board-2 --to two")
    rightful = peer_signed_by(Path("two"), CA / "ca.pem", CA / "ca-key.pem", Path("rightful.pem"))
    assert accepted_as_peer(ONE, rightful) == ["accept", "dial", "http"]
    wrong = peer_signed_by(Path("two"), CA / "https-ca.pem", CA / "https-ca-key.pem", Path("wrong.pem"))
    assert accepted_as_peer(ONE, wrong) == accepted_as_peer(ONE, Path("two/https.pem")) == []
    shutil.copy(wrong, "two/cert.pem")
    with pytest.raises(ConfigError, match="not issued by this authority"):
        load_identity(Path("two"))
    shutil.copy(CA / "https-ca.pem", ONE / "ca.pem")
    with pytest.raises(ConfigError, match="only an authority for HTTPS"):
        load_identity(ONE)
