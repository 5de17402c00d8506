"""A board asks the name servers of the link that it uses. The tests stand in for the DHCP client."""

from __future__ import annotations

import os
import socket
import subprocess
import threading
from pathlib import Path

import pytest

from tests.support.processes.board_lan import SCRIPT, run_isolated, sh
from tests.support.waiting import equal_to, eventually_sync

pytestmark = [pytest.mark.root, pytest.mark.slow]

RESOLV_CONF = Path("/run/shoal/resolv.conf")


class Uplink:
    """An interface in the network `net`. Its lease names a router, two name servers and a domain."""

    def __init__(self, folder: Path, name: str, net: str) -> None:
        self.name = name
        self.net = net
        self.first = f"{net}.1"
        self.second = f"{net}.2"
        self.servers = [self.first, self.second]
        self._env = {"PATH": str(folder / "bin"), "interface": name}
        sh(f"ip link add {name} up type veth peer name to-{name}")
        self.plug()

    def plug(self) -> None:
        sh(f"ip link set to-{self.name} up")

    def pull(self) -> None:
        sh(f"ip link set to-{self.name} down")

    def begin(self, event: str, **changes: str) -> subprocess.Popen[bytes]:
        lease = {"ip": f"{self.net}.7", "router": self.first, "dns": " ".join(self.servers)}
        values = lease | {"domain": f"{self.name}.example"} if event in {"start", "bound", "renew"} else {}
        # The PATH has only BusyBox, so its shell runs the script, as on a card.
        return subprocess.Popen(("sh", SCRIPT, event), env=self._env | values | changes)

    def event(self, event: str, **changes: str) -> None:
        assert self.begin(event, **changes).wait() == 0

    def start_static(self) -> None:
        """Start the script as init does. Only then does it watch the links."""
        self.begin("start", address=f"{self.net}.7/24")
        eventually_sync(lambda: self.second in listed())


def listed(keyword: str = "nameserver") -> list[str]:
    lines = RESOLV_CONF.read_text().splitlines() if RESOLV_CONF.exists() else []
    return [word for line in lines if line.startswith(f"{keyword} ") for word in line.split()[1:]]


def asked() -> list[str]:
    """Return the name servers that glibc uses."""
    return listed()[:3]


def cable_and_wifi(folder: Path) -> tuple[Uplink, Uplink]:
    wifi = Uplink(folder, "wlan0", "198.51.100")
    return Uplink(folder, "eth0", "192.0.2"), wifi


def leased(folder: Path) -> tuple[Uplink, Uplink]:
    cable, wifi = cable_and_wifi(folder)
    cable.event("bound")
    wifi.event("bound")
    assert asked() == [cable.first, wifi.first, cable.second]
    return cable, wifi


def carrier_changes_without_any_event(folder):
    cable, wifi = cable_and_wifi(folder)
    wifi.event("bound")
    cable.start_static()
    for _ in range(2):
        cable.pull()
        eventually_sync(asked, equal_to([*wifi.servers, cable.first]))
        assert listed("search") == ["wlan0.example", "eth0.example"]
        cable.plug()
        eventually_sync(asked, equal_to([cable.first, wifi.first, cable.second]))
        assert listed("search") == ["eth0.example", "wlan0.example"]


def lease_ends_fails_and_returns(folder):
    cable, wifi = leased(folder)
    for link, event in ((cable, "deconfig"), (cable, "leasefail"), (wifi, "renew")):
        link.event(event)
        assert asked() == [*wifi.servers, cable.first]
    wifi.event("deconfig")
    assert asked() == [cable.first, wifi.first, cable.second]
    cable.event("bound")
    assert asked() == [*cable.servers, wifi.first]


def pulled_cable_gives_up_its_address(folder):
    cable, wifi = leased(folder)
    wifi.event("bound", ip=f"{cable.net}.8", router=cable.first)
    sh("echo 1 >/proc/sys/net/ipv4/conf/eth0/ignore_routes_with_linkdown")
    cable.pull()
    eventually_sync(lambda: "wlan0" in sh(f"ip route get {cable.first}"))
    cable.event("deconfig")
    cable.event("leasefail")
    assert listed() == wifi.servers


def renewal_writes_only_what_is_new(folder):
    cable, wifi = leased(folder)
    os.utime(RESOLV_CONF, (0, 0))
    for link in (wifi, cable):
        link.event("renew")
    assert RESOLV_CONF.stat().st_mtime == 0
    many = [f"{cable.net}.{host}" for host in range(20, 8, -1)]
    cable.event("renew", dns=" ".join(many))
    wifi.event("renew", dns=many[0])
    assert listed() == many


def cable_has_no_router(folder):
    cable, wifi = cable_and_wifi(folder)
    cable.event("bound", router="")
    assert asked() == cable.servers
    wifi.event("bound")
    assert asked() == [*wifi.servers, cable.first]
    cable.event("renew")
    assert asked()[0] == cable.first
    cable.event("renew", router="")
    assert asked() == [*wifi.servers, cable.first]
    assert "eth0" not in sh("ip route show default")


def link_has_no_name_servers(folder):
    cable, wifi = leased(folder)
    cable.event("renew", dns="", domain="")
    assert listed() == wifi.servers
    wifi.pull()
    cable.event("renew", dns="", domain="")
    assert listed() == wifi.servers, "the cable may lead to them"
    wifi.event("renew", dns="")
    assert (listed(), listed("search")) == ([], ["wlan0.example"])


def modem_comes_and_disappears(folder):
    cable, wifi = cable_and_wifi(folder)
    cable.event("bound")
    wifi.start_static()
    # Its name sorts before the cable's.
    modem = Uplink(folder, "enx0", "192.168.8")
    modem.event("bound")
    assert asked() == [cable.first, modem.first, wifi.first]
    cable.pull()
    eventually_sync(asked, equal_to([modem.first, wifi.first, modem.second]))
    sh(f"ip link delete {modem.name}")
    eventually_sync(listed, equal_to([*wifi.servers, *cable.servers]))
    assert listed("search") == ["wlan0.example", "eth0.example"]


def event_overtakes_another(folder):
    cable, wifi = leased(folder)
    wifi.event("deconfig")
    # The Wi-Fi gets a lease just before the cable's script replaces the file with what it has found earlier.
    overtaken = 'mv() { unset -f mv; interface=wlan0 "$0" bound; mv "$@"; }; . "$0"'
    lease = {"ip": f"{wifi.net}.7", "router": wifi.first, "dns": " ".join(wifi.servers)}
    env = {"PATH": str(folder / "bin"), "interface": cable.name, **lease}
    subprocess.run(("sh", "-c", overtaken, SCRIPT, "deconfig"), env=env, check=True)
    assert listed() == [*wifi.servers, *cable.servers]


def answer_with_own_address(server: socket.socket) -> None:
    record = b"\xc0\x0c\0\1\0\1\0\0\0\1\0\4" + socket.inet_aton(server.getsockname()[0])
    while True:
        query, sender = server.recvfrom(512)
        question = query[12 : query.index(b"\0", 12) + 5]
        server.sendto(query[:2] + b"\x81\x80\0\1\0\1\0\0\0\0" + question + record, sender)


def running_program_follows(folder):
    cable, wifi = leased(folder)
    # As on a card, /etc/resolv.conf is a link. A mount of the file itself would keep showing the replaced one.
    sh(f"mount -t tmpfs tmpfs /etc; ln -s {RESOLV_CONF} /etc; echo 'hosts: files dns' >/etc/nsswitch.conf")
    for link in (cable, wifi):
        sh(f"ip address add {link.first} dev lo")
        server = socket.socket(type=socket.SOCK_DGRAM)
        server.bind((link.first, 53))
        threading.Thread(target=answer_with_own_address, args=(server,), daemon=True).start()
    for event, link in (("renew", cable), ("deconfig", wifi), ("bound", cable)):
        cable.event(event)
        assert socket.getaddrinfo("centre.example", 443, socket.AF_INET)[0][4][0] == link.first


@pytest.mark.parametrize(
    "scenario",
    [
        carrier_changes_without_any_event,
        lease_ends_fails_and_returns,
        pulled_cable_gives_up_its_address,
        renewal_writes_only_what_is_new,
        cable_has_no_router,
        link_has_no_name_servers,
        modem_comes_and_disappears,
        event_overtakes_another,
        running_program_follows,
    ],
)
def test_the_name_servers_are_ranked_like_the_routes(tmp_path, scenario):
    run_isolated(scenario, tmp_path)
