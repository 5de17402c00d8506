"""`shoal input` and `shoal output`: store what other systems send, and send events to other systems."""

# The parameter `target` is the node and the store that a command addresses. In messages and help, "the target" is an
# output's destination.

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click
import msgspec
from click.core import ParameterSource

from shoal.base.amounts import format_duration
from shoal.base.text import counted
from shoal.errors import NotFound
from shoal.features.connectors.advice import lets_publishers_choose, warnings_about
from shoal.features.connectors.definitions import (
    DEFINITIONS,
    DISCOVERED,
    MAX_GATHER_MS,
    MAX_HOLD_MS,
    Definition,
    InputDefinition,
    Kind,
    OutputDefinition,
    destination,
    server_of,
    with_own_topics,
    with_split,
)
from shoal.model.machine.subscriptions import OUTPUT_PREFIX
from shoal.outbound.urls import hide_secrets
from shoal_host.arguments.amounts import Duration, Size
from shoal_host.arguments.changes import Change, change_options, read_change
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.commands.consumers.subscription import parked, replay, skip
from shoal_host.terminal.exits import ERROR, exiting_with, one_line
from shoal_host.terminal.output import note, print_json, print_result, print_table
from shoal_host.terminal.risks import warn, warn_and_ask

if TYPE_CHECKING:
    from shoal.client.connectors import RemoteConnectors
    from shoal.features.connectors.views import Discovered, Input, Output

T = TypeVar("T")

URL_VARIABLE: Final = "SHOAL_CONNECTOR_URL"
_WITHOUT_PREFIX: Final = (
    "note: without a prefix, these streams will merge with the target's own streams of the same name. "
    "Each further site needs its own prefix, such as --prefix barn/"
)
_START_POLLS: Final = 15
_DISCOVERY_S: Final = 15
_COUNTS: Final = {"input": ("skipped", "lost"), "output": ("lag", "parked", "lost")}

_name = click.argument("name", metavar="NAME", type=NAME)
_address = click.argument("address", metavar="[URL]", required=False, envvar=URL_VARIABLE)
_yes = partial(click.option, "--yes", is_flag=True)
_MOVES: Final = f"{URL_VARIABLE} moves NAME to another address"


@click.group("input")
def input_() -> None:
    """Store the messages of an MQTT broker as events."""


@click.group()
def output() -> None:
    """Send events to PostgreSQL, InfluxDB, MQTT or another shoal."""


@input_.command(
    "set",
    epilog=examples(
        "shoal input set home mqtt://broker.local --discover",
        "shoal input set home mqtt://broker.local --topic 'zigbee2mqtt/+'",
        "shoal input set plugs mqtt://broker.local --topic 'tele/+/SENSOR' --time-field Time --time-zone Europe/Berlin",
        "shoal input set lab mqtt://broker.local --topic iotgateway --stream-template 'lab/{data.values.*.id}'",
        "shoal input set plugs --gather 1s --unset time-zone",
    ),
)
@_name
@_address
@click.option(
    "--discover",
    is_flag=True,
    help="Find the sensors of Home Assistant's discovery, Zigbee2MQTT, Tasmota and Shelly, and store their topics.",
)
@click.option(
    "--topic",
    "topics",
    metavar="FILTER",
    type=NAME,
    multiple=True,
    help="Topic to store, with + and # as wildcards; may be repeated.",
)
@click.option(
    "--exclude", metavar="FILTER", type=NAME, multiple=True, help="Topic to leave out; may be repeated."
)
@click.option(
    "--stream-template",
    "stream_template",
    metavar="TEMPLATE",
    type=NAME,
    help="Stream id, with {name}, {topic}, {1}, {2}... for the topic's levels, and {data.FIELD} for a field of "
    "the message. A * in FIELD makes one event of each item of that list. Default: {name}/{topic}.",
)
@click.option(
    "--type-template",
    "type_template",
    metavar="TEMPLATE",
    type=NAME,
    help="Event type, as a template like that of --stream-template, but with fields only if a list is split. "
    "Default: message.",
)
@click.option(
    "--time-field",
    metavar="FIELD",
    type=NAME,
    help="Field that holds the event's time, such as params.ts or values.*.t.",
)
@click.option(
    "--time-zone",
    metavar="ZONE",
    type=NAME,
    help="Time zone for times that specify none, such as Europe/Berlin or +01:00.",
)
@click.option(
    "--max-message-bytes",
    type=Size(),
    help="Discard messages larger than this, and count them as lost. Default: 262144.",
)
@click.option(
    "--gather",
    "gather_ms",
    type=Duration("duration", 0, MAX_GATHER_MS),
    help="Let messages wait up to this time, such as 1s, to share a write to the card. Default: off.",
)
@change_options("exclude")
@_yes(help=f"Do not ask if the stream template lets publishers choose any stream, or if {_MOVES}.")
@target_options
def set_input(target: Target, name: str, **options: Any) -> None:
    """Create the input NAME, or change the options that you name.

    An existing input keeps its other options, and its URL if you give none. --topic and --exclude each replace their
    whole list.

    URL is `mqtt(s)://USER:PASSWORD@HOST:PORT`. To keep a password out of `ps` and the shell's history, leave URL out
    and set SHOAL_CONNECTOR_URL. If the broker cannot be reached, the command warns, and the node keeps trying.
    """
    _set("input", target, name, **options)


@output.command(
    "set",
    epilog=examples(
        "shoal output set central postgresql://shoal@db.local/home --stream 'home/*'",
        "shoal output set central shoal+https://TOKEN@central.example --prefix barn/ --exclude 'board-*'",
        "shoal output set live mqtt://broker.local --from now",
        "shoal output set central --retention-hold-max 90d",
        "shoal output set central --unset stream",
    ),
)
@_name
@_address
@click.option(
    "--stream", "stream_pattern", type=NAME, help="Send only this stream, or a pattern with * and ?."
)
@click.option(
    "--exclude", metavar="PATTERN", type=NAME, multiple=True, help="Streams to leave out; may be repeated."
)
@click.option(
    "--from",
    "start",
    type=click.Choice(["beginning", "now"]),
    help="Where to start; waiting events are never skipped. Default: beginning. A new prefix needs this option.",
)
@click.option("--prefix", type=NAME, help="Prefix each stream id with this text at the destination.")
@click.option(
    "--merge",
    is_flag=True,
    help="For another shoal: use the prefix although another store has sent under it, such as a dead card.",
)
@click.option("--table", type=NAME, help="For PostgreSQL: the table. Default: shoal_events.")
@click.option(
    "--retention-hold-max",
    "retention_hold_max_ms",
    type=Duration("duration", 1, MAX_HOLD_MS),
    help="Let retention remove unsent and parked events that have waited this long, such as 90d. Default: no limit.",
)
@change_options("stream")
@_yes(help=f"Do not ask if {_MOVES}.")
@target_options
def set_output(target: Target, name: str, **options: Any) -> None:
    """Create the output NAME, or change the options that you name.

    An existing output keeps its other options, and its URL if you give none. --exclude replaces its whole list.

    URL is `postgresql://USER:PASSWORD@HOST/DATABASE`, `shoal+http(s)://TOKEN@HOST:PORT`,
    `influxdb(s)://USER:PASSWORD@HOST/DATABASE`, `influxdb(s)://TOKEN@HOST?org=ORG&bucket=BUCKET`, or
    `mqtt(s)://USER:PASSWORD@HOST/TOPIC`.

    To keep a secret out of `ps` and the shell's history, leave URL out and set SHOAL_CONNECTOR_URL. If the target
    cannot be reached, the command warns, and the node keeps trying.
    """
    _set("output", target, name, **options)


def _set(
    kind: Kind,
    target: Target,
    name: str,
    *,
    address: str | None,
    unset: tuple[str, ...],
    replaces: bool,
    yes: bool,
    as_json: bool,
    **options: Any,
) -> None:
    if "://" in name:
        raise click.UsageError(f"give a name before the URL: shoal {kind} set NAME URL")
    change = read_change(options, unset, replaces=replaces)
    # Click ignores an empty variable, but a script that has failed to fetch a new secret must not seem to succeed.
    if (os.environ.get(URL_VARIABLE) if address is None else address) == "":
        raise click.UsageError(f"the URL is empty: give it after the name, or in {URL_VARIABLE}")
    if address is not None:
        server_of(address, kind)  # This only validates the URL.
    former = None if replaces else _find(kind, target, name)
    stored = {} if former is None else _options_of(former, change)
    # The listed URL has *** for its secret, which the node accepts only for the very same address.
    url = address or (former.url if former else None)
    if url is None:
        why = "--replace keeps no URL" if replaces else f"there is no {kind} {name!r} yet"
        raise click.UsageError(f"{why}: give the URL after the name, or in {URL_VARIABLE}")
    definition = _definition(kind, {"url": url, **change.applied_to(stored)})
    if former is not None and (change.given or change.unset):
        warn_and_ask([*_moves_by_variable(kind, former, url)], f"Move {name}?", yes=yes)
    if isinstance(definition, InputDefinition):
        warn_and_ask([*_opens_streams(target, name, definition)], f"Set {name} anyway?", yes=yes)
    with change.explaining(stored):
        made = _use(kind, target, lambda connectors: connectors.set(name, definition))
    print_result(made, f"{name}: {_describe(made)}", as_json=as_json)
    if not as_json and (typed := change.as_typed(_options_of(made, change))):
        click.echo(one_line(f"Its options: {typed}"))
    if made.status.last_change is not None and not as_json:
        print_result(made, made.status.last_change, as_json=False)
    failure = _use(kind, target, lambda connectors: connectors.test(name)).error
    warnings = warnings_about(with_split(definition))
    if isinstance(definition, OutputDefinition):
        warnings += (made if failure else _once_started(target, made)).status.warnings
        if definition.is_to_shoal and not definition.prefix:
            note(_WITHOUT_PREFIX)
    warn([*dict.fromkeys(warnings)])
    if failure is not None:
        warn([f"{name} is saved and keeps trying, but does not work yet: {failure}"])
    elif isinstance(definition, InputDefinition) and definition.discover:
        _report_discovery(target, name, as_json=as_json)


def _find(kind: Kind, target: Target, name: str) -> Input | Output | None:
    found = getattr(_use(kind, target, lambda connectors: connectors.list()), f"{kind}s")
    return next((each for each in found if each.name == name), None)


def _options_of(shown: Input | Output, change: Change) -> dict[str, Any]:
    """Return those of a connector's options that do not have their default."""
    values = msgspec.structs.asdict(with_own_topics(shown) if isinstance(shown, InputDefinition) else shown)
    defaults = {each.name: each.default for each in msgspec.structs.fields(shown)}
    defaults["start"] = (
        "beginning"  # If it were kept as an option, it would let a new prefix send everything again.
    )
    return {name: values[name] for name in change.spellings if values[name] != defaults[name]}


def _definition(kind: Kind, fields: dict[str, Any]) -> Definition:
    if kind == "input" and not fields.get("topics") and not fields.get("discover"):
        raise click.UsageError("add --discover to find the broker's sensors, or name topics with --topic")
    try:
        return msgspec.convert(fields, DEFINITIONS[kind])
    except msgspec.ValidationError as error:
        # For example, "Expected `str` - at `$.topics[0]`" becomes "Expected `str`" and "topics".
        problem, field = re.split(r" - at `\$\.|[`\[][^ ]*$", str(error))[:2]
        options = {each.name: each.opts[0] for each in click.get_current_context().command.params}
        raise click.BadParameter(problem, param_hint=options.get(field, "URL")) from error


def _moves_by_variable(kind: Kind, former: Input | Output, url: str) -> Iterator[str]:
    """Yield a warning if the variable has another address, since it may be left over from another connector."""
    is_typed = click.get_current_context().get_parameter_source("address") is ParameterSource.COMMANDLINE
    if not is_typed and destination(msgspec.structs.replace(former, url=url), kind) != destination(
        former, kind
    ):
        yield one_line(
            f"{URL_VARIABLE} would move {former.name} from {former.url} to {hide_secrets(url)}. "
            "To keep the address, unset that variable"
        )


def _opens_streams(target: Target, name: str, definition: InputDefinition) -> Iterator[str]:
    """Yield a warning if the stream template lets publishers choose any stream, unless the input has it already."""
    template = definition.stream_template
    if lets_publishers_choose(template) and template != getattr(
        _find("input", target, name), "stream_template", None
    ):
        yield one_line(
            f"the stream template {template} does not begin with fixed text, so whoever can publish to the broker can "
            f"write to any stream that fits it, also to those of your programs. {{name}}/{template} prevents that"
        )


def _once_started(target: Target, made: Output) -> Output:
    """Wait briefly until an output has connected to its destination, and return its listing."""
    # Only then can it warn that the destination has lost events, which it must send again.

    async def started(connectors: RemoteConnectors[Any]) -> Output:
        for _ in range(_START_POLLS):
            outputs = getattr(await connectors.list(), "outputs", ())
            found = next((each for each in outputs if each.name == made.name), made)
            if found.status.state != "starting":
                break
            await asyncio.sleep(0.1)
        return found

    return _use("output", target, started)


def _report_discovery(target: Target, name: str, *, as_json: bool) -> None:
    """If the input has `discover`, wait until it has read what the broker retains, and say what it found."""

    async def settled(connectors: RemoteConnectors[Any]) -> Input | None:
        for polls in range(_DISCOVERY_S * 4):
            inputs = getattr(await connectors.list(), "inputs", ())
            found = next((each for each in inputs if each.name == name and each.status.discovery), None)
            if found is None or found.status.discovery.settled or found.status.state == "failing":
                break
            if polls == 0 and not as_json:
                note("looking for sensors...")
            await asyncio.sleep(0.25)
        return found

    if (found := _use("input", target, settled)) is not None:
        if found.status.discovery is not None and not as_json:
            print_result(found, f"{name}: {_discovered(found.status.discovery)}", as_json=False)
        _note_problems("input", found)


def _discovered(found: Discovered) -> str:
    devices, topics = (
        f"{count} {word}{'s' * (count != 1)}"
        for count, word in ((found.devices, "device"), (found.topics, "topic"))
    )
    return f"found {devices} with {topics}{'' if found.settled else ' so far'}"


def _waiting_for(target: Target, name: str) -> int:
    """Return how many events an output has not sent, including the parked ones."""
    found = _find("output", target, name)
    return 0 if found is None else (found.status.lag or 0) + found.status.parked


def _describe(shown: Input | Output) -> str:
    if isinstance(shown, InputDefinition):
        gathering = f", gathered for {shown.gather_ms / 1000:g}s" if shown.gather_ms else ""
        # `DISCOVERED` is no real topic. A leader of 0.10.0 lists it in place of an empty list of topics.
        own = " ".join(each for each in shown.topics if each != DISCOVERED)
        topics = " and ".join(filter(None, [own, "discovered topics" if shown.discover else ""]))
        return f"{topics} from {shown.url}{gathering}"
    protocol = f" with {shown.status.protocol}" if shown.status.protocol else ""
    limit_ms = shown.retention_hold_max_ms
    hold = f", held for at most {format_duration(limit_ms)}" if limit_ms else ""
    but = f" except {' '.join(shown.exclude)}" if shown.exclude else ""
    return f"{shown.stream_pattern or 'all streams'}{but} to {shown.url}{protocol}{hold}"


def _use(kind: Kind, target: Target, use: Callable[[RemoteConnectors[Any]], Awaitable[T]]) -> T:
    return with_store(target, lambda store: use(getattr(store, f"{kind}s")))


def _print_list(kind: Kind, found: list[Input | Output]) -> None:
    rows = [
        (
            each.name,
            each.status.state,
            f"{each.status.rate_per_s:g}",
            *(getattr(each.status, count) for count in _COUNTS[kind]),
            _to_second(each.status.last_success_at),
            _describe(each),
        )
        for each in found
    ]
    print_table(("name", "state", "events/s", *_COUNTS[kind], "last success", "transfers"), rows)
    for each in found:
        if each.status.discovery is not None:
            note(f"{each.name} has {_discovered(each.status.discovery)}")
        if kind == "output" and each.status.skipped:
            note(
                f"{each.name} has had {counted(each.status.transferred, 'event')} stored since it last started, and "
                f"{each.status.skipped:,} skipped that its target already had"
            )
        _note_problems(kind, each)


def _note_problems(kind: Kind, each: Input | Output) -> None:
    status = each.status
    if status.last_error is not None:
        what = (
            "is failing"
            if status.state == "failing"
            else f"last failed at {_to_second(status.last_error_at)}"
        )
        note(one_line(f"{each.name} {what}: {status.last_error}"))
    for refusal in status.refusals:
        what = "had a problem with" if kind == "input" else "parked"
        note(one_line(f"{each.name} {what} {refusal.subject}: {refusal.reason}"))
    if status.is_behind:
        note(
            one_line(
                f"{each.name} has a target with events of this site that this store lacks: see `shoal status`"
            )
        )
    for warning in status.warnings:
        note(one_line(f"{each.name} warns: {warning}"))


def _to_second(time: str | None) -> str:
    return "never" if time is None else f"{time[:19]}Z"


def _add_shared_commands(group: click.Group, kind: Kind, example: str) -> None:
    def command(
        name: str, summary: str, arguments: str = ""
    ) -> Callable[[Callable[..., None]], click.Command]:
        return group.command(name, help=summary, epilog=examples(f"shoal {kind} {name}{arguments}"))

    @command("list", f"List the store's {kind}s with their state and errors.")
    @target_options
    def list_(target: Target, *, as_json: bool) -> None:
        found = _use(kind, target, lambda connectors: connectors.list())
        if as_json:
            print_json(found)
        else:
            _print_list(kind, getattr(found, f"{kind}s"))

    @command("test", f"Check the connection of the {kind} NAME.\n\nThe exit code is 1 if it fails.", example)
    @_name
    @target_options
    def test(target: Target, name: str, *, as_json: bool) -> None:
        result = _use(kind, target, lambda connectors: connectors.test(name))
        with exiting_with(0 if result.error is None else ERROR):
            print_result(result, f"{result.target}: {result.error or 'ok'}", as_json=as_json)
        if kind == "input" and result.error is None:
            _report_discovery(target, name, as_json=as_json)

    @command("remove", f"Remove the {kind} NAME. Transferred events remain.", example)
    @_name
    @target_options
    def remove(target: Target, name: str, *, as_json: bool) -> None:
        waiting = _waiting_for(target, name) if kind == "output" else 0
        _use(kind, target, lambda connectors: connectors.remove(name))
        if waiting:
            note(
                f"warning: {name} had not sent {waiting:,} of its events. They stay in the store, "
                "and a new output sends them only with --from beginning"
            )
        print_result({"name": name, "removed": True}, f"removed {name}", as_json=as_json)


def _add_parked_command(original: click.Command, summary: str) -> None:
    """Make the `shoal subscription` command `original` available under `shoal output` as well.

    This works because each output connector reads its events through a hidden subscription.
    """

    def run(name: str, **options: Any) -> None:
        try:
            click.get_current_context().invoke(original, name=OUTPUT_PREFIX + name, **options)
        except NotFound as error:
            if "subscription" not in error.facts:  # the store is missing
                raise
            raise NotFound(f"there is no output {name!r}: see `shoal output list`") from error

    output.add_command(
        click.Command(
            original.name,
            callback=run,
            params=original.params,
            help=summary,
            epilog=examples(f"shoal output {original.name} central"),
        )
    )


_add_shared_commands(input_, "input", " home")
_add_shared_commands(output, "output", " central")
_add_parked_command(parked, "List the events that the target of NAME refused.")
_add_parked_command(replay, "Send the parked events of NAME again.")
_add_parked_command(skip, "Give up the parked events of NAME. They stay in the store.")
