"""A minimal mDNS responder (RFC 6762) for NAME.local. Unlike zeroconf, it keeps no cache of the network's services."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, cast

import psutil

from shoal_device.paths import BoardPaths

GROUP: Final = ("224.0.0.251", 5353)
# The types of DNS records.
_A = 1
_AAAA = 28
_NSEC = 47
_ANY = 255
_HEADER: Final = struct.Struct("!6H")
"""A DNS header: id, flags, and the numbers of questions, answers, authority records and additional records."""
_MAX_QUESTIONS: Final = 64
_MAX_LABELS: Final = 64


def encode_name(node: str) -> bytes:
    """NODE.local in the DNS wire format. Raises ValueError."""
    labels = f"{node}.local".lower().encode().split(b".")
    if not all(0 < len(label) < 64 for label in labels):
        raise ValueError(f"{node}.local is not a valid host name: give the board another name")
    return b"".join(bytes([len(label)]) + label for label in labels) + b"\0"


def question_about(name: bytes, packet: bytes) -> bytes | None:
    """Return the question in `packet` that asks for an address of `name`, or None if there is no valid one."""
    with suppress(struct.error, IndexError, ValueError):
        _, flags, questions, *_ = _HEADER.unpack_from(packet)
        if flags & 0xF80F:  # ignore responses and non-standard queries
            return None
        offset = _HEADER.size
        for _ in range(min(questions, _MAX_QUESTIONS)):
            asked, offset = _read_name(packet, offset)
            kind, _ = struct.unpack_from("!HH", packet, offset)
            if asked.lower() == name and kind in {_A, _AAAA, _ANY}:
                # The four bytes after the name are the question's type and class.
                return asked + packet[offset : offset + 4]
            offset += 4
    return None


def _read_name(packet: bytes, offset: int) -> tuple[bytes, int]:
    """Decompress the DNS name at `offset`. Returns the name and the offset just after it."""
    name = b""
    end = 0
    for _ in range(_MAX_LABELS):
        length = packet[offset]
        if length >= 0xC0:
            # This is a pointer of two bytes, whose low 14 bits give the offset of the rest of the name.
            end = end or offset + 2
            offset = (length & 0x3F) << 8 | packet[offset + 1]
            continue
        name += packet[offset : offset + length + 1]
        offset += length + 1
        if length == 0:
            return name, end or offset
    raise ValueError("the DNS name has no end: too many labels, or a loop of compression pointers")


def response(name: bytes, addresses: Sequence[str], query_id: int = 0, question: bytes = b"") -> bytes:
    """Build a DNS response with `addresses`, and an NSEC record that tells clients not to wait for IPv6.

    Pass `question` when responding to a unicast resolver, which expects its question to be echoed.
    """
    record_class, ttl_s = (1, 10) if question else (0x8001, 120)  # class IN (1), plus mDNS's cache-flush bit
    # The NSEC record ends with a bitmap of the types that the name has, in which only A is set.
    records = [*((_A, socket.inet_aton(address)) for address in addresses), (_NSEC, name + b"\0\x01\x40")]
    body = b"".join(
        name + struct.pack("!HHIH", kind, record_class, ttl_s, len(data)) + data for kind, data in records
    )
    # The flags 0x8400 mean an authoritative response.
    return _HEADER.pack(query_id, 0x8400, bool(question), len(addresses), 0, 1) + question + body


class Interface(NamedTuple):
    """A network interface. `number` is the kernel's index, which changes when an adapter is plugged in again."""

    name: str
    number: int
    addresses: tuple[str, ...]


def interfaces(paths: BoardPaths) -> set[Interface]:
    """Return the board's interfaces that have IPv4 addresses. Does blocking I/O."""
    found: dict[str, list[str]] = {}
    for label, addresses in psutil.net_if_addrs().items():
        # An alias such as `eth0:1` belongs to `eth0`.
        found.setdefault(label.partition(":")[0], []).extend(
            each.address for each in addresses if each.family == socket.AF_INET
        )
    return {
        Interface(name, number, tuple(found[name]))
        for number, name in socket.if_nameindex()
        if found.get(name) and (paths.root / "sys/class/net" / name).exists()
    }


class MdnsResponder:
    """Responds on each interface with the addresses of that interface."""

    def __init__(self, node: str, report: Callable[[str], None]) -> None:
        self._node = node
        self._report = report
        self._open: dict[Interface, asyncio.BaseTransport] = {}

    async def update(self, wanted: set[Interface]) -> None:
        """Respond on exactly these interfaces, and announce new addresses. Raises OSError, ValueError."""
        for gone in self._open.keys() - wanted:
            self._open.pop(gone).close()
        for new in wanted - self._open.keys():
            protocol = partial(_Protocol, encode_name(self._node), new.addresses, self._report)
            self._open[new], _ = await asyncio.get_running_loop().create_datagram_endpoint(
                protocol, sock=_join(new)
            )


def _join(interface: Interface) -> socket.socket:
    joined = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    # This is Linux's `ip_mreqn`: the group, a local address that stays zero, and the interface's index.
    membership = struct.pack("4s4xi", socket.inet_aton(GROUP[0]), interface.number)
    try:
        # Share the port, because the store's node discovery may also listen on it.
        joined.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        joined.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.name.encode())
        joined.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)
        joined.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        # Bind to the mDNS multicast address, which is not routed, so that only local queries arrive.
        joined.bind(GROUP)
    except OSError:
        joined.close()
        raise
    return joined


class _Protocol(asyncio.DatagramProtocol):
    def __init__(self, name: bytes, addresses: Sequence[str], report: Callable[[str], None]) -> None:
        self._name = name
        self._addresses = addresses
        self._report = report
        self._announced_s = float("-inf")
        self._failed = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.DatagramTransport", transport)
        self._announce()

    def datagram_received(self, data: bytes, addr: tuple[str | Any, int]) -> None:
        question = question_about(self._name, data)
        # Ignore questions while a response is still unsent, so that the buffer cannot grow without limit.
        if question is None or cast("asyncio.WriteTransport", self._transport).get_write_buffer_size():
            return
        # An mDNS client asks from port 5353 and gets a multicast. An ordinary resolver gets a direct response.
        if addr[1] == GROUP[1]:
            self._announce()
        else:
            self._transport.sendto(
                response(self._name, self._addresses, int.from_bytes(data[:2]), question), addr
            )

    def error_received(self, exc: Exception) -> None:
        if not self._failed:
            self._report(f"an mDNS response could not be sent from {self._addresses[0]}: {exc}")
        self._failed = True

    def _announce(self) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s - self._announced_s >= 1:  # RFC 6762 allows one multicast per second
            self._announced_s = now_s
            self._transport.sendto(response(self._name, self._addresses), GROUP)
