"""Tests for the interrupt handler in the pulse counter example."""

from types import SimpleNamespace

import pytest

from tests.support import ROOT

CLOSED, OPEN = 0, 1


@pytest.mark.parametrize(
    "calls",
    [
        pytest.param([(0, CLOSED), (30, OPEN)], id="clean"),
        pytest.param(
            [(0, CLOSED), (1, OPEN), (2, CLOSED), (50, OPEN), (51, CLOSED), (52, OPEN)], id="bouncing"
        ),
        pytest.param([(0, CLOSED), (50, CLOSED), (51, OPEN)], id="closed again when the handler runs"),
        pytest.param([(80, OPEN), (80, OPEN)], id="both edges queued during a write"),
        pytest.param([(80, OPEN)], id="both edges merged during a write"),
        pytest.param([(0, CLOSED), (110, OPEN)], id="opened during a write"),
    ],
)
def test_each_pulse_is_counted_once(calls):
    """`calls` lists the interrupts that one pulse causes, each as (time in milliseconds, level of the pin)."""
    example = {}
    exec((ROOT / "device/examples/pulse_counter/app.py").read_text(), example)  # noqa: S102 - our own example
    for start_ms in (1000, 1180, 1360):
        for at_ms, level in calls:
            example["time"] = SimpleNamespace(ticks_ms=lambda now=start_ms + at_ms: now)
            example["on_edge"](SimpleNamespace(value=lambda level=level: level))
    assert example["pulses"] == 3
