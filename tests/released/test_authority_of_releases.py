"""The HTTPS authority that an earlier release made for cards names no cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.security.https import is_trusted
from tests.support.fixtures.cli import run
from tests.support.handshakes import accepted_as_peer, peer_signed_by
from tests.support.released import data as kept


@pytest.mark.slow
def test_the_authority_of_released_cards_signs_for_browsers_and_admits_no_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    ca = kept.unpack("99698b2", "authority", tmp_path / "shoal-ca")
    of_cards, node = (ca / "https-ca.pem").read_bytes(), tmp_path / "two"
    issued = run("ca", "issue", "board-2", "--to", "two", "--browsers")
    assert issued.exit_code == 0, issued.output
    for ca_pem in (of_cards, (ca / "ca.pem").read_bytes()):
        assert is_trusted((node / "https.pem").read_bytes(), ca_pem)
    wrong = peer_signed_by(node, ca / "https-ca.pem", ca / "https-ca-key.pem", tmp_path / "wrong.pem")
    assert accepted_as_peer(node, wrong) == []
