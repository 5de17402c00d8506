"""The device's transport: message authentication, one HTTP connection, and the addresses of nodes."""

import asyncio
import os
import socket
from binascii import a2b_base64
from hashlib import sha256

if False:  # for the type checker only: MicroPython has no `typing` module
    from typing import Any


def mac(key: bytes, *parts: bytes | memoryview) -> bytes:
    """Return the HMAC-SHA256 (RFC 2104) of the concatenated `parts`. `key` may be at most 64 bytes long."""
    for pad in (0x36, 0x5C):
        state = sha256(bytes(byte ^ pad for byte in key + bytes(64 - len(key))))
        for part in parts:
            state.update(part)
        digest = state.digest()
        parts = (digest,)
    return digest


def authentic(key: bytes, head: bytes, data: bytes) -> bool:
    """Return whether the last 32 bytes of `data` are the MAC of `head + data[:-32]`."""
    # MAC both values again before comparing them, so that timing does not reveal how many bytes matched.
    return mac(key, mac(key, head, data[:-32])) == mac(key, data[-32:])


class Connection:
    """A keep-alive connection that opens at the first request. After any error it must be closed."""

    def __init__(self, ca: str | None, timeout_s: float = 15) -> None:
        self.url = ""  # the node's URL; change it only while the connection is closed
        self.ca = ca
        # A node that is switched off never responds, so connecting gets less time than a whole request.
        self.connect_s = max(5, timeout_s / 3)
        self.writer: Any = None
        self.retry_s = 0  # seconds to wait before retrying a refused request
        self.addresses: dict[str, str] = {}  # the last known IP address of each host name
        self.offline: str | None = None  # why Wi-Fi is down; "" while connecting; None if it is up
        # The blocking DNS lookup function of a microcontroller. None on other platforms.
        self.look_up: Any = None

    async def post(self, path: str, *parts: bytes | memoryview) -> bytes:
        """POST the concatenated parts, and return the response body. The caller must authenticate that body."""
        scheme, _, address = self.url.split("/")[:3]
        if not self.writer:
            await self.open(scheme, address)
        request = (
            "POST %s HTTP/1.1\r\nHost: %s\r\nContent-Type: application/octet-stream\r\nContent-Length: %d\r\n\r\n"
        ) % (path, address, sum(map(len, parts)))
        for part in (request.encode(),) + parts:
            self.writer.write(part)
        await self.writer.drain()
        data = b""
        while b"\r\n\r\n" not in data:
            data = await self.read(data)
        head, data = data.split(b"\r\n\r\n", 1)
        status = int(head[9:12])
        if status not in (200, 409):
            self.retry_s = min(_header(head, b"retry-after") or 1, 300)
            raise OSError("HTTP %d" % status)
        while len(data) < _header(head, b"content-length"):
            data = await self.read(data)
        return data

    async def open(self, scheme: str, address: str) -> None:
        """Open the connection. The scheme must be HTTPS if a CA certificate is configured, and HTTP if none is."""
        if scheme != ("https:" if self.ca else "http:"):
            raise ValueError("use https with ca, http without")
        context = None
        if self.ca:
            import ssl

            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(cadata=a2b_base64(self.ca))
        host, _, port = address.partition(":")
        address = self.addresses.get(host, host)
        if self.look_up and _is_name(address):
            raise OSError("no address for " + host)
        self.reader, self.writer = await asyncio.wait_for(
            asyncio.open_connection(
                address, int(port or (443 if context else 80)), ssl=context, server_hostname=context and host
            ),
            self.connect_s,
        )
        # MicroPython does not set TCP_NODELAY by default. Its Unix build lacks the constant, so fall back to the value
        # 1.
        if hasattr(self.writer, "s") and not context:
            self.writer.s.setsockopt(6, getattr(socket, "TCP_NODELAY", 1), 1)

    async def resolve(self, url: str) -> bool:
        """Look up the host name of `url`, and return whether its address has changed."""
        host = _host(url)
        # Only microcontrollers set `look_up`. On a desktop, asyncio resolves the name when it connects.
        return self.learn(host, await self.look_up(host) if self.look_up and _is_name(host) else host)

    def learn(self, host: str, address: "Any") -> bool:
        """Remember the address of a host name, and return whether it is new. `address` may be a socket address."""
        if not (address and _is_name(host)):
            return False
        if isinstance(address, tuple):
            address = address[0]
        elif not isinstance(address, str):  # MicroPython's unix port gives a raw sockaddr_in
            address = "%d.%d.%d.%d" % tuple(address[4:8])
        changed = self.addresses.get(host, host) != address
        if changed:
            self.addresses[host] = address
        return bool(changed)

    async def read(self, data: bytes) -> bytes:
        """Read more bytes from the connection, and return them appended to `data`."""
        more = len(data) < 2048 and await self.reader.read(512)
        if not more:
            raise OSError("answer cut off or too long")
        return data + more

    def close(self) -> None:
        """Close the socket directly. The stream's `close` does nothing on MicroPython, and waits on CPython."""
        writer, self.writer = self.writer, None
        if hasattr(writer, "s"):
            writer.s.close()
        elif writer:
            writer.transport.abort()


def _header(head: bytes, name: bytes) -> int:
    """The value of a header, or 0 if it is missing or not a number."""
    value = head.lower().partition(b"\n" + name + b":")[2].partition(b"\r")[0].strip()
    return int(value) if value.isdigit() else 0


def _host(url: str) -> str:
    return url.partition("//")[2].partition("/")[0].partition(":")[0]


def _is_name(host: str) -> bool:
    return bool(host.strip("0123456789."))


async def probe(
    name: str, key: bytes, address: str, config: "dict[str, Any]", tried: list[str], connection: Connection
) -> str:
    """Send a discovery datagram, and return the URL of the first node that responds with a valid MAC.

    If the URL has a host name, `connection` remembers the node's IP address for that name. A URL in `tried` is returned
    again only if its IP address has changed. Returns "" if no usable response arrives within a second.
    """
    message = b"EVQ1" + os.urandom(8) + name.encode()
    signature = mac(key, message)
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        udp.setblocking(False)
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        # Binding to an address selects the outgoing interface, even for multicast and broadcast.
        udp.bind(socket.getaddrinfo(config.get("interface", "0.0.0.0"), 0)[0][-1])  # noqa: S104 - any interface
        udp.sendto(message + signature, socket.getaddrinfo(address, config.get("port", 4593))[0][-1])
        for _ in range(50):  # poll, because MicroPython's asyncio does not support UDP
            await asyncio.sleep(0.02)
            try:
                answer, sender = udp.recvfrom(256)
            except OSError:  # nothing has arrived
                continue
            if answer[:4] == b"EVR1" and authentic(key, signature, answer):
                # A node with HTTPS names that, but also serves a device without it.
                url = answer[4:-32].decode()
                url = url if connection.ca else url.replace("https:", "http:")
                if connection.learn(_host(url), sender) or url not in tried:
                    return url
    finally:
        udp.close()
    return ""
