"""The root command group. It imports commands on demand, and turns their errors into exit codes."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import click

from shoal import __version__
from shoal.base.one_cluster import one_cluster
from shoal.base.portable.streams import is_broken_pipe
from shoal.errors import ShoalError
from shoal.system.durable import allowing_shares
from shoal_host.arguments.json_flag import expect_json, wants_json
from shoal_host.arguments.repeats import refuse_repeats
from shoal_host.terminal.exits import (
    CODES_HELP,
    INTERRUPTED,
    discard_stdout,
    one_line,
    report_error,
    report_system_error,
    report_usage_error,
)

COMMANDS: Final = {
    "aggregate": "events.aggregate:aggregate",
    "alarm": "sensors.alarm:alarm",
    "app": "firmware.app:app",
    "append": "start.append:append",
    "backup": "data.backup:backup",
    "bench": "development.bench:bench",
    "ca": "boards.ca:ca",
    "cluster": "boards.cluster:cluster",
    "completion": "development.completion:completion",
    "db": "data.db:db",
    "delete": "events.delete:delete",
    "device": "firmware.device:device",
    "discover": "boards.discover:discover",
    "doctor": "boards.doctor:doctor",
    "export": "data.export:export",
    "flash": "firmware.flash:flash",
    "image": "firmware.image:image",
    "import": "data.import_files:import_files",
    "input": "sensors.connectors:input_",
    "keys": "firmware.keys:keys",
    "lab": "development.lab:lab",
    "manual": "development.manual:manual",
    "mp": "firmware.mp.mp:mp",
    "ota": "firmware.ota:ota",
    "output": "sensors.connectors:output",
    "provision": "firmware.provision:provision",
    "qemu": "firmware.qemu:qemu",
    "query": "events.query:query",
    "read": "start.read:read",
    "restore": "data.restore:restore",
    "retention": "events.retention:retention",
    "salvage": "data.salvage:salvage",
    "scavenge": "events.scavenge:scavenge",
    "series": "events.series:series",
    "service": "boards.service:service",
    "site": "sensors.site:site",
    "snapshot": "events.snapshot:snapshot",
    "status": "start.status:status",
    "streams": "events.streams:streams",
    "subscribe": "consumers.subscribe:subscribe",
    "subscription": "consumers.subscription:subscription",
    "tail": "start.tail:tail",
    "tokens": "boards.tokens:tokens",
    "trace": "events.trace:trace",
    "up": "start.up:up",
    "verify": "data.verify:verify",
}
"""Maps each command name to its `module:attribute`, relative to the package `shoal_host.commands`."""

_WRITE_USERS_FILES: Final = frozenset(
    {"ca", "export", "flash", "image", "keys", "mp", "ota", "provision", "qemu"}
)
"""The commands that may write to a network share.

This is safe because they write only the user's files: they never run a node or write to its data directory.
"""

SECTIONS: Final = {
    "Start here": {
        "up": "Start a node, or a cluster, on this machine.",
        "append": "Append events to a stream.",
        "read": "Show the events of a stream.",
        "tail": "Show the latest events, and new ones until Ctrl-C.",
        "status": "Show the state of a node, and what needs attention.",
    },
    "Sensors, alarms and other systems": {
        "input": "Store the messages of an MQTT broker as events.",
        "alarm": "Be notified when a value or a node needs attention.",
        "output": "Send events to PostgreSQL, InfluxDB, MQTT or another shoal.",
        "site": "See whether this store has all events of its sites.",
    },
    "Events": {
        "query": "Find events of all streams by type, tag or time.",
        "trace": "Show what caused an event, and what it caused.",
        "aggregate": "Fold the events of a stream into one state.",
        "series": "Print a field's minimum, maximum and mean over time.",
        "streams": "List the streams.",
        "snapshot": "Save, show and delete snapshots of a stream.",
        "delete": "Delete a stream.",
        "scavenge": "Remove old events once, to free disk space.",
        "retention": "Remove old events automatically.",
    },
    "Consumers": {
        "subscribe": "Process events one after the other, and acknowledge them.",
        "subscription": "List, watch, change and reset subscriptions.",
    },
    "Boards": {
        "service": "Run a node on this machine as a systemd service.",
        "discover": "Find boards in the network.",
        "doctor": "Find out why a node or a cluster does not work.",
        "cluster": "Show a cluster, add and remove nodes, set the time.",
        "tokens": "Make, list and revoke access tokens of clients.",
        "ca": "Make and renew the keys of a cluster's nodes.",
    },
    "Firmware": {
        "image": "Build and inspect card images and update bundles.",
        "keys": "Make and rotate the keys that sign updates.",
        "flash": "Write an image to SD cards.",
        "provision": "Give a card its name, network settings and keys.",
        "qemu": "Boot the image of a card in an emulator.",
        "device": "Show a board's state and logs; restart or salvage it.",
        "ota": "Update the firmware of boards over the network.",
        "app": "Run your own program on a board.",
        "mp": "Set up and update microcontrollers.",
    },
    "Data": {
        "backup": "Back up a node or cluster, once or regularly.",
        "restore": "Restore backups to a directory, a card or a service.",
        "export": "Write events to a file: JSON Lines, CSV or Parquet.",
        "import": "Store the events of exports and archives.",
        "verify": "Check every byte of a node, a backup or an export.",
        "salvage": "Copy what can still be read out of a damaged node.",
        "db": "Query the SQLite files of a node.",
    },
    "Development": {
        "bench": "Measure how fast shoal is on this machine.",
        "lab": "Test a cluster under faults, or your own boards.",
        "completion": "Complete commands with the Tab key.",
        "manual": "Read the manual, without a network.",
    },
}
"""The commands and summaries that `shoal --help` lists. They are kept here so that help imports no command module."""

_ARGUMENTS: Final = "shoal.arguments"


class Shoal(click.Group):
    """The `shoal` command. All errors, including those of parsing, are handled by `_handling_errors`."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - Click's signature
        return sorted(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        if cmd_name not in COMMANDS:
            return None
        module, _, name = COMMANDS[cmd_name].partition(":")
        command: click.Command = getattr(importlib.import_module(f"shoal_host.commands.{module}"), name)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        try:
            name, command, rest = super().resolve_command(ctx, args)
        except click.NoSuchCommand as error:  # Click suggests only commands that are imported already
            raise click.NoSuchCommand(error.command_name, possibilities=COMMANDS, ctx=ctx) from None
        if command is not None and not ctx.resilient_parsing:
            refuse_repeats(command, name, rest, ctx)
        if name in _WRITE_USERS_FILES:
            ctx.with_resource(allowing_shares())
        return name, command, rest

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        for title, commands in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([*commands.items()])

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        expect_json(ctx, args)
        ctx.meta[_ARGUMENTS] = tuple(args)
        with _handling_errors(ctx):
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        with _handling_errors(ctx), one_cluster():
            result = super().invoke(ctx)
            sys.stdout.flush()
            return result


@contextmanager
def _handling_errors(ctx: click.Context) -> Iterator[None]:
    """Print any error as one line or one JSON document, and exit with the error's exit code."""
    try:
        yield
    except ShoalError as error:
        ctx.exit(report_error(error, as_json=wants_json(ctx)))
    except click.ClickException as error:
        ctx.exit(report_usage_error(error, as_json=wants_json(ctx)))
    except UnicodeError:
        wrong = [each for each in ctx.meta[_ARGUMENTS] if not _is_utf8(each)]
        if not wrong:
            raise
        advice = f"{one_line(wrong[0])} is not UTF-8: type it in a terminal that uses UTF-8"
        ctx.exit(report_usage_error(click.UsageError(advice, ctx), as_json=wants_json(ctx)))
    except OSError as error:
        if is_broken_pipe(error):
            discard_stdout()  # the reader of the pipe, such as `head`, has exited
            ctx.exit(0)
        ctx.exit(report_system_error(error, as_json=wants_json(ctx)))
    except (KeyboardInterrupt, click.Abort):
        ctx.exit(INTERRUPTED)


def _is_utf8(argument: str) -> bool:
    """Return whether a command-line argument was valid UTF-8. Python decodes invalid bytes to lone surrogates."""
    return not any("\ud800" <= char <= "\udfff" for char in argument)


@click.group(
    cls=Shoal,
    epilog=CODES_HELP,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(__version__)
def main() -> None:
    """Work with shoal, an event store for small boards.

    Commands talk to the node at --url or SHOAL_URL (default: http://127.0.0.1:4589), with the
    access token in SHOAL_TOKEN. `shoal COMMAND --help` shows options and examples, and `shoal manual`
    has the guides.
    """
