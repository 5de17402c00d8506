"""The rules for addresses and certificates that belong to one board."""

from __future__ import annotations

import pytest

from shoal.base.installation import is_service
from shoal.features.alarms.views import of_alarm
from shoal.observe.locality import in_cluster, local_parts
from shoal.security.authority import create_authority, issue_node, rotate
from shoal.security.certificate_summary import of_advertised
from shoal_host.invitations.trust import CLIENTS_FILE, trusted_by_clients


def test_every_spelling_of_the_own_machine_is_local():
    for host in (
        "LocalHost.",
        "ha.localhost",
        "ip6-localhost",
        "127.0.1.1",
        "127.1",
        "0",
        "[::]",
        "[::1]",
        "[::ffff:127.0.0.1]",
    ):
        assert local_parts(f"smtp://***@{host}:25") == ["address"], host
    for host in (
        "localhost.example.org",
        "127.example.org",
        "localhost@board",
        "192.0.2.127",
        "[2001:db8::1]",
    ):
        assert local_parts(f"mqtt://{host}/localhost") == [], host
    assert local_parts("postgresql://***@board/db?sslrootcert=/ca.pem") == ["file"]


def test_only_the_failing_target_with_a_loopback_address_gets_that_cause():
    error = "http://board: refused; the heartbeat http://[::1]/***: refused"
    alarm = {"name": "a", "firing": [], "notify": ["http://board"], "heartbeat": "http://[::1]/***"}
    found = of_alarm("main", alarm | {"delivery_error": error}, misses_values=False)
    assert ["loopback" in in_cluster(each).remedy for each in found] == [False, True]


@pytest.mark.parametrize(
    ("host", "count"), [("ONE.local", 0), ("[::1]", 0), ("192.0.2.25", 0), ("192.0.2.2", 1)]
)
def test_an_advertised_host_must_be_in_the_certificate(tmp_path, host, count):
    issue_node(create_authority(tmp_path / "ca", "reef"), "One", tmp_path, hosts=["192.0.2.25"])
    assert len(of_advertised(f"https://{host}:4589", (tmp_path / "cert.pem").read_bytes())) == count


def test_the_file_for_clients_has_no_key_and_no_retired_authority(tmp_path):
    own, former = create_authority(tmp_path, "reef"), create_authority(tmp_path / "former", "home")
    (tmp_path / "with-key.pem").write_bytes(b"".join(former.signing).replace(b"\n", b"\r\n"))
    both = trusted_by_clients(tmp_path, [tmp_path / "with-key.pem", tmp_path / "ca.pem"])
    assert both.encode() == own.ca_pem + former.ca_pem
    (tmp_path / CLIENTS_FILE).write_bytes(both.encode())
    assert trusted_by_clients(tmp_path, []) == both
    for step in ("begin", "switch", "finish"):
        rotate(tmp_path, step)
    assert own.ca_pem.decode() not in trusted_by_clients(tmp_path, [])


def test_a_card_is_no_service(monkeypatch):
    monkeypatch.delenv("container", raising=False)
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    assert is_service()
    monkeypatch.setenv("SHOAL_AGENT_SOCKET", "agent")
    assert not is_service()
