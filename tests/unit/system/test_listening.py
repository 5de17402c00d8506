"""A node can bind an IP address before that address is assigned to the machine. A port in use is an error."""

from __future__ import annotations

import errno
import logging
import socket
import sys

import pytest

from shoal.system.listening import bind_address


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can take such an address")
@pytest.mark.parametrize("host", ["192.0.2.4", "[2001:db8::4]"])
async def test_an_address_that_does_not_exist_yet_is_bound_and_logged_once(host, caplog):
    caplog.set_level(logging.INFO)
    (taken,) = await bind_address(f"{host}:0")
    with taken:
        taken.listen()
        assert taken.getsockname()[0] == host.strip("[]")
    (message,) = caplog.messages
    assert f"no address {host.strip('[]')} yet" in message


@pytest.mark.parametrize("host", ["127.0.0.1", "192.0.2.4"])
async def test_a_port_in_use_is_refused_at_once(host):
    with socket.create_server(("", 0)) as other:
        with pytest.raises(OSError, match="in use") as refused:
            await bind_address(f"{host}:{other.getsockname()[1]}")
        assert refused.value.errno == errno.EADDRINUSE


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
async def test_the_ipv6_wildcard_address_accepts_ipv4_too():
    (taken,) = await bind_address("[::]:0")
    with taken:
        taken.listen()
        for host in ("127.0.0.1", "::1"):
            socket.create_connection((host, taken.getsockname()[1]), timeout=5).close()
