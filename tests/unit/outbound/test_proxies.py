"""Tests which proxy the variables choose for a URL. Nothing is connected to, and no name server is asked."""

from __future__ import annotations

import socket
import threading

import pytest

from shoal.outbound import proxies
from shoal.outbound.attempt import ExchangeFailed
from shoal.outbound.proxies import proxy_for
from shoal.outbound.urls import Server

ALL = {"ALL_PROXY": "http://proxy:3128"}
NAMES = {
    "nas.example.org": ["2001:db8::5", "192.168.1.5"],
    "www.example.org": ["2001:db8::6", "203.0.113.6"],
}


@pytest.fixture(autouse=True)
def name_server(monkeypatch):
    def resolve(host, *_, **__):
        if host not in NAMES:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(0, 0, 0, "", (address, 0)) for address in NAMES[host]]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_the_scheme_comes_before_all_and_lower_case_before_upper_case(scheme):
    order = [f"{scheme}_proxy", f"{scheme.upper()}_PROXY", "all_proxy", "ALL_PROXY"]
    environ = dict.fromkeys([*order, "http_proxy", "https_proxy"], "proxy:3128")
    for name in order:
        assert proxy_for(f"{scheme}://chat.example", environ).variable == name
        environ[name] = ""
    assert proxy_for(f"{scheme}://chat.example", environ) is None


@pytest.mark.parametrize(
    "host",
    [
        *("127.0.0.2", "10.1.2.3", "172.31.0.1", "192.168.0.9", "169.254.3.4", "100.100.1.2", "[::1]"),
        *("[fd00::1]", "[fe80::1]", "[::ffff:192.168.0.9]", "localhost", "LOCALHOST.", "nas", "pi.local."),
        *("a.localhost", "nas.lan", "nas.home.arpa", "host.docker.internal", "nas.example.org"),
    ],
)
def test_a_target_on_the_lan_has_no_proxy_even_if_the_variable_is_wrong(host):
    assert proxy_for(f"http://{host}:8123/hook", {"ALL_PROXY": "socks5://proxy"}) is None


@pytest.mark.parametrize(
    "host", ["172.32.0.1", "203.0.113.6", "[2001:db8::6]", "www.example.org", "local.example", "10.example"]
)
def test_any_other_target_has_the_proxy(host):
    assert proxy_for(f"https://{host}/hook", ALL).url == "http://proxy:3128"


def test_a_silent_name_server_does_not_hold_up_the_choice(monkeypatch):
    ended = threading.Event()
    monkeypatch.setattr(proxies, "LOOKUP_S", 0.01)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: ended.wait() and [])
    try:
        assert proxy_for("https://chat.example", ALL).variable == "ALL_PROXY"
    finally:
        ended.set()


@pytest.mark.parametrize(
    ("no_proxy", "host", "is_direct"),
    [
        *((each, "a.chat.example", True) for each in ("*", "x, Chat.Example", ".chat.example", "*.example")),
        ("x chat.example.", "chat.example.", True),
        *((each, "chat.example", False) for each in ("hat.example", "a.chat.example", ",", ".", "0.0.0.0/0")),
        *((each, "203.0.113.6", True) for each in ("*", "x,203.0.113.6", "203.0.113.1/24")),
        *((each, "203.0.113.6", False) for each in ("113.6", "203.0.113.128/25", "::/0")),
        *((each, "[2001:db8::6]", True) for each in ("2001:db8::/32", "[2001:db8:0::6]")),
    ],
)
def test_no_proxy_names_domains_and_networks(no_proxy, host, is_direct):
    for variables in ({"NO_PROXY": no_proxy}, {"no_proxy": no_proxy, "NO_PROXY": "*"}):
        assert (proxy_for(f"https://{host}:8443/hook", ALL | variables) is None) == is_direct


def test_a_login_is_decoded_and_never_shown():
    proxy = proxy_for("https://chat.example", {"https_proxy": "https://ada:p%40ss@[fd00::1]/"})
    assert proxy.server == Server("fd00::1", 443, tls=True, user="ada", password="p@ss")
    assert str(proxy) == "the proxy https://[fd00::1]:443 in https_proxy"


@pytest.mark.parametrize(
    "url",
    ["socks5://ada:4711@p", "ada:4711/x@p", "ada:4711?x@p", "ada:4711#x@p", "a%3Ab:4711@p", "ada:4711@p:x"],
)
def test_an_unusable_proxy_is_an_error_that_does_not_quote_it(url):
    with pytest.raises(ExchangeFailed, match="the proxy in ALL_PROXY cannot be used") as refused:
        proxy_for("https://chat.example", {"ALL_PROXY": url})
    assert "4711" not in str(refused.value)
