"""Tests how the MicroPython client and the node handle NaN, infinity and single-precision floats."""

import struct

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.features.devices import wire
from shoal.features.devices.events import Drafter, Uploader
from shoal.model.encoding.device_numbers import plain_numbers
from shoal.types import Limits, decode_payload
from shoal_host.mp.logs import records
from tests.support.fakes.device_sender import payload
from tests.support.fakes.scripted_device_node import configure
from tests.support.fixtures.micropython import needs_micropython, run

EMIT = """
from shoal_mp.device import Device
nan, inf = float("nan"), float("inf")
Device().emit("t", {"celsius": 45.5, "info": "nan", "more": [nan, (inf, {"x": -inf})]}, urgent=True)
"""
EMITTED = {"celsius": 45.5, "info": "nan", "more": [None, [None, {"x": None}]]}


def stored(data, form=0):
    source = Uploader("pump", [], "0" * 16, wire.Request(None, 0, 0, 0, b""), 0)
    draft = Drafter(source, Limits()).of_record(wire.Record(1, 0, payload(data, form=form)))
    return decode_payload(draft.data, draft.content_type)


@needs_micropython
@pytest.mark.parametrize("content_type", [None, "application/cbor"])
def test_the_client_records_null_so_that_older_nodes_accept_the_reading(tmp_path, content_type):
    configure(tmp_path, cbor=bool(content_type))
    run(EMIT, tmp_path, heap="96k")
    *_, (_, last) = records(str(tmp_path / "log"))
    assert decode_payload(wire.decode_payload(last).data, content_type) == EMITTED


def test_the_node_stores_null_for_older_clients():
    assert stored(rb'{"nan":[nan,-inf,inf,1.5],"s":"\" inf \\"}') == {
        "nan": [None, None, None, 1.5],
        "s": '" inf \\',
    }
    assert stored(b"\x83" + struct.pack(">BfBd", 0xFA, float("nan"), 0xFB, float("inf")) + b"\x01", 1) == [
        None,
        None,
        1,
    ]


@pytest.mark.parametrize("value", [21.3, -0.1, 21.5, 1013.25, 1e-30, 2.0**40])
def test_a_float_of_single_precision_is_stored_as_its_decimal(value):
    assert stored(struct.pack(">Bf", 0xFA, value), form=1) == value


@given(st.floats(width=32, allow_nan=False, allow_infinity=False))
def test_the_decimal_stands_for_the_same_float(value):
    sent = struct.pack(">Bf", 0xFA, value)
    assert struct.pack(">Bf", 0xFA, cbor2.loads(plain_numbers(sent, cbor=True))) == sent


def test_bytes_that_only_look_like_floats_stay():
    looks_like = b"\xfa\x7f\xc0\x00\x00"
    sent = cbor2.dumps([looks_like, looks_like * 60, 0xFA7FC000, 0, 0.1])
    assert plain_numbers(sent, cbor=True) == sent
