"""Commands that print or export many events pass the stored bytes on, in few writes and few requests."""

from __future__ import annotations

import asyncio
import json
import sys
import unicodedata
from base64 import b64encode
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import click
import pytest
import pytest_asyncio
from aiohttp import request
from click.testing import CliRunner
from msgspec import Raw, msgpack
from msgspec.structs import replace

from shoal import ANY_VERSION, NewEvent, connect
from shoal.client import wire
from shoal.client.http_messages import Response
from shoal.errors import InternalError
from shoal.model.event_json import ReadEvent
from shoal.model.stored_pages import ACCEPT_PAGE, STORED, as_stored
from shoal.store.transfer.stream_records import LastVersions
from shoal.types import Event, EventFilter, Query, QueryItem
from shoal_host.group import main
from tests.support.fixtures.http_node import HttpNode

pytestmark = pytest.mark.asyncio(loop_scope="module")

HARMFUL = "\x1b\x7f\x85\x9b\u2028\u2029\u202e\u2066"
TEXTS = [
    '{\r\n\t"a" : [1,\n 2],\r"b": "two\\nlines"}',
    '{"price": 1.10, "big": 123456789012345678901234567890, "tiny": 1E-400}',
    json.dumps({"text": f"Größe € 温度 {HARMFUL}\0"}, ensure_ascii=False),
    "null",
]
ODD = [
    *(NewEvent("t", Raw(text.encode()), Raw(b'{"m":\n2.50}'), ["köln", "a"]) for text in TEXTS),
    NewEvent("t", b"\xff\x00\n", data_content_type="image/png", occurred_at="1970-01-03T00:00:00Z"),
    NewEvent("t", {"bytes": b"\x01"}, {"bytes": b"\x02"}, event_id="own id"),
]
MANY = 900


class Board:
    """A store on the shared node, in which the stream `s` has the odd events and then plain ones."""

    def __init__(self, node: HttpNode) -> None:
        self.url = node.url
        self.name = uuid4().hex

    async def shoal(self, *arguments: str | Path) -> str:
        words = [*map(str, arguments), "--url", self.url, "--store", self.name]
        result = await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return result.stdout_bytes.decode()


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def board(shared_node: HttpNode) -> AsyncIterator[Board]:
    made = Board(shared_node)
    await shared_node.call("PUT", f"/v1/stores/{made.name}")
    async with connect(made.url, store=made.name) as store:
        plain = [NewEvent("t", {"n": n}) for n in range(len(ODD), MANY)]
        await store.streams.append("s", ANY_VERSION, [*ODD, *plain])
        yield made


def written(text: str) -> Any:
    """Decode JSON, and keep each fraction as it was written."""
    return json.loads(text, parse_float=str)


def assert_unchanged(events: list[Any]) -> None:
    assert [event["version"] for event in events] == [*range(MANY)]
    for event, text in zip(events, TEXTS, strict=False):
        assert (event["data"], event["metadata"], event["tags"]) == (
            written(text),
            {"m": "2.50"},
            ["köln", "a"],
        )
        assert event["clock_time"] == event["timestamp"]
    binary = events[len(TEXTS)]
    assert (binary["data_base64"], binary["clock_time"]) == ("/wAK", "1970-01-03T00:00:00.000000Z")
    assert "data" not in binary
    assert events[len(TEXTS) + 1]["data_base64"] == b64encode(b"\xa1\x65bytes\x41\x01").decode()


def counted(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> list[None]:
    calls: list[None] = []
    original = getattr(owner, name)

    def counting(*arguments: Any, **named: Any) -> Any:
        calls.append(None)
        return original(*arguments, **named)

    monkeypatch.setattr(owner, name, counting)
    return calls


async def test_an_export_parses_no_event_and_equals_that_of_the_node(
    board: Board, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    converted = counted(monkeypatch, ReadEvent, "event")
    looked_up = counted(monkeypatch, LastVersions, "swap")
    await board.shoal("export", tmp_path / "all.jsonl")
    assert (len(converted), len(looked_up)) == (0, 1)
    content = (tmp_path / "all.jsonl").read_bytes()
    assert_unchanged([written(line.decode()) for line in content.splitlines()[1:-1]])
    async with request("GET", f"{board.url}/v1/stores/{board.name}/export") as response:
        assert await response.read() == content


@pytest.mark.parametrize("as_json", [True, False])
@pytest.mark.parametrize("command", [("tail", "--after", "0"), ("read", "s"), ("query",)])
async def test_events_are_printed_harmlessly_and_in_few_writes(
    board: Board, monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...], as_json: bool
) -> None:
    writes = counted(monkeypatch, click, "echo")
    text = await board.shoal(*command, "--count", str(MANY), *(["--json"] if as_json else []))
    assert len(writes) < MANY / 20
    # JSON may keep a tab between two tokens.
    assert {char for char in text if unicodedata.category(char)[0] == "C" or char in HARMFUL} <= {"\n", "\t"}
    lines = text.splitlines()
    if not as_json:
        assert [line.split()[2] for line in lines] == [f"s@{n}" for n in range(MANY)]
        assert lines[1].endswith(TEXTS[1])
    elif command[0] == "tail":
        assert_unchanged([*map(written, lines)])
    else:
        assert_unchanged(written(*lines)["events"])


async def test_a_page_has_the_same_events_in_its_stored_form_as_in_json(board: Board) -> None:
    """The second read of a stream travels on the read channel."""
    async with connect(board.url, store=board.name) as store:
        from_json = [await store.streams.read_event("s", version) for version in range(len(ODD))]
        pages = [await store.streams.read_page("s", 0, len(ODD)) for _ in range(20)]
        selections = EventFilter(), EventFilter(query=Query((QueryItem(("t",)),)))
        pages += [await store.streams.read_events(each, 0, len(ODD)) for each in selections]
    for page in pages:
        assert page.events == from_json
        assert [each.to_dict() for each in page.events] == [each.to_dict() for each in from_json]
        assert type(page.events[0].id_raw) is bytes


async def test_a_page_in_json_is_still_understood(board: Board, monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy may replace the header `Accept`."""
    stored = await board.shoal("read", "s", "--json")
    monkeypatch.setitem(ACCEPT_PAGE, "Accept", "application/json")
    converted = counted(monkeypatch, ReadEvent, "event")
    assert await board.shoal("read", "s", "--json") == stored
    assert len(converted) == MANY


@pytest.mark.parametrize("field", ["data_raw", "metadata_raw", "tags_raw"])
@pytest.mark.parametrize("damaged", [b'{"a":', b"1,2", b'"\0"'])
async def test_damaged_json_in_a_stored_page_is_an_error(field: str, damaged: bytes) -> None:
    event = replace(Event("s", 0, 1, "id", "t", 0, b"1"), **{field: damaged})
    body = msgpack.encode({"events": as_stored([event]), "head": 1, "next": 1})
    with pytest.raises(InternalError):
        wire.page(Response(200, {"Content-Type": STORED}, body), wire.AllEvents)


async def test_a_tail_stops_within_a_batch(board: Board) -> None:
    assert len((await board.shoal("tail", "--after", "0", "--count", "7")).splitlines()) == 7


@pytest.mark.slow
async def test_an_export_loads_neither_a_server_nor_the_library_for_signatures(
    board: Board, tmp_path: Path
) -> None:
    program = (
        "import sys; from shoal_host.group import main; main(standalone_mode=False); "
        "sys.exit(', '.join({'aiohttp.web', 'cryptography'} & {*sys.modules}) or 0)"
    )
    arguments = ["export", tmp_path / "all.jsonl", "--url", board.url, "--store", board.name]
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, *arguments)
    assert await process.wait() == 0
    assert (tmp_path / "all.jsonl").exists()
