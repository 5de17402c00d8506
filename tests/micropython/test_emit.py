"""Tests how a microcontroller encodes, timestamps and stores emitted events when no node is reachable."""

import hmac
import json
import struct

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal_host.mp.logs import records
from shoal_mp import cbor
from shoal_mp.device import Device
from shoal_mp.transport import mac
from tests.support.fakes.chip_clocks import FakeEsp32
from tests.support.fakes.scripted_device_node import configure
from tests.support.fixtures.micropython import needs_micropython, run
from tests.support.on_micropython.log_checks import drain


@pytest.fixture
def board(monkeypatch):
    return FakeEsp32().install(monkeypatch)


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


@pytest.mark.slow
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
