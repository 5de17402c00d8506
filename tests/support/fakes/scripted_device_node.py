"""A fake node for testing the microcontroller client. A test can alter the node's responses.

The fake shares no code with the client.
"""

import asyncio
import hmac
import json
import re
import struct
import zlib
from contextlib import asynccontextmanager, suppress

from tests.support.fakes.tcp_server import tcp_server

KEY = bytes(range(32))


def mac(key, *parts):
    return hmac.digest(key, b"".join(parts), "sha256")


def http(status, body=b"", headers=b""):
    return b"HTTP/1.1 %d X\r\n%sContent-Length: %d\r\n\r\n%s" % (status, headers, len(body), body)


def configure(directory, **settings) -> str:
    """Write dev.json and return its path. Discovery is off unless a test turns it on."""
    path = directory / "dev.json"
    path.write_text(json.dumps({"name": "probe", "key": KEY.hex(), "discovery": False, **settings}))
    return str(path)


class ScriptedNode:
    def __init__(self):
        self.url = ""
        self.marks = {}
        self.payloads = []
        self.requests = []
        self.connections = 0
        # The connections that carried a signed request. A parallel test may dial this port too.
        self.signed_connections = set()
        self.extra = b""
        # A test can replace this function to modify each response, or return None from it to send no response. The node
        # closes the connection after a modified response.
        self.alter = lambda response: response
        self.stored = asyncio.Event()

    def data(self, event_type):
        """The data of the stored events of a type."""
        return [
            json.loads(payload[16 + payload[14] + payload[15] :])
            for payload in self.payloads
            if payload[16 : 16 + payload[14]] == event_type.encode()
        ]

    async def serve(self, reader, writer):
        self.connections += 1
        with suppress(asyncio.IncompleteReadError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                body = await reader.readexactly(int(re.search(rb"Length: (\d+)", head)[1]))
                response = self._respond(head.split()[1], body)
                if response != http(401):
                    self.signed_connections.add(writer)
                altered = self.alter(response)
                if altered is not None:
                    writer.write(altered)
                    if altered != response:
                        return

    def _respond(self, path, body):
        if body[-32:] != mac(KEY, path, body[:-32]):
            return http(401)
        log, kind = path.decode().split("/")[-2:]
        self.requests.append(kind)
        self.marks.setdefault(log, (0, 0))
        if kind == "events":
            self._store(log, body[32:-32])
        response = struct.pack("<IIQ", *self.marks[log], 1_800_000_000_000) + self.extra
        return http(200, response + mac(KEY, b"ack", body[-32:], response))

    def _store(self, log, batch):
        first, count, previous = struct.unpack_from("<IHI", batch)
        rest = batch[10:]
        for seq in range(first, first + count):
            size, crc = struct.unpack_from("<HI", rest)
            payload, rest = rest[6 : 6 + size], rest[6 + size :]
            assert crc == zlib.crc32(struct.pack("<I", seq) + payload, previous)
            previous = crc
            if seq > self.marks[log][0]:
                self.marks[log] = seq, crc
                self.payloads.append(payload)
        assert not rest
        self.stored.set()


@asynccontextmanager
async def scripted_node():
    node = ScriptedNode()
    async with tcp_server(node.serve) as port:
        node.url = f"http://127.0.0.1:{port}"
        yield node
