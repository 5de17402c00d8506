"""Tests for storing and rotating a certificate authority and for renewing node keys, also with power cuts."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.errors import ConfigError
from shoal.security import authority, identity
from shoal.security.authority import CA_KEY_FILE, copy_authority, create_authority, load_authority, rotate
from shoal.security.certificates import (
    CertificateError,
    check_issued,
    cluster_of,
    fingerprint,
    make_ca,
    make_key,
    make_request,
    root_of_key,
    roots,
    sign,
    sign_statement,
    subject_of,
    verify_statement,
)
from shoal.security.identity import CA_FILE, CERTIFICATE_FILE, KEY_FILE, NEXT_KEY_FILE, issue, load_identity

OLD, NEW = make_ca("reef"), make_ca("reef")


class TestBundle:
    """Tests for a `ca_pem` bundle that contains more than one certificate authority."""

    both = OLD.certificate + NEW.certificate

    def test_each_authority_is_found(self) -> None:
        assert roots(self.both) == (OLD.certificate, NEW.certificate)
        assert root_of_key(self.both, NEW.key) == NEW.certificate
        assert cluster_of(self.both) == "reef"

    @pytest.mark.parametrize("signer", [OLD, NEW], ids=["old", "new"])
    def test_a_certificate_from_either_authority_is_accepted(self, signer: authority.Authority) -> None:
        certificate = sign(signer, make_request("board", make_key()), "reef", "board")
        check_issued(certificate, self.both)
        other = NEW if signer is OLD else OLD
        with pytest.raises(CertificateError, match="not issued by this authority"):
            check_issued(certificate, other.certificate)

    def test_authorities_of_two_clusters_are_refused(self) -> None:
        with pytest.raises(CertificateError, match="several clusters"):
            cluster_of(OLD.certificate + make_ca("lagoon").certificate)

    @pytest.mark.parametrize(
        "pem", [b"", b"noise", OLD.key, OLD.certificate * 5], ids=["none", "noise", "key", "many"]
    )
    def test_an_invalid_bundle_is_refused(self, pem: bytes) -> None:
        with pytest.raises(CertificateError):
            roots(pem)

    def test_a_key_that_belongs_to_no_authority_is_refused(self) -> None:
        with pytest.raises(CertificateError, match="belongs to none"):
            root_of_key(self.both, make_key())


class TestVouching:
    """Tests for statements that are signed with the certificate authority's key."""

    def test_a_signature_is_valid_only_for_its_statement_and_authority(self) -> None:
        signature = sign_statement(OLD, b"statement")
        verify_statement(OLD.certificate, b"statement", signature)
        for root, statement, signed in (
            (NEW.certificate, b"statement", signature),
            (OLD.certificate, b"another", signature),
            (OLD.certificate, b"statement", b""),
            (OLD.certificate, b"statement", bytes(64)),
        ):
            with pytest.raises(CertificateError, match="has not signed"):
                verify_statement(root, statement, signed)


class TestOnDisk:
    """The directory of an authority."""

    def test_it_is_made_once_and_only_its_owner_reads_the_key(self, tmp_path: Path) -> None:
        made = create_authority(tmp_path / "ca", "reef")
        assert load_authority(tmp_path / "ca") == made
        assert (tmp_path / "ca" / CA_KEY_FILE).stat().st_mode & 0o777 == 0o600
        assert (tmp_path / "ca").stat().st_mode & 0o777 == 0o700
        with pytest.raises(ConfigError, match="another directory"):
            create_authority(tmp_path / "ca", "reef")

    def test_the_error_for_a_missing_authority_says_how_to_create_one(self, tmp_path: Path) -> None:
        with pytest.raises(ConfigError, match="shoal ca init"):
            load_authority(tmp_path)

    @pytest.mark.parametrize("name", [CA_FILE, CA_KEY_FILE])
    @pytest.mark.parametrize("content", [b"", b"noise", NEW.certificate, NEW.key])
    def test_mismatched_files_are_refused(self, tmp_path: Path, name: str, content: bytes) -> None:
        create_authority(tmp_path, "reef")
        (tmp_path / name).write_bytes(content)
        with pytest.raises(ConfigError, match="cannot be used"):
            load_authority(tmp_path)

    def test_a_node_that_gets_a_copy_signs_as_the_original(self, tmp_path: Path) -> None:
        made = create_authority(tmp_path / "ca", "reef")
        issue(made.signing, "board", tmp_path / "board")
        copy_authority(tmp_path / "ca", tmp_path / "board")
        assert load_authority(tmp_path / "board") == made
        load_identity(tmp_path / "board")


class TestRotation:
    """Tests for the three steps that replace a certificate authority: begin, switch and finish."""

    def test_each_step_trusts_and_signs_with_the_right_authorities(self, tmp_path: Path) -> None:
        old = create_authority(tmp_path, "reef").signing
        begun = rotate(tmp_path, "begin")
        assert begun.signing == old
        assert roots(begun.ca_pem)[0] == old.certificate
        switched = rotate(tmp_path, "switch")
        assert switched.signing != old
        assert set(roots(switched.ca_pem)) == {old.certificate, switched.signing.certificate}
        finished = rotate(tmp_path, "finish")
        assert finished.signing == switched.signing
        assert finished.ca_pem == switched.signing.certificate
        assert finished.cluster_id == "reef"
        assert finished.next_step == "begin"

    def test_a_step_out_of_order_is_refused_and_changes_nothing(self, tmp_path: Path) -> None:
        create_authority(tmp_path, "reef")
        for due in ("begin", "switch", "finish"):
            before = {path: path.read_bytes() for path in tmp_path.iterdir()}
            for other in {"begin", "switch", "finish"} - {due}:
                with pytest.raises(ConfigError, match=f"next step of .* is '{due}'"):
                    rotate(tmp_path, other)
            assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before
            rotate(tmp_path, due)

    def test_a_step_interrupted_by_a_power_cut_can_be_repeated(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        made = create_authority(tmp_path, "reef")
        writes = iter([True, False])
        real = authority.write_durably

        def cut(*arguments: object, **options: object) -> None:
            if not next(writes):
                raise OSError("power cut")
            real(*arguments, **options)  # type: ignore[arg-type]

        with monkeypatch.context() as patch, pytest.raises(OSError, match="power cut"):
            patch.setattr(authority, "write_durably", cut)
            rotate(tmp_path, "begin")
        assert load_authority(tmp_path) == made
        rotate(tmp_path, "begin")
        rotate(tmp_path, "switch")
        assert rotate(tmp_path, "finish").signing != made.signing


class TestRenewal:
    """Renewing a node's key. The new key is first written next to the old one."""

    def test_a_new_key_takes_the_place_of_the_old_one(self, tmp_path: Path) -> None:
        issue(OLD, "board", tmp_path)
        first = load_identity(tmp_path)
        issue(OLD, "board", tmp_path, renew=True)
        second = load_identity(tmp_path)
        assert (first.node_id, second.node_id) == ("board", "board")
        assert first.key_hash != second.key_hash
        assert not (tmp_path / NEXT_KEY_FILE).exists()

    def test_a_new_certificate_keeps_the_key(self, tmp_path: Path) -> None:
        issue(OLD, "board", tmp_path)
        first = load_identity(tmp_path)
        issue(NEW, "board", tmp_path, ca_pem=OLD.certificate + NEW.certificate)
        assert load_identity(tmp_path).key_hash == first.key_hash

    @pytest.mark.parametrize("writes", range(4))
    def test_power_may_be_cut_at_any_step(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, writes: int
    ) -> None:
        """After a power cut at any step of certificate renewal, the node can load either its old key or its new key."""
        issue(OLD, "board", tmp_path)
        first = load_identity(tmp_path).key_hash
        left = [writes]

        def cutting(real):
            def call(*arguments: object, **options: object) -> None:
                if not left[0]:
                    raise OSError("power cut")
                left[0] -= 1
                real(*arguments, **options)

            return call

        with monkeypatch.context() as patch, pytest.raises(OSError, match="power cut"):
            for name in ("write_durably", "move_durably"):
                patch.setattr(identity, name, cutting(getattr(identity, name)))
            issue(OLD, "board", tmp_path, renew=True)
        there = load_identity(tmp_path).key_hash
        assert (there == first) == (writes < 3)
        issue(OLD, "board", tmp_path, renew=True)
        assert load_identity(tmp_path).key_hash != first

    def test_a_renewal_that_is_repeated_uses_the_same_key(self, tmp_path: Path) -> None:
        issue(OLD, "board", tmp_path)
        assert identity.node_key(tmp_path, renew=True) == identity.node_key(tmp_path, renew=True)

    @pytest.mark.parametrize("name", [CA_FILE, CERTIFICATE_FILE, KEY_FILE])
    @pytest.mark.parametrize("content", [b"", b"noise", NEW.certificate, NEW.key])
    def test_mismatched_identity_files_are_refused(self, tmp_path: Path, name: str, content: bytes) -> None:
        issue(OLD, "board", tmp_path)
        (tmp_path / name).write_bytes(content)
        with pytest.raises(ConfigError, match="enrol it again"):
            load_identity(tmp_path)


def test_a_fingerprint_distinguishes_authorities_with_the_same_name() -> None:
    certificate = sign(OLD, make_request("board", make_key()), "reef", "board")
    assert len(fingerprint(certificate)) == 32
    assert fingerprint(OLD.certificate) != fingerprint(NEW.certificate)
    assert subject_of(certificate).node_id == "board"
