"""What an application uses: `emit` puts events into the flash log, and `run` or `flush` delivers them."""

import asyncio
import json
import os
import time
from struct import pack

from .log import Log  # first, because compiling it takes the most memory

# isort: split
from .client import Client
from .clock import Clock

try:
    import machine
except ImportError:
    machine = None


class Device:
    """A microcontroller as a source of events. Use it from asyncio tasks, not from interrupts or threads."""

    def __init__(self, config_path: str = "dev.json", version: int = 0) -> None:
        with open(config_path) as file:
            self.config = json.load(file)
        self.log = Log(config_path[: config_path.rfind("/") + 1] + "log", **self.config.get("log", {}))
        self.clock = Clock(time, machine)
        self.client = Client(config_path, self.config, self.log, self.clock, version)
        self._inherited = self.log.last
        self._unsynced: list[bytes] = []
        self._due_ms = 0  # when the oldest unsynced event must be on flash
        self._wake = asyncio.Event()
        if not self.clock.woke:
            # The random bytes make the chain differ from that of any copy of this flash.
            boot = {"reset_cause": self.clock.reset_cause, "version": version, "random": os.urandom(6).hex()}
            self.emit("device.booted", boot, urgent=True)

    @property
    def acknowledged(self) -> bool:
        """Whether a node has acknowledged an event that was emitted since the start."""
        return self.log.mark > self._inherited

    @property
    def offer(self) -> int:
        """The version of a newer release, or 0."""
        return self.client.offer

    def emit(self, type: str, data: object, stream: str = "", urgent: bool = False) -> bool:  # noqa: A002, FBT001, FBT002
        """Record an event. It is on flash after 16 events or 5 seconds; an urgent one is synced and sent at once.

        An event that is too large raises ValueError. A full or failing flash only makes this return False.
        """
        now, unsynced = self.clock.now(), self._unsynced
        if not unsynced:
            self._due_ms = now + 5000
        unsynced.append(self._encode(type, data, stream))
        if urgent:
            self._wake.set()
        if urgent or len(unsynced) >= 16 or now >= self._due_ms or sum(map(len, unsynced)) > 3072:
            return self.sync()
        return True

    def sync(self) -> bool:
        """Write the waiting events to flash. False if some were lost, which a `device.dropped` event will report."""
        log = self.log
        self.clock.now()  # follows the ticks around, and prepares for deep sleep
        lost = len(self._unsynced) - log.append(self._unsynced)
        self._unsynced = []
        log.dropped += lost
        if (
            log.dropped
            and not lost
            and log.append([self._encode("device.dropped", {"count": log.dropped}, "")])
        ):
            log.dropped = 0
        log.save()
        if log.mark < log.last and not self.client.error:
            self._wake.set()
        return not lost

    async def flush(self) -> bool:
        """Sync and make one attempt to deliver. True if all that was stored until the call is acknowledged."""
        for _ in range(2):  # sending may make room for the report of a loss
            self.sync()
            if not await self.client.attempt(self.client.push):
                return False
            if not self.log.dropped:
                return True
        return False

    async def run(self) -> None:
        """Sync and deliver for ever. Without events it contacts a node about once a minute."""
        timer = asyncio.create_task(self._sync_regularly())
        client = self.client
        backoff_s = 1
        try:
            while True:
                self._wake.clear()
                if await client.attempt(client.push):
                    wait_s, backoff_s = 60, 1
                else:
                    wait_s, backoff_s = backoff_s, min(2 * backoff_s, 300)
                    await asyncio.sleep(client.retry_s or 0.25)  # even urgent events wait this long
                try:
                    await asyncio.wait_for(self._wake.wait(), wait_s * (256 + os.urandom(1)[0]) / 512)
                except asyncio.TimeoutError:
                    continue
        finally:
            timer.cancel()

    async def fetch(self, version: int, name: str, offset: int) -> bytes:
        """Up to 1024 bytes of a file of the offered release, none at its end. Raises OSError if no node sends them."""
        client = self.client
        data: bytes | None = await client.attempt(
            client.exchange, "file", pack("<II", version, offset), name.encode()
        )
        if data is None:
            raise OSError(client.error)
        return data

    def status(self) -> dict[str, object]:
        """A summary. `pending` is an upper bound until a node has answered, and `dropped` is not yet reported."""
        log = self.log
        return {
            "log": log.id.hex(),
            "last": log.last,
            "pending": log.last - log.mark + len(self._unsynced),
            "dropped": log.dropped,
            "error": self.client.error,
            "flash_error": log.error and repr(log.error),
        }

    def close(self) -> None:
        """Sync and disconnect. Call this before deep sleep."""
        self.sync()
        self.client.connection.close()

    async def _sync_regularly(self) -> None:
        while True:
            await asyncio.sleep(5)
            self.sync()

    def _encode(self, event_type: str, data: object, stream: str) -> bytes:
        cbor = bool(self.config.get("cbor"))
        if cbor:
            from .cbor import dumps

            body = dumps(data)
        else:
            body = json.dumps(data, separators=(",", ":")).encode()
        type_bytes, stream_bytes = len(event_type.encode()), len(stream.encode())
        body = (event_type + stream).encode() + body
        if len(body) > 1008 or max(type_bytes, stream_bytes) > 255:
            raise ValueError("event over 1008 bytes or name over 255")
        quality, time_ms = self.clock.stamp()
        return pack("<BB4sqBB", cbor, quality, self.clock.id, time_ms, type_bytes, stream_bytes) + body
