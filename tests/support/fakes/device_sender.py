"""A fake microcontroller that only sends requests. It shares no code with the node or the real client."""

from __future__ import annotations

import hmac
import os
import struct
from binascii import crc32
from typing import Any, NamedTuple

from tests.support.fixtures.http_node import HttpNode, Reply

KEY = bytes(range(32))
CLOCK = 7
NOW_MS = 60_000


def mac(key: bytes, message: bytes) -> bytes:
    return hmac.digest(key, message, "sha256")


def payload(
    data: Any, stream: str = "", kind: bytes = b"t", form: int = 0, time: tuple[int, int, int] = (0, CLOCK, 0)
) -> bytes:
    """The payload of a device's log record. `time` is (time quality, clock id, milliseconds)."""
    raw = data if isinstance(data, bytes) else str(data).encode()
    return struct.pack("<BBIqBB", form, *time, len(kind), len(stream)) + kind + stream.encode() + raw


def batch(payloads: list[bytes], first: int = 1) -> bytes:
    """Encodes a batch of a device's log records, from record number `first` to the end.

    `payloads` must be the whole log, because each checksum depends on all earlier records.
    """
    crcs, records = [0], []
    for seq, each in enumerate(payloads, 1):
        crcs.append(crc32(struct.pack("<I", seq) + each, crcs[-1]))
        records.append(struct.pack("<HI", len(each), crcs[-1]) + each)
    sent = records[first - 1 :]
    return struct.pack("<IHI", first, len(sent), crcs[first - 1]) + b"".join(sent)


class Ack(NamedTuple):
    status: int
    hwm: int
    crc: int
    time_ms: int
    extra: bytes


class Sender:
    """Sends the requests of one device. Each instance has its own log id."""

    def __init__(self, node: HttpNode, name: str = "pump", parent: str = "00" * 8) -> None:
        self.http, self.name, self.parent = node, name, parent
        self.log = os.urandom(8).hex()
        self.key = KEY
        self.version = 0

    async def admin(self, method: str, below: str = "", body: Any = None) -> Reply:
        return await self.http.call(method, f"/v1/mp/devices/{self.name}{below}", body)

    async def register(self, **fields: Any) -> Sender:
        reply = await self.admin("PUT", body={"key": self.key.hex(), **fields})
        assert reply.status == 200, reply.body
        return self

    def signed(self, action: str, rest: bytes = b"") -> tuple[str, bytes]:
        """The path and the body of a request."""
        path = f"/d/v1/{self.name}/{self.log}/{action}"
        body = (
            os.urandom(8)
            + bytes.fromhex(self.parent)
            + struct.pack("<IqI", CLOCK, NOW_MS, self.version)
            + rest
        )
        return path, body + mac(self.key, path.encode() + body)

    async def post(self, action: str, rest: bytes = b"") -> Reply:
        return await self.http.call("POST", *self.signed(action, rest))

    async def ask(self, action: str = "hello", rest: bytes = b"") -> Ack:
        """Send a signed request, check the MAC of the response, and decode the response."""
        path, body = self.signed(action, rest)
        reply = await self.http.call("POST", path, body)
        assert reply.body[-32:] == mac(self.key, b"ack" + body[-32:] + reply.body[:-32]), reply
        assert int(reply.headers["Content-Length"]) == len(reply.body)
        hwm, crc, time_ms = struct.unpack_from("<IIQ", reply.body)
        return Ack(reply.status, hwm, crc, time_ms, reply.body[16:-32])

    async def send(self, *log: int | bytes, first: int = 1) -> tuple[int, int]:
        """Send the records of `log`, starting at record number `first`.

        `log` is the device's whole log, as numbers or payloads. Returns the response's status and the number of the
        last record that the node has.
        """
        payloads = [each if isinstance(each, bytes) else payload(each) for each in log]
        return (await self.ask("events", batch(payloads, first)))[:2]

    async def events(self, stream: str = "") -> Any:
        reply = await self.http.call("GET", f"/v1/streams/{stream or f'device-{self.name}'}?limit=1000")
        return [] if reply.status == 404 else reply.json["events"]

    async def stored(self, stream: str = "") -> list[Any]:
        """List the stored events: the data of each device event, and only the type of each event added by the node."""
        return [
            each["data"] if each["event_type"] == "t" else each["event_type"]
            for each in await self.events(stream)
        ]
