"""The device's side of the protocol: signed requests to whichever node answers."""

import asyncio
import json
import os
from struct import pack, unpack_from

from . import files
from .hmac import authentic, mac
from .transport import Connection, probe

if False:  # for the type checker: MicroPython has no such modules
    from collections.abc import Awaitable, Callable
    from typing import Any

    from .clock import Clock
    from .log import Log


class Client:
    """Sends a log to the nodes. It acts only on answers that are signed with the device's key."""

    def __init__(
        self, config_path: str, config: "dict[str, Any]", log: "Log", clock: "Clock", version: int
    ) -> None:
        self.path = config_path
        self.config = config
        self.log = log
        self.clock = clock
        self.version = version
        self.key = bytes.fromhex(config["key"])
        self.offer = 0
        self.retry_s = 0  # the longest wait that a node asked for in the last attempt
        self.error: str | None = None
        self.connection = Connection("", None)
        self.lock = asyncio.Lock()

    async def attempt(self, work: "Callable[..., Awaitable[Any]]", *arguments: object) -> "Any":
        """The result of `work` at the first node where it succeeds, or None with the reason in `error`."""
        async with self.lock:
            # In order: the open connection, the last good URL, the configured ones, multicast, broadcast.
            places = [self.connection.url] if self.connection.writer else []
            places += [self.config.get("last_url", "")] + self.config.get("urls", [])
            known = len(places)
            discovery = self.config.get("discovery", {})
            if discovery is not False:
                places += [discovery.get("group", "239.255.77.77"), "255.255.255.255"]
            self.retry_s = 0
            reason = "no node found"
            tried = [""]
            for index, place in enumerate(places):
                url, reused = place, self.connection.writer
                try:
                    if index >= known:
                        url = await probe(self.config["name"], self.key, place, discovery, tried)
                    if url in tried:
                        continue
                    if not reused:
                        self.connection = Connection(url, self.config.get("ca"))
                    result = await work(*arguments)
                except (OSError, ValueError, MemoryError, asyncio.TimeoutError) as error:
                    self.connection.close()
                    if not self.retry_s:  # a node's refusal says more than the silence of others
                        reason = "%s: %r" % (url, error)
                    self.retry_s = max(self.retry_s, self.connection.retry_s)
                    if self.retry_s or not reused:  # the node may only have closed an idle connection
                        tried.append(url)
                    self.connection.retry_s = 0
                else:
                    self.error = None
                    self.save("last_url", url)
                    return result
            self.error = reason
            return None

    async def push(self) -> bool:
        """Send the records that the log holds now. Later ones do not keep this from returning."""
        log = self.log
        last = log.last
        # Say hello to a new node, if the mark may be unknown, or if there is nothing else to send.
        if not self.connection.writer or log.mark in (0, last):
            await self.exchange("hello")
        setbacks = 0
        while log.mark < last:
            first, count, previous, data = log.batch()
            if not count:
                break
            await self.exchange("events", pack("<IHI", first, count, previous), data)
            if log.mark < first:
                setbacks += 1  # one is normal when the log diverges
                if setbacks > 1:
                    raise OSError("batch not stored")
        return True

    async def exchange(self, kind: str, *parts: bytes | memoryview) -> bytes:
        """Make one request, act on its answer, and return what follows the mark and the time in it."""
        log, clock = self.log, self.clock
        path = "/d/v1/%s/%s/%s" % (self.config["name"], log.id.hex(), kind)
        parts = (os.urandom(8) + log.parent + clock.id + pack("<qI", clock.now(), self.version),) + parts
        signature = mac(self.key, path.encode(), *parts)
        try:
            answer = await asyncio.wait_for(
                self.connection.post(path, *parts, signature), self.config.get("timeout_s", 15)
            )
        except asyncio.CancelledError:
            self.connection.close()
            raise
        if len(answer) < 48 or not authentic(self.key, b"ack" + signature, answer):
            raise OSError("answer not authentic")
        mark, crc, time_ms = unpack_from("<IIq", answer)
        extra = answer[16:-32]
        if time_ms:
            clock.offset_ms = time_ms - clock.now()
        if kind != "file":
            log.acknowledge(mark, crc)
            news = json.loads(extra or b"{}")
            self.offer = news.get("offer", 0)
            if "rotate" in news:
                self.save("key", mac(self.key, b"rotate", bytes.fromhex(news["rotate"])).hex())
                self.key = bytes.fromhex(self.config["key"])
        return extra

    def save(self, name: str, value: str) -> None:
        """Change a setting on flash first. If that fails the old value stays in use, and the node still accepts it."""
        if self.config.get(name) != value:
            changed = self.config.copy()
            changed[name] = value
            try:
                files.replace(self.path, json.dumps(changed).encode())
                self.config[name] = value
            except OSError as error:
                self.log.error = error
