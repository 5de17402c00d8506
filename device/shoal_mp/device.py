"""The API for applications: `emit` puts events into the flash log, and `run` or `flush` delivers them."""

import asyncio
import json
import os
import struct

from .client import Client


def _finite(value: object) -> object:
    """Return a copy of `value` with None in place of each NaN and infinity."""
    if isinstance(value, dict):
        return {key: _finite(each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return list(map(_finite, value))
    # `value - value` is 0 only if `value` is finite.
    return None if isinstance(value, float) and value - value else value


class Device(Client):
    """A microcontroller as a source of events. Use it from asyncio tasks, not from interrupts or threads."""

    def __init__(self, path: str = "dev.json", version: int = 0) -> None:
        super().__init__(path, version)
        self.inherited = self.log.last  # the last record number written before this boot
        self._unsynced: list[bytes] = []
        self._due_ms = 0  # the deadline for writing the oldest unsynced event to flash
        # Records after this record number are timestamped with the time that a node sent. It is 0 until a node has sent
        # the time.
        self._dated = 0
        self._wake = asyncio.Event()
        clock = self.clock
        if not clock.woke:
            # Devices with cloned flash have the same log id. Add random bytes to this event, so that their logs differ
            # and a node can detect the clone.
            boot = {"reset_cause": clock.reset_cause, "version": version, "random": os.urandom(6).hex()}
            self.emit("device.booted", boot, urgent=True)

    def emit(self, type: str, data: object, stream: str = "", urgent: bool = False) -> bool:  # noqa: A002, FBT001, FBT002
        """Record an event. Events are written to flash in batches, after at most 16 events or 5 seconds.

        An `urgent` event is written and sent at once. Raises ValueError if the event is too large. Returns False, and
        raises nothing, if the flash is full or failing. A NaN or an infinity is recorded as null.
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
        """Write the buffered events to flash. Returns False if some were lost.

        A `device.dropped` event reports the loss once the flash accepts writes again.
        """
        log = self.log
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
        self._save_clock(-1)
        self.print_problems()
        if (lost or log.mark < log.last) and not self.error:
            self._wake.set()
        return not lost

    async def flush(self) -> bool:
        """Write the buffered events to flash, and try once to deliver the log.

        Returns True if a node has acknowledged every event that was stored before the call.
        """
        # A full log drops events, and reports that in a `device.dropped` event. The first pass frees space for this
        # report, and the second pass sends it.
        for _ in range(2):
            self.sync()
            if not await self.attempt(self.push):
                return False
            if not self.log.dropped:
                return True
        return False

    async def run(self) -> None:
        """Write events to flash and deliver them until cancelled. When idle, contact a node about once a minute."""
        timer = asyncio.create_task(self._timer())
        backoff_s = 1
        try:
            while True:
                self._wake.clear()
                if await self.attempt(self.push):
                    wait_s, backoff_s = 60, 1
                else:
                    wait_s, backoff_s = backoff_s, min(2 * backoff_s, 300)
                    await asyncio.sleep(self.retry_s or 0.25)  # an urgent event cannot cut this delay short
                try:
                    await asyncio.wait_for(self._wake.wait(), wait_s * (256 + os.urandom(1)[0]) / 512)
                except asyncio.TimeoutError:
                    continue
        finally:
            timer.cancel()

    def status(self) -> dict[str, object]:
        """Return the device's status.

        `pending` is the number of undelivered events, and may be too high until a node has responded. `dropped` is the
        number of lost events that have not been reported yet.
        """
        log = self.log
        return {
            "log": log.id.hex(),
            "last": log.last,
            "pending": log.last - log.mark + len(self._unsynced),
            "dropped": log.dropped,
            "error": self.error,
            "flash_error": log.error and repr(log.error),
        }

    def close(self, sleep_s: float = -1) -> None:
        """Save events to flash and disconnect. Call this before a reset or deep sleep.

        Pass the length of a deep sleep as `sleep_s`, so that the clock is correct after waking.
        """
        self.sync()
        if self.error:  # save the error, to report it to the node after the restart
            self.save("last_error", self.error)
        self._save_clock(int(sleep_s * 1000))
        self.connection.close()

    def _save_clock(self, sleep_ms: int) -> None:
        """Save the clock's state to flash.

        This also reads the clock, which must happen regularly to detect wraparounds of the tick counter.
        """
        log = self.log
        self._dated = self._dated or (self.clock.offset_ms and log.last)
        try:
            # Records written before the real time was known have timestamps relative to this clock. Keep the clock
            # until the node has acknowledged them all.
            self.clock.save(sleep_ms, renew=0 < self._dated <= log.mark)
        except (OSError, MemoryError) as error:
            log.error = error

    async def _timer(self) -> None:
        """Write buffered events to flash every 5 seconds, even while a request is in flight."""
        while True:
            await asyncio.sleep(5)
            self.sync()

    def _encode(self, type: str, data: object, stream: str) -> bytes:  # noqa: A002
        cbor = bool(self.config.get("cbor"))
        if cbor:
            from .cbor import dumps

            body = dumps(data)
        else:
            text = json.dumps(data, separators=(",", ":"))
            # `_finite` copies the data, so avoid it if possible.
            if "nan" in text.lower() or "inf" in text.lower():
                text = json.dumps(_finite(data), separators=(",", ":"))
            body = text.encode()
        type_bytes, stream_bytes = len(type.encode()), len(stream.encode())
        body = (type + stream).encode() + body
        if len(body) > 1008 or max(type_bytes, stream_bytes) > 255:
            raise ValueError("event over 1008 bytes or name over 255")
        quality, time_ms = self.clock.stamp()
        return struct.pack("<BB4sqBB", cbor, quality, self.clock.id, time_ms, type_bytes, stream_bytes) + body
