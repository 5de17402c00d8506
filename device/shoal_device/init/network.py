"""A board's network services: IP addresses, Wi-Fi, time synchronisation and SSH."""

from __future__ import annotations

import fcntl
import socket
import struct
from contextlib import suppress
from fnmatch import fnmatch
from typing import Final

from shoal.firmware.provisioning import Provisioning, Wifi
from shoal_device.init.processes import Service
from shoal_device.paths import BoardPaths

_GET_ADDRESS: Final = 0x8915
"""Linux's ioctl SIOCGIFADDR. It fills a `struct ifreq` of 40 bytes, with the IPv4 address at offset 20."""
_WIFI_ADVICE: Final = (
    "Check the SSID, password, country and signal. Wi-Fi must allow WPA2 without protected management frames."
)


def write_network_files(paths: BoardPaths, settings: Provisioning) -> None:
    """Write the configuration files of the network services. Raises OSError."""
    servers = [f"server {name} iburst" for name in settings.ntp_servers] or [
        "pool 2.debian.pool.ntp.org iburst"
    ]
    files = {
        "hosts": (0o644, ["127.0.0.1 localhost", "::1 localhost", f"127.0.1.1 {settings.node_id}"]),
        "time/provisioned.sources": (0o644, servers),
        "admin/.ssh/authorized_keys": (0o600, list(settings.ssh_keys)),
        "wifi.conf": (0o600, [] if settings.wifi is None else _wifi_config(settings.wifi)),
    }
    for name, (mode, lines) in files.items():
        file = paths.run / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch(mode)
        file.write_text("".join(f"{line}\n" for line in lines), "utf-8")


def network_services(paths: BoardPaths, settings: Provisioning) -> dict[str, Service]:
    """Return the network services for the interfaces that exist now. A USB adapter may appear later."""
    services = {"time": Service(("chronyd", "-d", "-u", "chrony", "-f", "/etc/chrony.conf"))}
    if settings.ssh_keys:
        # Stay in the foreground (-F), log to stderr (-E), create missing host keys (-R) and refuse passwords (-s).
        services["ssh"] = Service(("dropbear", "-F", "-E", "-R", "-s"))
    for name in interfaces(paths):
        if name.startswith("wl"):
            if settings.wifi is None:
                continue
            services[f"wifi-{name}"] = Service(
                ("wpa_supplicant", "-i", name, "-c", str(paths.run / "wifi.conf"))
            )
        static = settings.static
        if static is not None and static.interface == name:
            env = {"address": static.address, "router": static.gateway or "", "dns": " ".join(static.dns)}
        else:
            # Restart the DHCP client after each reconnection, because the interface may now be on another network. The
            # changing value of `connections` causes that restart.
            env = {"connections": _connections(paths, name)}
        services[f"network-{name}"] = Service(("/usr/lib/shoal/network", "start"), {"interface": name, **env})
    return services


def expected_interfaces(settings: Provisioning) -> list[str]:
    """Return a pattern for each interface that has to connect. If the settings name none, any interface will do."""
    named = [] if settings.static is None else [settings.static.interface]
    if settings.wifi is not None and not any(name.startswith("wl") for name in named):
        named.append("wl*")
    return named or ["*"]


def connection_problem(paths: BoardPaths, pattern: str) -> str:
    """Say why no interface that matches `pattern` has an address, and what to do."""
    if pattern == "*":
        return "The board has no network. Check the cable, or set up Wi-Fi with `shoal provision`."
    name = "The Wi-Fi interface" if pattern == "wl*" else f"The interface {pattern}"
    if not interfaces(paths, pattern):
        return (
            f"{name} is missing. Check its name, adapter and firmware: see 'Boards' in "
            "`shoal manual reference/cards`."
        )
    return f"{name} is not connected. {_WIFI_ADVICE if pattern.startswith('wl') else 'Check its cable.'}"


def interfaces(paths: BoardPaths, pattern: str = "*") -> list[str]:
    """Return the names of the physical network interfaces that match `pattern`."""
    devices = paths.root.glob("sys/class/net/*/device")
    return sorted(path.parent.name for path in devices if fnmatch(path.parent.name, pattern))


def addresses(paths: BoardPaths, pattern: str = "*") -> list[str]:
    """Return the IPv4 addresses of the interfaces that are up and match `pattern`."""
    found = []
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        for name in interfaces(paths, pattern):
            with suppress(OSError):  # the interface has no address
                if (paths.root / f"sys/class/net/{name}/operstate").read_text().strip() in {"up", "unknown"}:
                    reply = fcntl.ioctl(probe, _GET_ADDRESS, struct.pack("40s", name.encode()))
                    found.append(socket.inet_ntoa(reply[20:24]))
    return found


def _connections(paths: BoardPaths, interface: str) -> str:
    """Return the number of times that the link of `interface` has come up, as text, or "" if it is unknown."""
    try:
        return (paths.root / f"sys/class/net/{interface}/carrier_up_count").read_text().strip()
    except OSError:  # the adapter was just unplugged
        return ""


def _wifi_config(wifi: Wifi) -> list[str]:
    """Return the lines of wpa_supplicant's configuration. The SSID is in hex, so it may contain any character."""
    key = "key_mgmt=NONE" if wifi.psk is None else f"psk={wifi.psk}"
    return [
        f"country={wifi.country}",
        "network={",
        f"ssid={wifi.ssid.encode().hex()}",
        "scan_ssid=1",
        key,
        "}",
    ]
