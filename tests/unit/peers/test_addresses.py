"""The addresses that a node advertises to peers and clients."""

from __future__ import annotations

import pytest

from shoal.peers import addresses
from shoal.peers.addresses import in_order, reachable_addresses, reachable_urls


@pytest.mark.parametrize(
    ("interfaces", "advertised"),
    [
        (["127.0.0.1", "192.168.1.4", "10.0.0.7"], ("192.168.1.4:5", "10.0.0.7:5")),
        (["127.0.0.1", "169.254.3.3", "192.168.1.4"], ("192.168.1.4:5", "169.254.3.3:5")),
        (["127.0.0.1", "169.254.3.3"], ("169.254.3.3:5",)),
        (["127.0.0.1"], ("127.0.0.1:5",)),
    ],
)
def test_a_wildcard_listener_advertises_its_lan_addresses(monkeypatch, interfaces, advertised):
    monkeypatch.setattr(addresses, "interface_addresses", lambda: interfaces)
    assert reachable_addresses("0.0.0.0", 5) == advertised


@pytest.mark.parametrize(
    ("interfaces", "advertised"),
    [
        (["fe80::1", "fd00::4"], ("192.168.1.4:5", "[fd00::4]:5")),
        (["::1"], ("192.168.1.4:5",)),
    ],
)
def test_an_ipv6_wildcard_listener_advertises_both_families(monkeypatch, interfaces, advertised):
    monkeypatch.setattr(addresses, "interface_addresses", lambda: ["127.0.0.1", "192.168.1.4"])
    monkeypatch.setattr(addresses, "ipv6_addresses", lambda: interfaces)
    assert reachable_addresses("::", 5) == advertised
    assert reachable_addresses("0.0.0.0", 5) == ("192.168.1.4:5",)


def test_the_network_with_the_router_comes_before_those_of_containers():
    routes = "Iface Destination Gateway\ndocker0 000011AC 00000000\nwlan0 00000000 0100A8C0\n"
    found = [("lo", "127.0.0.1"), ("docker0", "172.17.0.1"), ("wlan0", "192.168.0.4")]
    assert in_order(found, routes) == ["192.168.0.4", "127.0.0.1", "172.17.0.1"]
    assert in_order(found, "") == ["127.0.0.1", "172.17.0.1", "192.168.0.4"]


def test_a_listener_on_one_address_advertises_that_address():
    assert reachable_addresses("10.1.2.3", 5) == ("10.1.2.3:5",)
    assert reachable_addresses("::1", 5) == ("[::1]:5",)


def test_addresses_are_bounded(monkeypatch):
    many = [f"10.0.0.{n}" for n in range(1, 100)]
    monkeypatch.setattr(addresses, "interface_addresses", lambda: many)
    assert len(reachable_addresses("0.0.0.0", 5)) == addresses.ADDRESSES_MAX


def test_clients_get_urls_that_they_can_reach(monkeypatch):
    monkeypatch.setattr(addresses, "interface_addresses", lambda: ["127.0.0.1", "192.168.1.4"])
    assert reachable_urls("https://0.0.0.0:4589") == ["https://192.168.1.4:4589"]
    assert reachable_urls("http://127.0.0.1:4589") == ["http://127.0.0.1:4589"]
    assert reachable_urls("http://[::1]:4589") == ["http://[::1]:4589"]
