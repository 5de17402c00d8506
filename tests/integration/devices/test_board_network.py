"""Tests for a board's network script, with BusyBox's DHCP client in a private network namespace."""

from __future__ import annotations

import selectors
import subprocess
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from shoal.firmware.provisioning import Provisioning, Wifi
from shoal_device.init.network import network_services
from shoal_device.init.processes import Processes
from shoal_device.logs import log_tail
from shoal_device.paths import BoardPaths
from tests.support.processes.board_lan import SCRIPT, run_isolated, sh
from tests.support.waiting import eventually_sync


@pytest.mark.root
@pytest.mark.slow
def test_a_board_follows_its_cable(tmp_path: Path) -> None:
    run_isolated(follow_the_cable, tmp_path)


class Network:
    """A simulated board whose interfaces eth0 and wlan0 connect to routers in another network namespace."""

    def __init__(self, root: Path) -> None:
        self.root, self.paths = root, BoardPaths(root)
        self.paths.run.mkdir(parents=True)
        self.processes = Processes(self.paths, selector := selectors.DefaultSelector())
        self.selector = selector
        sh("ip netns add routers")
        for name in ("eth0", "wlan0"):
            sh(f"ip link add {name} type veth peer name to-{name} netns routers")
            (root / f"sys/class/net/{name}/device").mkdir(parents=True)
            (root / f"sys/class/net/{name}/carrier_up_count").symlink_to(
                f"/sys/class/net/{name}/carrier_up_count"
            )

    def plug(self, name: str, net: str, hosts: tuple[int, int], option: str) -> subprocess.Popen[bytes]:
        """Connect an interface to a new router, whose DHCP server starts without any leases."""
        config = self.root / f"{name}.conf"
        config.write_text(
            f"interface to-{name}\nstart {net}.{hosts[0]}\nend {net}.{hosts[1]}\nlease_file /dev/null\n"
            f"option subnet 255.255.255.0\noption router {net}.1\noption dns {net}.1 {net}.2\noption {option}\n"
        )
        sh(f"ip -n routers address add {net}.1/24 dev to-{name}; ip -n routers link set to-{name} up")
        return subprocess.Popen(
            ("ip", "netns", "exec", "routers", self.root / "bin/udhcpd", "-f", "-a", "1", config)
        )

    def unplug(self, name: str, router: subprocess.Popen[bytes]) -> None:
        router.kill()
        router.wait()
        sh(f"ip -n routers link set to-{name} down; ip -n routers address flush dev to-{name}")

    def supervise_until(self, condition: Callable[[], object]) -> None:
        """Supervise the network script as init does, until `condition` holds."""
        settings = Provisioning("a", wifi=Wifi("barn", "DE", None))
        command = (str(SCRIPT), "start")

        def supervise() -> object:
            wanted = {
                name: replace(each, command=command, env={**each.env, "PATH": str(self.root / "bin")})
                for name, each in network_services(self.paths, settings).items()
                if name.startswith("network-")
            }
            self.processes.reconcile(wanted, time.monotonic())
            for key, _ in self.selector.select(0):
                key.data()
            return condition()

        eventually_sync(supervise, details=lambda: sh("ip address") + log_tail(self.paths, "network-eth0"))


def resolver() -> list[str]:
    return sh("touch /run/shoal/resolv.conf; cat /run/shoal/resolv.conf").splitlines()


def follow_the_cable(folder: Path) -> None:
    network = Network(folder)
    router = network.plug("eth0", "192.0.2", (50, 50), "domain barn.example")
    network.supervise_until(lambda: "search barn.example" in resolver())
    network.plug("wlan0", "198.51.100", (50, 50), "search a.example b.example")
    network.supervise_until(lambda: "search barn.example a.example b.example" in resolver())
    assert resolver()[:2] == ["nameserver 192.0.2.1", "nameserver 198.51.100.1"]
    assert (network.root / "iw-arguments").read_text() == "dev wlan0 set power_save off\n"
    assert "dev eth0" in sh("ip route get 203.0.113.200")

    network.unplug("eth0", router)
    network.supervise_until(lambda: "dev wlan0" in sh("ip route get 203.0.113.200"))
    network.supervise_until(lambda: resolver()[:2] == ["nameserver 198.51.100.1", "nameserver 198.51.100.2"])

    router = network.plug("eth0", "192.0.2", (10, 200), "domain same.example")
    network.supervise_until(lambda: "search same.example" in resolver()[-1])
    assert resolver()[0] == "nameserver 192.0.2.1"
    assert " 192.0.2.50/24 " in sh("ip address show eth0")

    network.unplug("eth0", router)
    network.plug("eth0", "203.0.113", (50, 50), "domain other.example")
    network.supervise_until(lambda: "other.example" in resolver()[-1])
    assert " 203.0.113.50/24 " in sh("ip address show eth0")
    assert "192.0.2." not in sh("ip address; ip route; cat /run/shoal/resolv.conf")
