"""Tests that importing a file again, after an interruption or after it has grown, stores no event twice."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from shoal.store.streams.streams import LocalStreams
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal_host.arguments.options import Environment
from shoal_host.group import main


class Shell:
    """Calls `shoal append` on one store with one file."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.store = MemoryStore("main", clock=FakeClock())

    def __call__(self, *options: str, stream: str = "s", code: int = 0) -> Any:
        """Append the file, and return the command's JSON output."""
        environment = Environment(connect=lambda target: self.store)  # type: ignore[arg-type,return-value]
        arguments = ["append", stream, "t", "--json", "--file", str(self.file), *options]
        result = CliRunner().invoke(main, arguments, obj=environment, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return json.loads(result.stdout or result.stderr)

    def stored(self, stream: str = "s") -> list[Any]:
        """The data of all events of a stream."""
        environment = Environment(connect=lambda target: self.store)  # type: ignore[arg-type,return-value]
        page = CliRunner().invoke(main, ["read", stream, "--json", "--count", "1000"], obj=environment)
        return [event["data"] for event in json.loads(page.stdout)["events"]]


@pytest.fixture
def shoal(tmp_path: Path) -> Shell:
    """Returns a `Shell` whose input file has ten events, the first nine of them identical."""
    shell = Shell(tmp_path / "events.jsonl")
    shell.file.write_text('{"ok": true}\n' * 9 + '{"ok": false}\n')
    return shell


EVENTS = [{"ok": True}] * 9 + [{"ok": False}]


def test_the_same_file_again_stores_nothing_and_reports_duplicates(shoal: Shell) -> None:
    assert (shoal()["events"], shoal.stored()) == (10, EVENTS)
    again = shoal("--batch", "3")
    assert (again["events"], again["already_there"], again["duplicate"]) == (10, 10, True)
    assert shoal.stored() == EVENTS


@pytest.mark.parametrize("batch", ["1", "3", "4", "10"])
def test_after_an_interruption_the_rest_is_stored(
    shoal: Shell, monkeypatch: pytest.MonkeyPatch, batch: str
) -> None:
    append, calls = LocalStreams.append, []

    async def interrupted(self: LocalStreams, *arguments: Any, **given: Any) -> Any:
        calls.append(arguments)
        if len(calls) == 3:
            raise KeyboardInterrupt
        return await append(self, *arguments, **given)

    with monkeypatch.context() as patched:
        patched.setattr(LocalStreams, "append", interrupted)
        ended = shoal("--batch", "3", code=130)["error"]
    assert (ended["appended"], len(shoal.stored())) == (6, 6)
    again = shoal("--batch", batch, "--expected-version", "exists")
    assert (again["events"], again["already_there"]) == (10, 6)
    assert shoal.stored() == EVENTS


def test_a_file_that_grew_gives_its_new_events_only(shoal: Shell) -> None:
    shoal()
    with shoal.file.open("a") as file:
        file.write('{"ok": true}\n')
    assert shoal()["already_there"] == 10
    assert shoal.stored() == [*EVENTS, {"ok": True}]


def test_a_corrected_file_does_not_repeat_the_events_before_the_error(shoal: Shell) -> None:
    shoal.file.write_text('{"n": 1}\n{"n": 2}\n')
    shoal()
    shoal.file.write_text('{"n": 1}\n{"n": 2}\n{"n": None}\n')
    assert shoal("--batch", "1", code=2)["error"]["appended"] == 0
    shoal.file.write_text('\ufeff{"n": 1}\r\n{"n": 2}\r\n{"n": 3}\r\n')
    assert shoal()["already_there"] == 2
    assert shoal.stored() == [{"n": 1}, {"n": 2}, {"n": 3}]


def test_another_stream_and_another_file_have_ids_of_their_own(shoal: Shell) -> None:
    shoal()
    assert shoal(stream="other")["already_there"] == 0
    shoal.file.write_text('{"day": 2}\n' + '{"ok": true}\n' * 9)
    assert shoal()["already_there"] == 0
    assert len(shoal.stored()) == 20


def test_no_deduplicate_stores_the_events_twice(shoal: Shell) -> None:
    shoal()
    assert shoal("--no-deduplicate")["already_there"] == 0
    assert len(shoal.stored()) == 20


def test_reuse_ids_stores_the_deleted_events_of_a_file_again(shoal: Shell) -> None:
    shoal()
    environment = Environment(connect=lambda target: shoal.store)  # type: ignore[arg-type,return-value]
    assert CliRunner().invoke(main, ["delete", "s"], obj=environment).exit_code == 0
    append = ["append", "s", "t", "--file", str(shoal.file)]
    result = CliRunner().invoke(main, append, obj=environment)
    assert result.exit_code == 3
    assert "append it with reuse_ids=9; --reuse-ids does that" in result.stderr
    assert shoal("--reuse-ids", "--batch", "3")["already_there"] == 0
    assert shoal("--reuse-ids")["already_there"] == 10
    assert shoal.stored() == EVENTS


def test_reuse_ids_stores_a_single_deleted_event_again(shoal: Shell) -> None:
    environment = Environment(connect=lambda target: shoal.store)  # type: ignore[arg-type,return-value]
    append = ["append", "s", "t", "1", "--event-id", "one"]
    for arguments, code in ((append, 0), (["delete", "s"], 0), (append, 3), ([*append, "--reuse-ids"], 0)):
        assert CliRunner().invoke(main, arguments, obj=environment).exit_code == code
    assert shoal.stored() == [1]


def test_events_that_differ_only_in_their_time_have_ids_of_their_own(shoal: Shell) -> None:
    environment = Environment(connect=lambda target: shoal.store)  # type: ignore[arg-type,return-value]
    for day in (1, 2, 2):
        event = {"event_type": "door_opened", "data": {}, "occurred_at": f"2015-05-0{day}T08:00:00Z"}
        shoal.file.write_text(json.dumps(event))
        result = CliRunner().invoke(main, ["append", "s", "-", "--file", str(shoal.file)], obj=environment)
        assert result.exit_code == 0, result.output
    events = asyncio.run(shoal.store.streams.read("s"))
    assert [event.clock_time[:10] for event in events] == ["2015-05-01", "2015-05-02"]
