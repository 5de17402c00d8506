"""The device's client: it sends signed requests to whichever node responds."""

import asyncio
import json
import os
import struct

# Import the large modules first. Compiling them later would fragment a 64 KB heap too much.
# isort: off
from .transport import Connection, authentic, mac, probe
from .log import Log
from .clock import Clock
from . import files
# isort: on

if False:  # imports for the type checker only; MicroPython lacks these modules
    from collections.abc import Awaitable, Callable
    from typing import Any


class Client:
    """Sends the flash log to a node. Responses are ignored unless they are signed with the device's key."""

    def __init__(self, path: str, version: int) -> None:
        self.path = path
        self.config = config = json.loads(files.read(path))
        self.log = Log(path[: path.rfind("/") + 1] + "log", **config.get("log", {}))
        self.clock = Clock(self.log.path + "/clock")
        self.version = version
        self.offer = 0  # the version of a newer release that a node offers, or 0
        self.retry_s = 0  # the longest Retry-After received during the last attempt
        self.error: str | None = None
        self._printed: dict[str, object] = {}
        self._reported: object = None  # the flash status last reported to a node in `hello`
        self.connection = Connection(config.get("ca"), config.get("timeout_s", 15))
        self.connection.addresses.update(config.get("addresses", {}))
        self.lock = asyncio.Lock()

    async def attempt(self, work: "Callable[..., Awaitable[Any]]", *arguments: object) -> "Any":
        """Try `work` on each node, and return the first result. If all fail, set `self.error` and return None."""
        config, connection = self.config, self.connection
        await self.lock.acquire()  # `async with` would compile to much more bytecode
        try:
            if connection.offline is not None:
                self.error = connection.offline or self.error
                return None
            # Try in turn: the open connection, the last good URL, the configured URLs, multicast, broadcast. DNS
            # lookups come last, because they block the whole microcontroller.
            places = [connection.url if connection.writer else "", config.get("last_url", "")]
            places += config.get("urls", [])
            known = len(places)
            discovery = config.get("discovery", {})
            if discovery is not False:
                places += [discovery.get("group", "239.255.77.77"), "255.255.255.255"]
            searched = len(places)
            self.retry_s = 0
            reason = "no node found"
            tried = [""]
            for index, place in enumerate(places):
                url, connection.retry_s = place, 0
                try:
                    if index < known:
                        new = url not in tried
                    elif index < searched:
                        key = bytes.fromhex(config["key"])
                        url = await probe(config["name"], key, place, discovery, tried, connection)
                        new = bool(url)
                    else:
                        new = await connection.resolve(url)
                    if not new:
                        continue
                    connection.url = url
                    result = await work(*arguments)
                except (OSError, ValueError, MemoryError, asyncio.TimeoutError) as error:
                    connection.close()
                    # Keep the most useful failure reason. A refusal by a node ranks first, then an error from a known
                    # URL, and last a failed discovery probe.
                    if not self.retry_s and ("/" in url or len(tried) < 2):
                        reason = "%s: %r" % (url, error)
                    self.retry_s = max(self.retry_s, connection.retry_s)
                    # Index 0 is the already open connection, which may have failed only because it was stale. Do not
                    # count its node as tried, unless that node refused the request.
                    if index or self.retry_s:
                        tried.append(url)
                        if index < searched and "/" in url:
                            places.append(url)
                else:
                    self.error = None
                    self.save("last_url", url)
                    if connection.addresses:
                        self.save("addresses", connection.addresses.copy())
                    return result
            self.error = reason
            return None
        finally:
            self.lock.release()
            self.print_problems()

    def print_problems(self) -> None:
        """Print the errors of the network and the flash on the console, if they have changed."""
        error, flash_error = self.error, self.log.error
        if error:
            check = "Wi-Fi, address, firewall and node"
            if "HTTP 401" in error:
                check = "the key (shoal mp provision)"
            elif "MemoryError" in error:
                check = "the app's use of memory"
            error = "cannot deliver: %s. Check %s" % (error, check)
        elif "net" in self._printed:
            error = "delivering again"
        cause = "no memory to log" if isinstance(flash_error, MemoryError) else "flash is full or failing"
        for topic, text in (("net", error), ("flash", flash_error and "%s: %r" % (cause, flash_error))):
            if text and text != self._printed.get(topic):
                self._printed[topic] = text
                print("shoal:", text)  # noqa: T201

    async def push(self) -> bool:
        """Send the records that are in the log now. Does not wait for records that are added meanwhile."""
        log, clock, earlier_error = self.log, self.clock, self.config.get("last_error")
        last, flash = log.last, (log.dropped, log.error and repr(log.error))
        # A `hello` message reports the device's status without using flash, so it works even if the flash has failed.
        # Send one if the connection is new, or if the flash status has changed. Also send one if there are no records
        # to send, or if the device does not know which records the node has.
        if not self.connection.writer or log.mark in (0, last) or flash != self._reported:
            report = {
                "start_ms": clock.start_ms,
                "set_ms": clock.set_ms,
                "dropped": flash[0],
                "flash_error": flash[1],
                "error": self.error or earlier_error,
            }
            await self.exchange("hello", json.dumps(report).encode())
            self._reported = flash
            if earlier_error:
                self.save("last_error", "")
        setbacks = 0
        while log.mark < last:
            first, count, previous, data = log.batch()
            if not count:
                break
            await self.exchange("events", struct.pack("<IHI", first, count, previous), data)
            if log.mark < first:
                # The node did not store this batch. That is expected once if the device's log has diverged from the
                # node's copy, because the log then continues under a new id.
                setbacks += 1
                if setbacks > 1:
                    raise OSError("batch not stored")
        return True

    async def fetch(self, version: int, name: str, offset: int) -> bytes:
        """Download up to 1024 bytes of a release's file from `offset`. Raises OSError.

        Returns b"" at the end of the file.
        """
        data: bytes | None = await self.attempt(
            self.exchange, "file", struct.pack("<II", version, offset), name.encode()
        )
        if data is None:
            raise OSError(self.error)
        return data

    async def exchange(self, name: str, *parts: bytes | memoryview) -> bytes:
        """Send a signed request, process the response's acknowledgement and timestamp, and return its payload."""
        config, log, clock = self.config, self.log, self.clock
        key = bytes.fromhex(config["key"])
        path = "/d/v1/%s/%s/%s" % (config["name"], log.id.hex(), name)
        head = os.urandom(8) + log.parent + clock.id + struct.pack("<qI", clock.now(), self.version)
        signature = mac(key, path.encode(), head, *parts)
        try:
            answer = await asyncio.wait_for(
                self.connection.post(path, head, *parts, signature), config.get("timeout_s", 15)
            )
        except BaseException:  # close even if cancelled, or the next request could read this one's response
            self.connection.close()
            raise
        if len(answer) < 48 or not authentic(key, b"ack" + signature, answer):
            raise OSError("answer not authentic")
        mark, crc, time_ms = struct.unpack_from("<IIq", answer)
        extra = answer[16:-32]
        if time_ms:
            clock.offset_ms = time_ms - clock.now()
        if name != "file":
            log.acknowledge(mark, crc)
            news = json.loads(extra or b"{}")
            self.offer = news.get("offer", 0)
            if "rotate" in news:
                self.save("key", mac(key, b"rotate", bytes.fromhex(news["rotate"])).hex())
        return extra

    def save(self, name: str, value: object) -> None:
        """Change a setting, first on flash and then in memory. If the write fails, the old value stays in use.

        Keeping the old value is safe even during a key rotation, because the node still accepts the old key.
        """
        if self.config.get(name) != value:
            try:
                files.replace(self.path, json.dumps(dict(self.config, **{name: value})).encode())
                self.config[name] = value
            except OSError as error:
                self.log.error = error
