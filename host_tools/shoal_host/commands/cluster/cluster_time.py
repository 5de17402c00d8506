"""`shoal cluster time`: what time it is on each board, telling it to them, and times of events that were wrong."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, Final
from uuid import uuid4

import click

from shoal.base.clock import kernel_synchronised
from shoal.errors import InvalidRequest, NotFound, Unavailable, Unreachable
from shoal.store.api import Store
from shoal_host.admin.cluster_client import ClusterClient, View, with_cluster
from shoal_host.admin.time_corrections import EventRange, Shift, TimeSpan, at_positions, of_time, shown_shift
from shoal_host.arguments.options import NAME, Target, target_options, with_store
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import local_time, note, print_json, print_table
from shoal_host.terminal.prompts import agreed

_COLUMNS: Final = ("id", "time", "source", "known by", "ahead")
_APART_MS: Final = 1_000
"""Clocks that differ by more are worth a word."""


@click.command(
    "time",
    epilog="""\b
Examples:
  shoal cluster time
  shoal cluster time --now --url http://board-1:4589
  shoal cluster time --events-of 2028-01-25..2028-01-26 --shift -400d
  shoal cluster time --from-position 1200 --to-position 1350 --shift +2h --yes
""",
)
@click.option("--now", is_flag=True, help="Tell the boards the time of this machine.")
@click.option(
    "--events-of",
    type=TimeSpan(),
    metavar="TIME..TIME",
    help="Correct the events whose times are in this range.",
)
@click.option("--from-position", type=click.IntRange(1), metavar="N", help="First position to correct.")
@click.option(
    "--to-position",
    type=click.IntRange(1),
    metavar="N",
    help="Last position to correct; by default the latest.",
)
@click.option("--shift", type=Shift(), metavar="SHIFT", help="Time to add, such as -400d or +1h30m.")
@click.option("--take-back", type=NAME, metavar="ID", help="Undo a correction.")
@click.option("--yes", is_flag=True, help="Do not ask. For scripts.")
@target_options
def time(
    *,
    now: bool,
    events_of: tuple[int, int] | None,
    from_position: int | None,
    to_position: int | None,
    shift: int | None,
    take_back: str | None,
    yes: bool,
    target: Target,
    as_json: bool,
) -> None:
    """Show and set the time of the boards, correct event times.

    Boards whose clocks are synchronised (ntp) give the time to those whose clocks are not. Where no board has
    internet, --now tells them the time of the machine where you type it: one board is told, and it tells the others.
    It is the same for one board and for a cluster. New events then get the right time; boards whose clocks are
    synchronised keep theirs.

    Events that a wrong clock has stamped are corrected by --shift: it shows what changes, and asks. Only their
    clock_time changes, and it can be taken back. Events whose sender said when they happened (occurred_at) keep that.
    --now and corrections need a token of role admin.
    """
    asked = [
        now,
        shift is not None or events_of is not None or from_position is not None,
        take_back is not None,
    ]
    if sum(asked) > 1 or (to_position is not None and from_position is None):
        raise InvalidRequest("choose one: --now, a correction (which events, and --shift), or --take-back")
    if take_back is not None:
        with_cluster(target, lambda boards: boards.take_back(target.store, take_back))
        _done({"taken_back": take_back}, f"correction {take_back} is not in force any more", as_json=as_json)
    elif asked[1]:
        if shift is None or (events_of is None) == (from_position is None):
            raise InvalidRequest("a correction needs --shift, and either --events-of or --from-position")

        async def find(store: Store) -> EventRange:
            if events_of is not None:
                return await of_time(store, *events_of)
            return await at_positions(store, from_position or 1, to_position)

        _correct(with_store(target, find), shift, target, yes=yes, as_json=as_json)
    else:
        _show(target, now=now, as_json=as_json)


def _correct(event_range: EventRange, shift_us: int, target: Target, *, yes: bool, as_json: bool) -> None:
    note(one_line(event_range.describe(target.store, shift_us)))
    if not yes and not agreed("Correct them?"):
        raise InvalidRequest("nothing was done; scripts write --yes", pointer="--yes")
    wanted = {
        "id": uuid4().hex[:8],
        "from_position": event_range.first.position,
        "to_position": event_range.last.position,
        "shift_us": shift_us,
    }
    done = with_cluster(target, lambda boards: boards.correct(target.store, wanted))
    _done(done, f"corrected; shoal cluster time --take-back {done['id']} takes it back", as_json=as_json)


def _done(document: dict[str, Any], text: str, *, as_json: bool) -> None:
    if as_json:
        print_json(document)
    else:
        click.echo(one_line(text))


# -- what time it is -----------------------------------------------------------------------------


def _show(target: Target, *, now: bool, as_json: bool) -> None:
    async def ask(boards: ClusterClient) -> View:
        view = await (_tell(boards) if now else _first(boards, tell=False))
        return view | {"corrections": await boards.corrections(target.store)}

    view = with_cluster(target, ask)
    if as_json:
        print_json(view)
        return
    print_table(_COLUMNS, [_row(board) for board in view["boards"]])
    if now and view["source"] == "ntp":
        click.echo(one_line(f"{view['node_id']} keeps its own time: its clock is synchronised"))
    if view["apart_ms"] > _APART_MS:
        click.echo(f"the boards' times are {view['apart_ms'] / 1000:g} s apart")
    for each in view["corrections"]:
        event_range = f"events {each['from_position']} to {each['to_position']} of store {target.store}"
        click.echo(one_line(f"correction {each['id']}: {event_range} by {shown_shift(each['shift_us'])}"))
    for each in view["events_ahead"]:
        positions = f"positions {each['from_position']} to {each['to_position']}"
        until = local_time(_microseconds(each["until"]))
        click.echo(
            one_line(
                f"at {positions} of store {each['store']} are events that happen later than now, until {until}: if a "
                "clock was wrong, correct them with --events-of and --shift"
            )
        )


async def _tell(boards: ClusterClient) -> View:
    here = datetime.now().astimezone()
    note(f"this machine says that it is {here:%Y-%m-%d %H:%M:%S} {here:%Z} (UTC{here:%z})")
    if not kernel_synchronised():
        note("nothing here says that this clock is synchronised: compare it with another one")
    return await _first(boards, tell=True)


async def _first(boards: ClusterClient, *, tell: bool) -> View:
    """What the first board says that can be reached. Raises ShoalError."""
    for url in boards.urls:
        body: dict[str, Any] = {"time": datetime.now(UTC).isoformat()}
        try:
            return await (boards.post(url, "time", body) if tell else boards.time(url))
        except NotFound as error:
            raise Unavailable(f"{url} runs an earlier release, which tells no time: update it") from error
        except Unreachable:
            if url == boards.urls[-1]:
                raise
    raise AssertionError("a target names a board")


def _row(board: dict[str, Any]) -> tuple[object, ...]:
    if board["time"] is None:
        return (board["id"], "not known", "", "", "")
    shown = local_time(_microseconds(board["time"]))
    known_by = "" if board["known_by"] == board["id"] else board["known_by"]
    return (board["id"], shown, board["source"], known_by, f"{board['ahead_ms'] / 1000:g} s")


def _microseconds(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp() * 1_000_000)
