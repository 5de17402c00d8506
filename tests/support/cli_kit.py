"""The command line in this process, on a store that writes down what it is given."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from types import TracebackType
from typing import Any

import click
import msgspec
from click.testing import CliRunner, Result

from shoal.errors import StreamNotFound, WrongExpectedVersion
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import JSON, MAX_VERSION, NO_STREAM, Appended, NewEvent
from shoal_host.arguments.options import Environment, Target
from shoal_host.group import main


def plain(event: NewEvent) -> NewEvent:
    """An event with Python values where it was given JSON as it was written."""
    data, metadata = event.data, event.metadata
    if event.data_content_type == JSON:
        data = json.loads(data)
    if isinstance(metadata, msgspec.Raw):
        metadata = json.loads(bytes(metadata))
    return NewEvent(event.event_type, data, metadata, event.tags, event.event_id)


class Recorder:
    """A store that only takes appends; after `good` ones `failure` is raised instead, when there is one."""

    name = "main"

    def __init__(self, failure: BaseException | None = None, *, good: int = 0) -> None:
        self.failure = failure
        self.good = good
        self.targets: list[Target] = []
        self.written: list[NewEvent] = []
        self.appends: list[tuple[str, int, list[NewEvent]]] = []
        self.streams = self

    def connect(self, target: Target) -> Any:
        self.targets.append(target)
        return self

    async def __aenter__(self) -> Recorder:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        return None

    async def append(
        self,
        stream_id: str,
        expected: int,
        events: Sequence[NewEvent],
        *,
        reuse_ids: int | None = None,
        skip_known: bool = False,
    ) -> Appended:
        del reuse_ids, skip_known
        if expected == MAX_VERSION:
            raise WrongExpectedVersion(stream_id, expected, NO_STREAM)
        if self.failure is not None and len(self.appends) >= self.good:
            raise self.failure
        self.written += events
        self.appends.append((stream_id, expected, [plain(event) for event in events]))
        stored = sum(len(events) for _, _, events in self.appends)
        return Appended(stream_id, stored - len(events), stored - 1, stored, duplicate=False)

    async def read_page(self, stream_id: str, *_where: int, **_span: str) -> Any:
        raise StreamNotFound(stream_id)


def run(*arguments: str, store: Recorder | None = None, stdin: str | bytes | None = None) -> Result:
    """Call `shoal` with `arguments`."""
    environment = Environment(connect=(store or Recorder()).connect)
    return CliRunner().invoke(main, arguments, obj=environment, input=stdin, catch_exceptions=False)


def commands() -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """All commands below `shoal` that are shown, groups left out, with their names."""
    waiting: list[tuple[tuple[str, ...], click.Command]] = [((), main)]
    while waiting:
        names, command = waiting.pop()
        if not isinstance(command, click.Group):
            yield names, command
            continue
        context = click.Context(command)
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None
            if not below.hidden:
                waiting.append(((*names, name), below))


COMMANDS = dict(commands())


class Shell:
    """Calls `shoal` on one store; closing it between calls does nothing."""

    def __init__(self) -> None:
        self.store = MemoryStore("main", clock=FakeClock())

    def __call__(self, *arguments: str, stdin: str | None = None, code: int = 0) -> Result:
        environment = Environment(connect=lambda target: self.store)  # type: ignore[arg-type,return-value]
        result = CliRunner().invoke(main, arguments, obj=environment, input=stdin, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    def json(self, *arguments: str) -> Any:
        return json.loads(self(*arguments, "--json").stdout)
