"""Tests that `shoal tail` first prints the requested number of past events."""

from __future__ import annotations

import json

import pytest

from shoal.store.streams.streams import LocalStreams
from tests.support.fixtures.cli import Shell


@pytest.mark.parametrize("stream", [(), ("s",)])
@pytest.mark.parametrize(("last", "first"), [(5, 3), (100, 1)])
def test_the_last_events_may_fill_several_pages(monkeypatch, stream, last, first):
    shoal = Shell()
    shoal("append", "s", "t", "-", stdin="{}\n" * 7)

    def shorten(method: str) -> None:
        read = getattr(LocalStreams, method)

        async def short_page(self, what, start, count, *rest, **options):
            return await read(self, what, start, min(count, 2), *rest, **options)

        monkeypatch.setattr(LocalStreams, method, short_page)

    shorten("read_events")
    shorten("read_page")
    shown = shoal("tail", *stream, "--last", str(last), "--count", "2", "--json").stdout
    assert [json.loads(line)["position"] for line in shown.splitlines()] == [first, first + 1]
