"""Tests that commands can print events with extreme times, such as the zero time of Go and .NET."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from tests.support.fixtures.cli import Shell


@pytest.fixture(params=["UTC0", "EAST-9", "WEST+8"])
def _time_zone(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", request.param)
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("_time_zone")
@pytest.mark.parametrize("occurred_at", ["0001-01-01T00:00:00Z", "9999-12-31T23:59:59.999999Z"])
def test_a_stream_with_such_an_event_can_be_read(occurred_at: str) -> None:
    shoal = Shell()
    shoal("append", "bed", "measured", "1", "--occurred-at", occurred_at)
    assert shoal("read", "bed").stdout.startswith(occurred_at[:10])
