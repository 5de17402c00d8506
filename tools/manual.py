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
from shoal.firmware.layout import Layout
from shoal.http.protocol.problems import STATUS
from shoal.observe.metrics import METRICS, merged
from shoal.server.features import FEATURES
from shoal_host.group import COMMANDS
from shoal_host.group import main as cli
from shoal_host.image.sources import card_layout
from shoal_host.terminal.exits import ERROR, exit_code
from tools import python_reference

ALL_METRICS: Final = merged(METRICS, *(feature.metrics for feature in FEATURES))
DOCS: Final = Path(__file__).parents[1] / "docs"
SHARED: Final = ("url", "token", "token_file", "ca_file", "store", "as_json", "help")
"""The options that most commands share. The CLI reference describes them only once."""
DIRECTORIES: Final = (("db schema", "--data-dir"), ("ca show", "--ca-dir"), ("mp rotate", "--mp-dir"))
"""Options for directories that many commands share, each with a command that has it. They are described once too."""
BRIEF_WORDS: Final = 12
"""An option of up to this many words is repeated under each command that has it, because a link would be as long."""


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


def card_table(layout: Layout) -> str:
    """Return the card's layout as a Markdown table."""
    rows = ["| name | partition | starts at | size | holds |", "| --- | --- | --- | --- | --- |"]
    rows += [
        f"| `{name}` | | {block.start_mib} MiB | {block.size_kib} KiB | {block.holds} |"
        for name, block in layout.blocks.items()
    ]
    rows += [
        f"| `{name}` | {part.number}, {part.filesystem} | {part.start_mib} MiB | {part.size_mib} MiB | {part.holds} |"
        for name, part in layout.partitions.items()
    ]
    return "\n".join([*rows, ""])


def metrics() -> str:
    """All metrics."""
    return _table(
        "| metric | type | what it counts |",
        (f"| `shoal_{name}` | {metric.kind} | {metric.doc} |" for name, metric in ALL_METRICS.items()),
    )


def problems() -> str:
    """The error codes of each HTTP status."""

    def codes(status: int) -> str:
        return ", ".join(f"[`{code}`](errors.md#{code})" for code in sorted(STATUS) if STATUS[code] == status)

    return _table(
        "| status | codes |", (f"| {each} | {codes(each)} |" for each in sorted({*STATUS.values()}))
    )


def exit_codes() -> str:
    """The error codes of each exit code but the general one."""
    kinds = (
        each
        for each in vars(errors).values()
        if isinstance(each, type) and issubclass(each, errors.ShoalError)
    )
    exits = {kind.code: exit_code(kind.__new__(kind)) for kind in kinds}

    def codes(number: int) -> str:
        return ", ".join(f"`{code}`" for code in sorted(exits) if exits[code] == number)

    return _table(
        "| exit code | errors |",
        (f"| {each} | {codes(each)} |" for each in sorted({*exits.values()} - {ERROR})),
    )


def commands() -> str:
    """Links to all commands, followed by each command with its examples and options."""
    index = " · ".join(f"[{name}](#shoal-{name})" for name in sorted(COMMANDS))
    described: dict[str, str] = {}
    return f"{index}\n\n" + "\n".join(
        part for name in sorted(COMMANDS) for part in _command(cli, name, "shoal", described)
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


def _command(group: click.Group, name: str, path: str, described: dict[str, str]) -> Iterator[str]:
    """The section of a command. `described` maps the options of earlier sections to their commands, and is extended."""
    context = click.Context(group)
    command = group.get_command(context, name)
    assert command is not None
    if command.hidden:
        return
    path = f"{path} {name}"
    yield f"{'#' * (1 + path.count(' '))} {path}\n"
    own = click.Context(command, info_name=path)
    arguments = [piece for piece in command.collect_usage_pieces(own) if piece != command.options_metavar]
    if any(isinstance(param, click.Argument) for param in command.params):  # Else the heading says it all.
        yield f"`{path} {' '.join(arguments)}`\n"
    yield _paragraphs(command.help or "")
    if command.epilog:
        yield _examples(command.epilog)
    if rows := list(_own_rows(command, path, described)):
        yield _options(rows)
    if isinstance(command, click.Group):
        for each in command.list_commands(own):
            yield from _command(command, each, path, described)


def _own_rows(command: click.Command, path: str, described: dict[str, str]) -> Iterator[str]:
    """The options of a command. Those that the page has already described are only named, with a link."""
    directories = _directory_rows()
    elsewhere: dict[str, list[str]] = {}
    for option, row in _option_rows(command):
        if option.name in SHARED:
            continue
        if row in directories:
            place = "see [Directories](#directories)"
        elif len(row.split()) > BRIEF_WORDS and (first := described.setdefault(row, path)) != path:
            place = f"as for [`{first}`](#{first.replace(' ', '-')})"
        else:
            yield row
            continue
        elsewhere.setdefault(place, []).append(f"`{option.opts[-1]}`")
    yield from (f"- {', '.join(names)}: {place}" for place, names in elsewhere.items())


def _examples(epilog: str) -> str:
    """The command lines of an epilog, which are those that `examples` has indented."""
    lines = re.findall(r"^  (.*)", epilog, re.MULTILINE)
    return "\n".join(("```text", *lines, "```\n"))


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
    """Each option that the command's help shows, with its item in a list."""
    context = click.Context(command)
    for param in command.params:
        record = param.get_help_record(context)
        if record is not None and isinstance(param, click.Option):
            spelt, description = (" ".join(part.split()) for part in record)
            yield param, f"- `{spelt.removesuffix(' RANGE')}`: {description}"


def _options(rows: Iterable[str]) -> str:
    return "".join(f"{row}\n" for row in rows)


SECTIONS: Final[dict[tuple[str, str], Callable[[], str]]] = {
    ("reference/configuration.md", "configuration"): configuration,
    ("reference/monitoring.md", "metrics"): metrics,
    ("design/firmware.md", "layout"): lambda: card_table(card_layout()),
    ("reference/http.md", "errors"): problems,
    ("reference/cli.md", "exit codes"): exit_codes,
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
