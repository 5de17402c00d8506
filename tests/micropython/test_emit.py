"""Emitting without a node: syncing, limits, time, deep sleep, and the encoders."""

import hmac
import json
import struct

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal_host.mp.logs import records
from shoal_mp import cbor
from shoal_mp.clock import Clock
from shoal_mp.device import Device
from shoal_mp.transport import mac
from tests.support.fakes.scripted_device_node import configure
from tests.support.fixtures.micropython import needs_micropython, run
from tests.support.on_micropython.log_checks import drain

YEAR_2000_MS = 946_684_800_000
TODAY_MS = 1_800_000_000_000


class FakeEsp32:
    """Fakes both the `time` and the `machine` module of MicroPython on an ESP32."""

    DEEPSLEEP_RESET = 4

    def __init__(self):
        self.uptime_ms, self.rtc_ms, self.cause, self.kept = 0, 0, 1, b""
        self.RTC = lambda: self

    def advance(self, ms):
        self.uptime_ms += ms
        self.rtc_ms += ms

    def deepsleep(self, ms):
        self.advance(ms)
        self.uptime_ms, self.cause = 0, self.DEEPSLEEP_RESET

    def ticks_ms(self):
        return self.uptime_ms % 2**30

    def time_ns(self):
        return self.rtc_ms * 1_000_000

    def gmtime(self, seconds):
        return (2000,)

    def reset_cause(self):
        return self.cause

    def memory(self, data=None):
        self.kept = data or self.kept
        return self.kept


@pytest.fixture
def board(monkeypatch):
    board = FakeEsp32()
    monkeypatch.setattr("shoal_mp.clock.time", board)
    monkeypatch.setattr("shoal_mp.clock.machine", board)
    return board


def stored(directory):
    return [payload for _, payload in records(str(directory / "log"))]


def test_the_16th_event_syncs(tmp_path, board):
    device = Device(configure(tmp_path))
    for n in range(1, 33):
        device.emit("reading", n)
        assert len(stored(tmp_path)) == 1 + n // 16 * 16


def test_an_event_syncs_once_the_oldest_has_waited_5_seconds(tmp_path, board):
    device = Device(configure(tmp_path))
    for wait_ms, expected in [(9000, 1), (4999, 1), (1, 4)]:
        board.advance(wait_ms)
        device.emit("reading", 0)
        assert len(stored(tmp_path)) == expected


def test_large_events_do_not_pile_up_in_memory(tmp_path):
    device = Device(configure(tmp_path))
    for _ in range(4):
        device.emit("t", "x" * 1005)
    assert [len(payload) for payload in stored(tmp_path)[1:]] == [1024] * 4


@pytest.mark.parametrize("event", [("t", "x" * 1006), ("é" * 128, 0), ("t", 0, "s" * 256)])
def test_an_oversized_event_raises(tmp_path, event):
    device = Device(configure(tmp_path))
    with pytest.raises(ValueError, match="over"):
        device.emit(*event)
    device.sync()
    assert len(stored(tmp_path)) == 1


def test_2000_wakes_offline_share_segments_and_one_clock(tmp_path, board):
    path = configure(tmp_path)
    for n in range(2000):
        device = Device(path)
        device.emit("reading", n)
        device.close()
        board.deepsleep(60_000)
    stamps = [struct.unpack_from("<xB4sq", payload) for payload in stored(tmp_path)[1:]]
    assert stamps == [(0, device.clock.id, n * 60_000) for n in range(2000)]
    assert len(list(tmp_path.glob("log/[0-9]*"))) <= 17


def test_the_count_of_refused_events_survives_deep_sleep(tmp_path, board):
    path = configure(tmp_path, log={"segment_bytes": 128, "segments": 2, "full": "refuse"})
    refused = 0
    for n in range(20):
        refused += not Device(path).emit("reading", n, urgent=True)
        board.deepsleep(1000)
    device = Device(path)
    assert len(drain(device.log)) == 21 - refused
    device.sync()
    assert stored(tmp_path)[-1].endswith(b'device.dropped{"count":%d}' % refused)
    assert Device(path).status()["dropped"] == 0


def test_the_clock_continues_when_ticks_wrap_around(board):
    clock = Clock()
    for day in range(1, 100):
        board.advance(86_400_000)
        assert clock.stamp() == (0, day * 86_400_000)


def test_ntp_gives_time_since_1970_and_does_not_move_the_clock(board):
    clock = Clock()
    board.rtc_ms = TODAY_MS - YEAR_2000_MS
    assert clock.stamp() == (2, TODAY_MS)
    board.deepsleep(500)
    assert Clock().now() == 500


def test_the_time_of_a_node_survives_deep_sleep_but_not_a_reset(board):
    clock = Clock()
    clock.offset_ms = TODAY_MS
    clock.now()
    board.deepsleep(500)
    assert Clock().stamp() == (1, TODAY_MS + 500)
    board.cause = 1
    after_reset = Clock()
    assert after_reset.stamp() == (0, 0)
    assert after_reset.id != clock.id


def test_rtc_memory_that_the_application_overwrote_starts_a_new_clock(board):
    board.memory(bytes(24))
    board.deepsleep(500)
    assert not Clock().woke


@given(st.binary(max_size=64), st.lists(st.binary()))
def test_the_mac_is_hmac_sha256(key, parts):
    assert mac(key, *parts) == hmac.digest(key, b"".join(parts), "sha256")


EDGES = [sign * (2**bits - less) for bits in (8, 16, 32, 63) for less in (0, 1) for sign in (1, -1)]
VALUES = [
    *EDGES,
    0,
    1,
    23,
    24,
    2**64 - 1,
    True,
    False,
    None,
    21.5,
    0.1,
    1e300,
    "é" * 200,
    b"\0",
    {"a": [[], {}]},
]


def test_cbor_is_read_by_another_decoder():
    assert repr(cbor2.loads(cbor.dumps(VALUES))) == repr(VALUES)
    assert len(cbor.dumps(21.5)) == 5


@needs_micropython
def test_cbor_is_the_same_under_micropython(tmp_path):
    output = run(f"from shoal_mp.cbor import dumps; print(list(dumps({VALUES!r})))", tmp_path)
    assert bytes(json.loads(output)) == cbor.dumps(VALUES)


@pytest.mark.parametrize(("value", "error"), [(2**64, ValueError), ({1}, TypeError)])
def test_cbor_refuses_what_it_cannot_encode(value, error):
    with pytest.raises(error):
        cbor.dumps(value)
