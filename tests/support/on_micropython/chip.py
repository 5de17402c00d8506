"""Runs `main.py` once on a simulated ESP32 or Pico W. `chip.json` describes the chip and its environment.

Each simulated behaviour cites the source code that it imitates. Paths refer to MicroPython's repository at version
1.28.

Time is virtual: it jumps while the chip is idle, and stands still while the chip waits for a real socket. Only
127.0.0.1 is reachable. Packets to other addresses are dropped, as if that host were switched off.
"""

import json
import socket
import sys
import time

with open("chip.json") as file:
    given = json.load(file)
RP2 = given["chip"] != "ESP32"
# hardware/regs/watchdog.h of the Pico SDK
CONTROL = 0x400D8000 if given["chip"] == "RP2350" else 0x40058000
SCRATCH = CONTROL + 0x1C
LOOPBACK = "127.0.0.1"
seen = {"lookups": [], "joins": []}


class Overlay:
    """A module with some attributes replaced."""

    def __init__(self, real, **own):
        self._real = real
        for name, value in own.items():
            setattr(self, name, value)

    def __getattr__(self, name):
        return getattr(self._real, name)


class Time:
    ms = 0
    asleep_ms = 0
    # The RTC starts in 2021 on an RP2 (ports/rp2/main.c). On an ESP32 it starts in 2000, and only a power cut resets it
    # (ESP-IDF, system_time.rst).
    rtc_ms = 1_609_459_200_000 if RP2 else given.get("rtc_ms", 946_684_800_000)

    @staticmethod
    def pass_ms(ms):
        """Let time pass. Timers fire meanwhile, and the watchdog may reset the chip."""
        until = Time.ms + ms
        timer = Timer.running
        if timer and timer.due_ms <= until:
            Time.pass_without_timers(timer.due_ms)
            Timer.running = None
            timer.callback(timer)
        Time.pass_without_timers(until)

    @staticmethod
    def pass_without_timers(until):
        limit = given["limit_s"] * 1000
        if machine.mem32[CONTROL] and machine.due_ms < min(until, limit):
            Time.ms = machine.due_ms
            end("watchdog")
        Time.ms = min(until, limit)
        if until > limit:
            end("running")


def end(how, asleep_ms=0):
    """Print how the chip stopped and the state that it keeps, then hang.

    The test kills the process, so that no `finally` block runs, as on a real chip.
    """
    state = {"cause": how, "memory": RTC.content.hex(), "rtc_ms": Time.rtc_ms + Time.ms + asleep_ms}
    facts = {
        "how": how,
        "awake_ms": Time.ms - Time.asleep_ms,
        "asleep_ms": Time.asleep_ms + asleep_ms,
        "armed": bool(machine.mem32[CONTROL]) and machine.due_ms - Time.ms < 600_000,
        "radio": WLAN.powered,
        "state": state,
    }
    print("\nCHIP", json.dumps(dict(seen, **facts)))  # noqa: T201
    time.sleep(1000)


class RTC:
    """Fakes the ESP32's RTC memory (ports/esp32/machine_rtc.c): one buffer, which only a power cut clears."""

    content = bytes.fromhex(given.get("memory", ""))

    def memory(self, content=None):
        if content is None:
            return RTC.content
        RTC.content = bytes(content)
        return None


class Timer:
    """A fake of MicroPython's RP2 timer (ports/rp2/machine_timer.c).

    As on a real chip, the timer can fire during a blocking DNS lookup (`poll_sockets` in extmod/modlwip.c).
    """

    ONE_SHOT = 0
    running = None

    def __init__(self, mode, period, callback):
        assert mode == Timer.ONE_SHOT
        self.due_ms, self.callback = Time.ms + period, callback
        Timer.running = self

    def deinit(self):
        Timer.running = None


class Machine:
    def __init__(self):
        self.RTC, self.Timer = RTC, Timer
        self.PWRON_RESET, self.WDT_RESET = 1, 3
        if not RP2:
            self.HARD_RESET, self.DEEPSLEEP_RESET = 2, 4
        # As in the Pico SDK (watchdog.c), the scratch register is set after a watchdog timeout, and clear after a
        # deliberate reboot.
        self.mem32 = {CONTROL: 0, SCRATCH: given.get("cause") == "watchdog"}
        self.timeout_ms = self.due_ms = 0

    def reset_cause(self):
        """An RP2 reports every reset except a power cut as a watchdog reset (MicroPython's ports/*/modmachine.c)."""
        cause = {"reset": 2, "watchdog": 3, "deep sleep": 4}.get(given.get("cause"), 1)
        return 3 if RP2 and cause != 1 else cause

    def WDT(self, timeout):  # noqa: N802
        """Start the fake watchdog, or change its timeout.

        The maximum timeout on the RP2 is taken from MicroPython's ports/rp2/machine_wdt.c.
        """
        assert timeout <= 8388 or not RP2
        self.timeout_ms = timeout
        self.mem32[CONTROL] = self.mem32[SCRATCH] = 1 << 30
        self.feed()
        return self

    def feed(self):
        self.due_ms = Time.ms + self.timeout_ms

    def lightsleep(self, ms):
        """Sleep as an RP2 does: any interrupt ends the sleep, and the duration must fit 32 bits of microseconds.

        lwIP's timer interrupts every 64 ms while Wi-Fi is connected, and once more afterwards. In MicroPython 1.24 and
        1.25 that timer never stops. See modmachine.c and mpnetworkport.c in ports/rp2.
        """
        if ms >= (1 << 32) // 1000:
            raise ValueError("sleep too long")
        if given.get("timer_never_stops") or WLAN().isconnected() or Time.ms < WLAN.last_tick_ms:
            ms = min(ms, 64)
        Time.asleep_ms += ms
        Time.pass_ms(ms)

    def deepsleep(self, ms):
        """An RP2 implements deep sleep as a light sleep followed by a reset (ports/rp2/modmachine.c)."""
        if not RP2:
            end("deep sleep", ms)
        self.lightsleep(ms)
        self.reset()

    def reset(self):
        end("reset")


class WLAN:
    """A fake Wi-Fi interface. `connect` returns at once, and `status` reports the progress.

    The only access point is named Farm, and its password is `the password`. Joining takes two seconds. Modelled on
    MicroPython's extmod/network_cyw43.c and ports/esp32/network_wlan.c.
    """

    powered = False
    outcome = None
    ready_ms = last_tick_ms = 0

    def __init__(self, interface=0):
        assert interface == 0
        if RP2 and not given.get("before_wpa3"):  # since 1.25
            self.SEC_WPA2_WPA3 = "wpa3"

    def active(self, powered=None):
        if powered is False:
            self.disconnect()
        if powered is not None:
            WLAN.powered = powered
        return WLAN.powered

    def connect(self, ssid, key, security=None):
        assert WLAN.powered
        assert RP2 or not security
        if WLAN.outcome is not None and not RP2:
            raise OSError("Wifi Internal Error")
        seen["joins"].append([Time.ms, network.code])
        if ssid != "Farm" or Time.ms < given.get("wifi_from_ms", 0):
            WLAN.outcome = network.STAT_NO_AP_FOUND
        elif key != "the password":
            WLAN.outcome = network.STAT_WRONG_PASSWORD
        elif given.get("no_dhcp") or (
            RP2 and given.get("wpa3_only") and not security
        ):  # unless `security` is given, an RP2 uses WPA2 and cannot join a WPA3-only network
            WLAN.outcome = network.STAT_CONNECTING
        else:
            WLAN.outcome = network.STAT_GOT_IP
        WLAN.ready_ms = Time.ms + 2000

    def disconnect(self):
        if self.isconnected():
            WLAN.last_tick_ms = Time.ms + 64
        WLAN.outcome = None

    def status(self):
        if WLAN.outcome is None:
            return network.STAT_IDLE
        return WLAN.outcome if Time.ms >= WLAN.ready_ms else network.STAT_CONNECTING

    def isconnected(self):
        return self.status() == network.STAT_GOT_IP


class Network:
    """A fake of MicroPython's `network` module.

    The constants are from extmod/modnetwork.c and ports/esp32/modnetwork_globals.h.
    """

    def __init__(self):
        self.WLAN, self.STA_IF, self.code = WLAN, 0, "XX"
        self.STAT_IDLE, self.STAT_CONNECTING, self.STAT_GOT_IP = (0, 1, 3) if RP2 else (1000, 1001, 1010)
        self.STAT_NO_AP_FOUND, self.STAT_WRONG_PASSWORD = (-2, -3) if RP2 else (201, 202)

    def country(self, code):
        """Set the Wi-Fi country, but only while the radio is off.

        MicroPython passes the country to the radio only at power-on (extmod/network_cyw43.c).
        """
        if not WLAN.powered:
            self.code = code


def getaddrinfo(host, port, *more):
    """Simulates a DNS lookup, which blocks until lwIP answers or gives up.

    See MicroPython's extmod/modlwip.c and ports/esp32/modsocket.c. On an RP2 without a network link, MicroPython 1.26
    and 1.27 block forever, because lwIP's timer stops (ports/rp2/mpnetworkport.c).
    """
    if host.strip("0123456789."):
        seen["lookups"].append([Time.ms, host])
        linked = WLAN().isconnected()
        Time.pass_ms(given.get("lookup_ms", 0) if linked or not RP2 else 10**9)
        if not linked or host not in given.get("names", {}):
            raise OSError(-2)
        host = given["names"][host]
    if host in (LOOPBACK, "0.0.0.0") and (WLAN().isconnected() or not port):
        return socket.getaddrinfo(LOOPBACK, port, *more)
    address = bytes(4) + bytes(map(int, host.split(".")))
    return [(None, None, None, "", address)]


class Unreachable:
    """A TCP socket whose peer never responds."""

    def setblocking(self, flag):
        pass

    def connect(self, address):
        pass


class Datagrams(Overlay):
    """A UDP socket that waits in real time for a node's response, although the chip's clock is simulated."""

    expecting = False

    def sendto(self, data, address):
        self.expecting = len(address) > 8
        if self.expecting:
            self._real.sendto(data, address)

    def recvfrom(self, size):
        self._real.settimeout(10 if self.expecting else 0)
        self.expecting = False
        return self._real.recvfrom(size)


def open_socket(family, kind, *more):
    if family is None:
        return Unreachable()
    real = socket.socket(family, kind, *more)
    return Datagrams(real) if kind == socket.SOCK_DGRAM else real


class Poller(Overlay):
    """Replaces the poller of MicroPython's asyncio, so that idle waits advance the simulated time."""

    waiting = 0

    def register(self, stream, events):
        if not isinstance(stream, Unreachable):
            self.waiting += 1
            self._real.register(stream, events)

    def unregister(self, stream):
        if not isinstance(stream, Unreachable):
            self.waiting -= 1
            self._real.unregister(stream)

    def ipoll(self, ms):
        if self.waiting:
            return self._real.ipoll(ms and 1000)
        Time.pass_ms(ms)
        return ()


def start():
    import asyncio

    if given.get("still_joined"):  # as after a soft reset
        WLAN.powered, WLAN.outcome = True, network.STAT_GOT_IP
    # asyncio stamps a runnable task with the real time, and runs it once the virtual clock reaches that time. Start the
    # virtual clock far ahead, so that such tasks never wait.
    ahead_ms = time.ticks_ms() + 10**7
    asyncio.core.ticks = lambda: ahead_ms + Time.ms
    queue = asyncio.core._io_queue
    queue.poller = Poller(queue.poller)
    sys.modules.update(
        machine=machine,
        network=network,
        socket=Overlay(socket, getaddrinfo=getaddrinfo, socket=open_socket),
        time=Overlay(
            time,
            ticks_ms=lambda: Time.ms & 0x3FFFFFFF,  # py/mpconfig.h: ticks have 30 bits on these chips
            time=lambda: (Time.rtc_ms + Time.ms) // 1000,
            time_ns=lambda: (Time.rtc_ms + Time.ms) * 1_000_000,
            sleep=lambda seconds: Time.pass_ms(int(seconds * 1000)),
            sleep_ms=Time.pass_ms,
        ),
        sys=Overlay(
            sys,
            platform="rp2" if RP2 else "esp32",
            implementation=Overlay(sys.implementation, _machine="A board with " + given["chip"]),
        ),
    )
    try:
        __import__("main")
    except KeyboardInterrupt:
        end("prompt")


machine, network = Machine(), Network()
