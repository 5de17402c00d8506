"""Runs the user's application alongside the client, and installs application updates. `main.py` calls `run`."""

import asyncio
import gc
import io
import sys
import time

from . import slots
from .device import Device

if False:  # for the type checker
    from collections.abc import Awaitable

_BOARD = sys.platform in ("esp32", "rp2")
if _BOARD:
    from . import board

_CPYTHON = not hasattr(sys, "print_exception")
if _CPYTHON:
    import traceback

    sys.dont_write_bytecode = True  # cached bytecode of an old release could run after an update
else:
    # Collect garbage early: a small heap would otherwise become too fragmented for an update.
    gc.threshold(gc.mem_free() // 16)  # type: ignore[attr-defined]


def run() -> None:
    """Run the device until its next reset or deep sleep. On a computer, return instead of resetting."""
    supervisor = Supervisor()
    try:
        sleep_s = asyncio.run(supervisor.run())
    except Exception as error:  # noqa: BLE001 - the device is unattended, so pause and start again
        supervisor.crash(error)  # if even this fails, main.py resets the board
        sleep_s = 5
    finally:  # also runs on Ctrl-C, which the host sends before it copies files over USB
        supervisor.device.sync()
        if _BOARD:
            board.stop()
    if _BOARD:
        supervisor.device.close(sleep_s)
        board.reset(sleep_s)
    else:
        time.sleep(sleep_s)
        print("Reset: run main.py again")  # noqa: T201


class Supervisor:
    """Supervises one run of the device, from boot to the next reset or deep sleep."""

    def __init__(self) -> None:
        self.state = state = slots.start(hung=_BOARD and board.hung())
        sys.path.insert(0, slots.other(state["slot"]) if state["trial"] else state["slot"])
        self.device = Device(version=state["trial"] or state["version"])
        self.tasks: list[asyncio.Task[None]] = []
        self.sleep_s: float = 0  # the deep sleep that the application asked for
        self.ended = False  # whether the application has returned or raised
        self.restart_ms = 0  # when to restart after a crash, or 0
        self.retry_ms = 0  # the earliest time for the next download

    async def run(self) -> float:
        """Run the application and the client, and return how many seconds to sleep before the next start."""
        device = self.device
        asyncio.get_event_loop().set_exception_handler(lambda _, context: self.crash(context["exception"]))
        if _BOARD:
            self.spawn(board.feed())
            device.connection.look_up = lambda host: board.look_up(device, host)
            if "wifi" in device.config:
                device.connection.offline = ""
                self.spawn(board.keep_connected(device))
        update_first = self.state.pop("update_first", False)
        slots.report(self.state, device)
        # Update before loading the application, so that an application that hangs or exhausts memory can still be
        # replaced.
        if update_first:
            await self.send()
            if await self.update(alone=True):
                return 0
        self.spawn(self.main())
        self.spawn(device.run())
        sleep_s = await self.watch()
        if self.sleep_s:
            slots.remember_sleep(self.state)
        for task in self.tasks:
            task.cancel()
        await asyncio.sleep(0.02)  # let the cancelled tasks run their `finally` blocks
        return sleep_s

    def spawn(self, work: "Awaitable[None]") -> None:
        """Run `work` as a background task until the device restarts. An exception is reported as a crash."""

        async def run() -> None:
            try:
                await work
            except (Exception, SystemExit) as error:  # noqa: BLE001 - every error is reported as a crash event
                self.crash(error)

        self.tasks.append(asyncio.create_task(run()))

    async def main(self) -> None:
        """Load and run the application."""
        try:
            sleep_s = await __import__("app").main(self.device) or 0
            self.sleep_s = min(max(0, sleep_s), 2_000_000)  # MicroPython rejects much longer sleeps
        finally:
            self.ended = True

    def crash(self, error: BaseException) -> None:
        """Report an error and schedule a restart, unless an earlier error has already scheduled one.

        The device still accepts updates until it restarts.
        """
        if self.restart_ms:
            return
        self.restart_ms = self.deadline("retry_s", 60)
        device, file = self.device, io.StringIO()
        if _CPYTHON:
            traceback.print_exception(error, file=file)
        else:
            sys.print_exception(error, file)  # type: ignore[attr-defined]
        text = file.getvalue()
        print(text)  # noqa: T201
        # Send the last `size` characters of the traceback, trying smaller sizes until the event is within the size
        # limit. 70 characters always fit, even if each is escaped to 12 bytes.
        for size in (800, 400, 70):
            try:
                device.emit(
                    "device.crashed", {"version": device.version, "reason": text[-size:]}, urgent=True
                )
            except ValueError:
                continue
            return

    def deadline(self, key: str, seconds: int) -> int:
        """Return a deadline in clock milliseconds.

        The delay is the boot setting `key`, or `seconds` if that is not set.
        """
        return self.device.clock.now() + int(1000 * self.setting(key, seconds))

    def setting(self, key: str, default: int) -> float:
        """Return the boot setting `key`, in seconds."""
        seconds: float = self.device.config.get("boot", {}).get(key, default)
        return seconds

    async def watch(self) -> float:
        """Confirm or reject the app version on trial, and install updates.

        Return when it is time to restart or sleep.
        """
        device, state = self.device, self.state
        earliest_ms = self.deadline("confirm_after_s", 60)
        latest_ms = self.deadline("confirm_within_s", 600)
        while True:
            await asyncio.sleep(0.1)
            now, sleep_s = device.clock.now(), self.sleep_s
            restart = 0 < self.restart_ms <= now
            # A device that sleeps may run on batteries, so it must not spend the pause after a crash awake.
            if self.restart_ms and (self.ended or restart) and (state.get("sleeps") or device.clock.woke):
                sleep_s = sleep_s or self.setting("retry_s", 60)
            if sleep_s or restart:
                await self.send()
            if state["trial"]:
                acknowledged = device.log.mark > device.inherited
                healthy = acknowledged and not device.error and not self.restart_ms
                if healthy and (sleep_s or now >= earliest_ms):
                    slots.confirm(state)
                elif self.restart_ms or now >= latest_ms:
                    slots.fail(state, "crashed" if self.restart_ms else "unconfirmed")
                    return 0
            # If the device wants to sleep and its last request failed, skip the update: trying would only keep it
            # awake.
            if not (sleep_s and device.error) and await self.update(alone=False):
                return 0
            if state["report"]:
                # The next iteration sends this update report before the device sleeps.
                slots.report(state, device)
            elif sleep_s or restart:
                return sleep_s

    async def send(self) -> None:
        """Send the logged events. Retries only while that fits into `send_within_s`, to spare the battery."""
        device = self.device
        deadline_ms = self.deadline("send_within_s", 15)
        while True:
            began_ms, failed = device.clock.now(), None
            if device.lock.locked():  # the attempt that is in flight counts, so that no node is tried twice
                await device.lock.acquire()
                device.lock.release()
                failed = device.error
            if (not failed and await device.flush()) or device.retry_s:
                return
            # Expect another attempt to take as long as this one, after the pause.
            if 2 * device.clock.now() - began_ms + 500 >= deadline_ms:
                return
            await asyncio.sleep(0.5)

    async def update(self, *, alone: bool) -> bool:
        """Install the software release that the node offers, if any, and return True on success.

        `alone` means that the user's application is not loaded.
        """
        device, state = self.device, self.state
        version = device.offer
        if state["trial"] or version in (0, state["rejected"]) or device.clock.now() < self.retry_ms:
            return False
        try:
            # Set `update_first` in case the download runs out of memory. The next boot then installs the update before
            # it loads the application.
            slots.save(state, update_first=not alone)
            from . import ota

            await ota.install(device, state, version)
        except (OSError, MemoryError) as error:
            self.retry_ms = self.deadline("retry_s", 60)
            reason = repr(error)  # check the text, since a MemoryError may be wrapped in an OSError
            if "MemoryError" in reason:
                if alone:
                    slots.reject(state, version, "out of memory")
                    return False
                self.restart_ms = self.retry_ms
            device.emit("device.update_delayed", {"version": version, "reason": reason})
        return bool(state["trial"])
