"""`shoal alarm`: manages alarms, which send notifications when something is wrong."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from datetime import datetime
from math import isfinite
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import click
import msgspec
from click.core import ParameterSource

from shoal.base.amounts import format_duration
from shoal.base.findings import command
from shoal.base.text import counted, first_few
from shoal.features.alarms.rules import (
    LONGEST_MUTE_MS,
    MAX_TARGETS,
    MAX_TYPES,
    NOBODY,
    SHORTEST_REMINDER_MS,
    TEXT_CHARACTERS,
    URL_CHARACTERS,
    AlarmRule,
)
from shoal.features.alarms.views import Sensors
from shoal_host.arguments.amounts import Duration
from shoal_host.arguments.changes import Change, change_options, read_change
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.arguments.selection import type_option
from shoal_host.terminal.exits import ERROR, exiting_with, one_line
from shoal_host.terminal.output import note, print_json, print_result, print_table

if TYPE_CHECKING:
    from shoal.client.alarms import RemoteAlarms
    from shoal.client.remote import RemoteStore
    from shoal.features.alarms.views import Alarm

T = TypeVar("T")

_NAMED_SENSORS: Final = 20
_URL_LIMITS: Final = f"at most {MAX_TARGETS} URLs of {URL_CHARACTERS} characters"
_OPTIONS: Final[dict[str, tuple[set[str], set[str]]]] = {
    "silent": ({"stream", "for"}, {"type"}),
    "value": ({"field"}, {"stream", "type", "above", "below", "equals", "for"}),
    "unchanged": ({"field", "for"}, {"stream", "type"}),
    "disk": ({"above"}, {"for"}),
    "lag": ({"subscription", "above"}, {"for"}),
    "away": (set(), {"for"}),
    "problem": (set(), {"warnings", "for", "heartbeat"}),
}
"""Maps each kind of alarm condition to its required options and its optional options."""
_CONDITION: Final = (
    "kind",
    "stream",
    "types",
    "field",
    "subscription",
    "above",
    "below",
    "equals",
    "warnings",
)
"""The parameters that are given whole."""


@click.group()
def alarm() -> None:
    """Set up notifications for when a problem starts and ends.

    Notifications are sent by webhook, MQTT or e-mail.
    """


@alarm.command(
    "set",
    epilog=examples(
        "shoal alarm set trouble problem --warnings --for 5m",
        "shoal alarm set quiet silent --stream 'board-*' --for 10m",
        "shoal alarm set hot value --field celsius --above 30 --remind 1d",
        "shoal alarm set leak value --field state --equals ON",
        "shoal alarm set frozen unchanged --stream 'freezer-*' --field celsius --for 1h",
        "shoal alarm set full disk --above 90 --notify https://example.org/hook",
        "shoal alarm set slow lag --subscription mail --above 1000 --for 5m",
        "shoal alarm set down away --for 1m --notify mqtt://broker.example/alarms",
        "shoal alarm set hot --for 10m --unset remind",
    ),
)
@click.argument("name", metavar="NAME", type=NAME)
@click.argument("kind", metavar="[KIND]", required=False, type=click.Choice(list(_OPTIONS)))
@click.option("--stream", type=NAME, help="A stream, or a pattern with * and ?.")
@type_option
@click.option("--field", type=NAME, help="Path to the value in an event's data: a.b or /a/b.")
@click.option("--subscription", type=NAME, help="Name of the subscription, or of an output connector.")
@click.option("--above", type=float, help="Fire above this value, percentage or number of events.")
@click.option("--below", type=float, help="Fire below this value.")
@click.option(
    "--equals", metavar="TEXT", help="Fire when the value is exactly this text, or its tile shows this word."
)
@click.option("--warnings", is_flag=True, help="Fire for warnings too, and not only for critical problems.")
@click.option(
    "--for",
    type=Duration(),
    help="How long the condition must hold: 30s, 10m, 2h.",
)
@click.option(
    "--remind",
    type=Duration(),
    help="Repeat the notification at this interval while the alarm fires: 4h, 1d. By default nothing repeats.",
)
@click.option(
    "--notify",
    multiple=True,
    metavar="URL",
    envvar="SHOAL_NOTIFY",
    show_envvar=True,
    help="URL to notify in place of the default targets, or `none` or `default`; may be repeated. Other users can "
    "see options with `ps`, so prefer the environment for a URL with a secret.",
)
@click.option(
    "--heartbeat",
    metavar="URL",
    envvar="SHOAL_HEARTBEAT",
    show_envvar=True,
    help="For `problem`: a URL to request every minute, so that a service such as Healthchecks reports a dead board.",
)
@change_options("remind")
@target_options
def set_(
    target: Target, name: str, *, unset: tuple[str, ...], replaces: bool, as_json: bool, **options: Any
) -> None:
    """Create the alarm NAME, or change the options that you name.

    An existing alarm keeps --for, --remind, --notify and --heartbeat unless you name them. KIND and the other options
    are its condition: give that whole, or leave it out to keep it.

    KIND says when it fires. `silent`: a --stream gets no event, or none of a --type. `value`: a --field of events is
    --above or --below a number, or --equals a text. `unchanged`: a --field keeps one value --for that long. `disk`: a
    board's disk is fuller than --above percent. `lag`: a --subscription is more than --above events behind. `away`: a
    member of the cluster does not respond. `problem`: a node finds a critical problem, as `shoal status` shows them.

    A URL to notify is `http(s)://HOST/PATH`, `mqtt(s)://USER:PASSWORD@HOST/TOPIC`, or
    `smtp(s)://USER:PASSWORD@HOST:PORT?from=ADDRESS&to=ADDRESS`. An alarm without --notify uses the default targets
    of `shoal alarm notify`.
    """
    change = read_change(options, unset, replaces=replaces)

    async def save(alarms: RemoteAlarms) -> Alarm:
        return await alarms.set(name, _changed_rule(name, await _find(alarms, name), change))

    made = _with_alarms(target, save)
    if as_json:
        print_json(made)
        return
    click.echo(one_line(f"{name}: {_described(made)}"))
    for each in _mutes(made):
        note(one_line(f"{name} is {each}"))
    if made.sensors:
        click.echo(one_line(f"It watches {_watched(made.sensors)}"))
    if made.warning is not None:
        note(one_line(f"warning: {name}: {made.warning}"))
    if made.heartbeat:
        note(one_line(f"{made.heartbeat} gets a heartbeat every minute: `shoal alarm test` tries it"))
    if made.notify or made.default_targets:
        click.echo(one_line(f"{name} notifies {_told(made)}"))
    else:
        note(f"nobody is notified: {_how_to_notify(target)}")


async def _find(alarms: RemoteAlarms, name: str) -> Alarm | None:
    return next((each for each in (await alarms.list()).alarms if each.name == name), None)


def _how_to_notify(target: Target) -> str:
    return f"set default targets with {command(target.store, 'alarm', 'notify', 'URL')}, or use --notify URL"


def _options_of(shown: Alarm) -> dict[str, Any]:
    """Return the options that an alarm has. The node knows which secrets the *** in its URLs stand for."""
    others = {
        "for": shown.for_ms,
        "remind": shown.remind_ms,
        "notify": shown.notify,
        "heartbeat": shown.heartbeat,
    }
    condition: dict[str, Any] = msgspec.to_builtins(shown.condition)
    return condition | {option: value for option, value in others.items() if value}


def _changed_rule(name: str, former: Alarm | None, change: Change) -> AlarmRule:
    stored = _options_of(former) if former else {}
    options = change.applied_to(stored, whole=_CONDITION)
    if former is None and "kind" not in options:
        raise click.UsageError(f"there is no alarm {name!r} yet: give its KIND, one of {', '.join(_OPTIONS)}")
    if former and ("kind" not in options or _OPTIONS[options["kind"]][0] - {"for", *options}):
        condition = {option: value for option, value in stored.items() if option in _CONDITION}
        words = f"{stored['kind']} {change.as_typed(condition)}".rstrip()
        raise click.UsageError(
            one_line(
                f"give the whole condition, with its KIND and the options that this needs. So far it is: {words}"
            )
        )
    if options["kind"] != "problem" and "heartbeat" in options:
        # SHOAL_HEARTBEAT must not make the command fail for the kinds that take no heartbeat.
        if click.get_current_context().get_parameter_source("heartbeat") is ParameterSource.ENVIRONMENT:
            del options["heartbeat"]
        if "heartbeat" in stored and not change.replaces and "heartbeat" not in change.unset:
            raise click.UsageError(
                f"{name} has a heartbeat, which needs the kind problem: add --unset heartbeat"
            )
    return _rule(options)


def _rule(options: dict[str, Any]) -> AlarmRule:
    # The options are named as in `_OPTIONS`.
    given = {"type" if option == "types" else option: value for option, value in options.items()}
    kind = given.pop("kind")
    notify = given.pop("notify", ())
    if "default" in notify and len(notify) > 1:
        raise click.UsageError("--notify default cannot be combined with other targets")
    remind_ms = given.pop("remind", None)
    if remind_ms is not None and remind_ms < SHORTEST_REMINDER_MS:
        raise click.UsageError(f"--remind takes at least {format_duration(SHORTEST_REMINDER_MS)}")
    required, optional = _OPTIONS[kind]
    if missing := required - given.keys():
        raise click.UsageError(f"an alarm of kind {kind} needs --{' and --'.join(sorted(missing))}")
    if surplus := given.keys() - required - optional:
        raise click.UsageError(f"an alarm of kind {kind} takes no --{' and no --'.join(sorted(surplus))}")
    if not all(isfinite(given.get(bound, 0)) for bound in ("above", "below")):
        raise click.UsageError("--above and --below take finite numbers")
    if len(given.get("equals", "")) > TEXT_CHARACTERS:
        raise click.UsageError(f"--equals takes at most {TEXT_CHARACTERS} characters")
    if types := given.pop("type", ()):
        if len(types) > MAX_TYPES:
            raise click.UsageError(f"pass --type at most {MAX_TYPES} times")
        given["types"] = types
    fields = {"heartbeat": given.pop("heartbeat")} if "heartbeat" in given else {}
    fields |= {"for_ms": given.pop("for", 0), "condition": {"kind": kind, **given}}
    fields |= {"notify": () if "default" in notify else notify, "remind_ms": remind_ms}
    try:
        return msgspec.convert(fields, AlarmRule, strict=False)
    except msgspec.ValidationError as error:
        if "$.heartbeat" in str(error):
            raise click.UsageError(f"--heartbeat takes at most {URL_CHARACTERS} characters") from error
        if "$.notify" in str(error):
            raise click.UsageError(f"--notify takes {_URL_LIMITS}") from error
        # The other options have passed their checks, which leaves --above of a `disk` or `lag` alarm.
        expected = "a percentage from 0 to less than 100" if kind == "disk" else "a whole number of events"
        raise click.UsageError(f"--above takes {expected}") from error


@alarm.command(
    "notify",
    epilog=examples(
        "shoal alarm notify https://example.org/hook", "shoal alarm notify", "shoal alarm notify --none"
    ),
)
@click.argument("urls", metavar="[URL]...", nargs=-1)
@click.option("--none", is_flag=True, help="Remove the default targets.")
@target_options
def notify_(target: Target, urls: tuple[str, ...], *, none: bool, as_json: bool) -> None:
    """Replace the default targets with these URLs, or list them.

    They serve every alarm that has no --notify of its own. A store without a `problem` alarm also gets one, `trouble`.

    Other users can see arguments with `ps`. With - in place of the URLs, they are read from standard input.
    To keep a target, repeat it as the list shows it.
    """
    if urls and none:
        raise click.UsageError("give either URLs or --none")
    if urls == ("-",):
        typed = click.prompt("URLs", hide_input=True, err=True) if sys.stdin.isatty() else sys.stdin.read()
        if not (urls := tuple(typed.split())):
            raise click.UsageError("standard input has no URL")
    if len(urls) > MAX_TARGETS or any(len(url) > URL_CHARACTERS for url in urls):
        raise click.UsageError(f"give {_URL_LIMITS}")
    found = _with_alarms(
        target, lambda alarms: alarms.set_default_targets(urls) if urls or none else alarms.default_targets()
    )
    if as_json:
        print_json(found)
        return
    click.echo(one_line(f"Default targets: {' '.join(found.notify) or 'none'}"))
    if found.alarms:
        which = "use them" if found.notify else "notify nobody"
        click.echo(one_line(f"Alarms that {which}: {', '.join(found.alarms)}"))
    if found.created:
        click.echo(
            f"Created the alarm {found.created}, which tells of outages, and of problems that last 5 minutes."
        )
    if urls and found.alarms:
        note(
            one_line(
                f"send a test with {command(target.store, 'alarm', 'test', found.created or found.alarms[0])}"
            )
        )


@alarm.command("list", epilog=examples("shoal alarm list"))
@target_options
def list_(target: Target, *, as_json: bool) -> None:
    """List the store's alarms, and show which are firing and why."""
    found = _with_alarms(target, lambda alarms: alarms.list())
    if as_json:
        print_json(found)
        return
    rows = [
        (each.name, state, _described(each), _targets(each), _watched(each.sensors) if each.sensors else "")
        for each in found.alarms
        for state in _states(each)
    ]
    print_table(("name", "state", "rule", "notifies", "watches"), rows)
    for each in found.alarms:
        if each.delivery_error is not None:
            note(one_line(f"{each.name} cannot notify {each.delivery_error}"))


def _described(shown: Alarm) -> str:
    if not shown.remind_ms:
        return shown.description
    every = format_duration(shown.remind_ms)
    return (
        f"{shown.description} Reminds every {every.removeprefix('1 ') if every.count(' ') == 1 else every}."
    )


def _mutes(shown: Alarm) -> list[str]:
    return [
        f"muted until {_local(each.until)}"
        + (f" for {each.subject}" if each.subject else "")
        + (f" ({each.part})" if each.part else "")
        for each in shown.mutes or ()
    ]


def _local(time: str) -> str:
    return f"{datetime.fromisoformat(time).astimezone():%Y-%m-%d %H:%M:%S %Z}"


def _told(shown: Alarm) -> str:
    """Describe whom the alarm notifies."""
    if shown.default_targets:
        return f"{' '.join(shown.default_targets)} (default)"
    return "nobody (--notify none)" if shown.notify == [*NOBODY] else " ".join(shown.notify) or "nobody"


def _targets(shown: Alarm) -> str:
    return f"{_told(shown)} (heartbeat {shown.heartbeat})" if shown.heartbeat else _told(shown)


def _watched(sensors: Sensors) -> str:
    # Sensors with the same title each have a qualifier, which is the part of the stream id that tells them apart.
    qualified = {name: f"{sensors.titles[name]} ({part})" for name, part in sensors.qualifiers.items()}
    titles = [
        f"{title} [{' and '.join(sensors.detectors[name])}]" if name in sensors.detectors else title
        for name, title in (sensors.titles | qualified).items()
    ]
    named = f": {first_few(titles, _NAMED_SENSORS, sensors.count)}" if titles else ""
    return counted(sensors.count, "sensor") + named


def _states(shown: Alarm) -> list[str]:
    states = [f"firing: {firing.latest or firing.message}" for firing in shown.firing]
    if shown.more is not None:
        states.append(f"firing: {shown.more.message}")
    if shown.warning is not None:
        states.append(f"warning: {shown.warning}")
    return (states or ["ok"]) + _mutes(shown)


@alarm.command(
    epilog=examples("shoal alarm mute warm --for 2h", "shoal alarm mute warm --for 3d --subject freezer")
)
@click.argument("name", metavar="NAME", type=NAME)
@click.option(
    "--for",
    "for_ms",
    required=True,
    type=Duration(),
    help="How long: 30m, 2h, at most 30d.",
)
@click.option("--subject", type=NAME, help="Mute only this sensor or node.")
@target_options
def mute(target: Target, name: str, *, for_ms: int, subject: str | None, as_json: bool) -> None:
    """Hold back the notifications of the alarm NAME for a while.

    The alarm is still evaluated. When the mute ends, you are told of what is firing then.
    """
    if for_ms > LONGEST_MUTE_MS:
        raise click.UsageError(
            f"--for takes at most {format_duration(LONGEST_MUTE_MS)}, so that no mute is forgotten"
        )

    async def begin(alarms: RemoteAlarms) -> tuple[Alarm, str | None]:
        meant = await _subject_meant(alarms, name, subject)
        return await alarms.mute(name, for_ms, subject=meant), meant

    muted, meant = _with_alarms(target, begin)
    _print_mutes(muted, as_json=as_json)
    # Warn of a subject that may be mistyped. In a `problem` alarm, the id of a sensor or node mutes all its problems,
    # which fire under subjects of their own. They are recognised by having this mute's end time.
    ends = {each.until for each in muted.mutes or () if each.subject == meant}
    is_firing = any(each.subject == meant or each.muted_until in ends for each in muted.firing)
    if meant and not is_firing and not (muted.sensors and meant in muted.sensors.titles):
        firing = ", ".join(repr(each.subject) for each in muted.firing[:_NAMED_SENSORS])
        others = f". It fires for {firing}" if firing else ""
        note(
            one_line(
                f"warning: {name} is not firing for {meant!r}: check that this is a stream's or a node's id{others}"
            )
        )


@alarm.command(epilog=examples("shoal alarm unmute warm"))
@click.argument("name", metavar="NAME", type=NAME)
@click.option("--subject", type=NAME, help="End only the mute of this sensor or node.")
@target_options
def unmute(target: Target, name: str, *, subject: str | None, as_json: bool) -> None:
    """End the mutes of the alarm NAME.

    The alarm then tells what is firing.
    """

    async def end(alarms: RemoteAlarms) -> Alarm:
        return await alarms.unmute(name, subject=await _subject_meant(alarms, name, subject))

    _print_mutes(_with_alarms(target, end), as_json=as_json)


async def _subject_meant(alarms: RemoteAlarms, name: str, typed: str | None) -> str | None:
    """Return the stream of the sensor whose title was typed, since messages show no ids. Otherwise return `typed`."""
    found = await _find(alarms, name) if typed else None
    if not (typed and found and found.sensors) or typed in found.sensors.titles:
        return typed
    streams = [each for each, title in found.sensors.titles.items() if title.casefold() == typed.casefold()]
    if len(streams) > 1:
        raise click.UsageError(
            one_line(f"several sensors are called {typed}: give one of {', '.join(streams)}")
        )
    return streams[0] if streams else typed


def _print_mutes(shown: Alarm, *, as_json: bool) -> None:
    if as_json:
        print_json(shown)
        return
    for each in _mutes(shown) or ["not muted"]:
        click.echo(one_line(f"{shown.name} is {each}"))


@alarm.command(
    epilog=examples("shoal alarm diagnostic mill flood", "shoal alarm diagnostic mill flood --off")
)
@click.argument("stream", metavar="STREAM", type=NAME)
@click.argument("field", metavar="FIELD", type=NAME)
@click.option("--off", is_flag=True, help="Let the alarms watch the field again.")
@target_options
def diagnostic(target: Target, stream: str, field: str, *, off: bool, as_json: bool) -> None:
    """Mark a harmless FIELD of STREAM as a diagnostic.

    Alarms for leaks, smoke and gas then leave the field out, unless their --field names it.
    """
    fields = _with_alarms(target, lambda alarms: alarms.mark_diagnostic(stream, field, diagnostic=not off))
    print_result(
        {"stream": stream, "field": field, "diagnostic": not off},
        one_line(f"{field} in {stream} is {'no' if off else 'a'} diagnostic"),
        as_json=as_json,
    )
    if field not in fields:
        shown = f". Its fields are {first_few(fields, _NAMED_SENSORS)}" if fields else ""
        note(one_line(f"warning: {stream} shows no field {field!r}: check the spelling{shown}"))


@alarm.command("test", epilog=examples("shoal alarm test hot"))
@click.argument("name", metavar="NAME", type=NAME)
@target_options
def send_test(target: Target, name: str, *, as_json: bool) -> None:
    """Send a test notification to each target of the alarm NAME.

    The exit code is 1 if any target did not receive the notification.
    """
    tested = _with_alarms(target, lambda alarms: alarms.test(name))
    with exiting_with(ERROR if any(each.error for each in tested.results) else 0):
        if as_json:
            print_json(tested)
        elif tested.results:
            print_table(
                ("target", "result"), [(each.target, each.error or "sent") for each in tested.results]
            )
        else:
            note(f"this alarm notifies nobody: {_how_to_notify(target)} (--notify none ignores the defaults)")


@alarm.command(epilog=examples("shoal alarm remove hot"))
@click.argument("name", metavar="NAME", type=NAME)
@target_options
def remove(target: Target, name: str, *, as_json: bool) -> None:
    """Remove the alarm NAME: it sends no further notification."""
    _with_alarms(target, lambda alarms: alarms.remove(name))
    print_result({"name": name, "removed": True}, f"removed {name}", as_json=as_json)


def _with_alarms(target: Target, use: Callable[[RemoteAlarms], Awaitable[T]]) -> T:
    return with_store(target, lambda store: use(cast("RemoteStore", store).alarms))
