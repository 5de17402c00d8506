"""Generates parts of the manual from the code. Each part goes between two marker comments in its page."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import click

from shoal import errors
from shoal.config import CONFIGURATION, Key
from shoal.http.protocol.problems import STATUS
from shoal.model.machine.feature_levels import CHANGES
from shoal.observe.metrics import METRICS, merged
from shoal.server.features import FEATURES
from shoal_host.group import COMMANDS
from shoal_host.group import main as cli
from shoal_host.image.generated import manual_table
from shoal_host.image.sources import card_layout
from tools import python_reference

ALL_METRICS: Final = merged(METRICS, *(feature.metrics for feature in FEATURES))
DOCS: Final = Path(__file__).parents[1] / "docs"
SHARED: Final = ("url", "token", "token_file", "ca_file", "store", "as_json", "help")
"""The options that most commands share. The CLI reference describes them only once."""
DIRECTORIES: Final = (("db schema", "--data-dir"), ("ca show", "--ca-dir"), ("mp rotate", "--mp-dir"))
"""Options for directories that many commands share, each with a command that has it. They are described once too."""


def _table(head: str, rows: Iterator[str]) -> str:
    columns = head.count("|") - 1
    return "\n".join((head, "|" + " --- |" * columns, *rows)) + "\n"


def configuration() -> str:
    """All keys of `shoald`."""

    def shown(key: Key) -> str:
        value: Any = key.default
        if value in (None, (), {}):
            return ""
        return f"`{','.join(map(str, value)) if isinstance(value, tuple) else value}`"

    return _table(
        "| TOML key | default | option | what it sets |",
        (
            f"| `{key.path}` | {shown(key)} | {f'`{key.option}`' if key.option else ''} | {key.doc} |"
            for key in CONFIGURATION
        ),
    )


def levels() -> str:
    """What each feature level changes. Only `shoal cluster confirm` also says what the rule was before."""
    return _table(
        "| level | what changes |",
        (
            f"| {level} | {change.partition(' Before, ')[0]} |"
            for level, changes in CHANGES.items()
            for change in changes
        ),
    )


def metrics() -> str:
    """All metrics."""
    return _table(
        "| metric | type | what it counts |",
        (f"| `shoal_{name}` | {metric.kind} | {metric.doc} |" for name, metric in ALL_METRICS.items()),
    )


def problems() -> str:
    """All error codes with their HTTP status."""
    kinds = {
        kind.code: kind
        for _, kind in inspect.getmembers(errors, inspect.isclass)
        if "code" in vars(kind) and kind is not errors.ShoalError
    }

    def meaning(code: str) -> str:
        return (inspect.getdoc(kinds[code]) or "").partition("\n\n")[0].replace("\n", " ")

    return _table(
        "| code | status | means |",
        (f"| `{code}` | {status} | {meaning(code)} |" for code, status in sorted(STATUS.items())),
    )


def commands() -> str:
    """A table of all commands, followed by each command with its options."""
    context = click.Context(cli)
    made = {name: cli.get_command(context, name) for name in sorted(COMMANDS)}
    index = _table(
        "| command | what it does |",
        (
            f"| [`shoal {name}`](#shoal-{name}) | {command.get_short_help_str(200)} |"
            for name, command in made.items()
            if command
        ),
    )
    return f"{index}\n" + "\n".join(
        part for name in sorted(COMMANDS) for part in _command(cli, name, "shoal")
    )


def shared_options() -> str:
    """Options that most commands take."""
    return _options(row for option, row in _option_rows(_find("read")) if option.name in SHARED)


def directory_options() -> str:
    """Options for directories that many commands take."""
    return _options(_directory_rows())


def _directory_rows() -> list[str]:
    return [
        row
        for path, spelt in DIRECTORIES
        for option, row in _option_rows(_find(path))
        if spelt in option.opts
    ]


def _find(path: str) -> click.Command:
    command: click.Command | None = cli
    for name in path.split():
        assert isinstance(command, click.Group)
        command = command.get_command(click.Context(command), name)
    assert command is not None
    return command


def _command(group: click.Group, name: str, path: str) -> Iterator[str]:
    context = click.Context(group)
    command = group.get_command(context, name)
    assert command is not None
    if command.hidden:
        return
    path = f"{path} {name}"
    yield f"{'#' * (1 + path.count(' '))} {path}\n"
    own = click.Context(command, info_name=path)
    if any(isinstance(param, click.Argument) for param in command.params):  # Else the heading says it all.
        yield f"`{path} {' '.join(command.collect_usage_pieces(own))}`\n"
    yield _paragraphs(command.help or "")
    rows = {row: option for option, row in _option_rows(command) if option.name not in SHARED}
    directories = [rows.pop(row).opts[0] for row in _directory_rows() if row in rows]
    if rows:
        yield _options(rows)
    for spelt in directories:
        yield f"It takes [`{spelt}`](#directories).\n"
    if command.epilog and command.epilog.partition(":")[2].split() != path.split():  # Not just its name.
        yield f"```text\n{inspect.cleandoc(command.epilog.replace(chr(8), '')).strip()}\n```\n"
    if isinstance(command, click.Group):
        for each in command.list_commands(own):
            yield from _command(command, each, path)


def _paragraphs(text: str) -> str:
    paragraphs = re.split(r"\n\s*\n", inspect.cleandoc(text.partition("\f")[0]))
    shown = []
    for paragraph in paragraphs:
        if paragraph.lstrip().startswith("\b"):  # Click's marker for text that must not be rewrapped.
            shown.append(f"```text\n{paragraph.replace(chr(8), '').strip(chr(10))}\n```")
        else:
            shown.append(" ".join(paragraph.split()))
    return "\n\n".join(shown) + "\n"


def _option_rows(command: click.Command) -> Iterator[tuple[click.Option, str]]:
    """Each option that the command's help shows, with its row in a table."""
    context = click.Context(command)
    for param in command.params:
        record = param.get_help_record(context)
        if record is not None and isinstance(param, click.Option):
            spelt, description = (" ".join(part.split()).replace("|", "\\|") for part in record)
            yield param, f"| `{spelt}` | {description} |"


def _options(rows: Iterable[str]) -> str:
    return _table("| option | what it does |", iter(rows))


SECTIONS: Final[dict[tuple[str, str], Callable[[], str]]] = {
    ("reference/configuration.md", "configuration"): configuration,
    ("reference/feature-levels.md", "levels"): levels,
    ("reference/monitoring.md", "metrics"): metrics,
    ("reference/cards.md", "layout"): lambda: manual_table(card_layout()),
    ("reference/http.md", "errors"): problems,
    ("reference/cli.md", "shared options"): shared_options,
    ("reference/cli.md", "directory options"): directory_options,
    ("reference/cli.md", "commands"): commands,
    **{("reference/python.md", name): part for name, part in python_reference.PARTS.items()},
}
"""Maps (page, section name) to the function that generates that section of the manual."""


def parts(page: str, name: str) -> tuple[str, str, str]:
    """Split a page into the text before the generated part `name`, the part itself, and the text after it."""
    begin, end = f"<!-- {name}: begin -->\n", f"<!-- {name}: end -->"
    before, found, rest = (DOCS / page).read_text("utf-8").partition(begin)
    assert found, f"{page} has no part {name!r}"
    part, found, after = rest.partition(end)
    assert found, f"{page}: the part {name!r} has no end"
    return before + begin, part, end + after


def main() -> None:
    """Regenerate all parts."""
    for (page, name), generate in SECTIONS.items():
        before, _, after = parts(page, name)
        (DOCS / page).write_text(before + generate() + after, "utf-8")


if __name__ == "__main__":
    main()
