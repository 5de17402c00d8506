"""`shoal snapshot`: saves, shows and deletes the snapshots of a stream.

A snapshot holds either the stream's *aggregate* (also called its *fold*), which is what `shoal aggregate` computes, or
a program's own state in any shape. `save` must neither put an aggregate where a program expects its own state, nor
start a fold from such a state.

A snapshot may name its *kind* in its metadata, as `save` does for an aggregate. If it names none, `_is_fold` folds the
events again and compares. If events are missing, that may give no answer, and the snapshot is then *doubtful*.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from typing import Any

import click
import msgspec

from shoal.aggregator import finalize, foldl
from shoal.base.tagged import Sum, read_tag
from shoal.base.text import counted
from shoal.errors import InvalidRequest, NotFound, RemovedEventsWarning
from shoal.model.event_json import snapshot_fields
from shoal.model.reads.snapshot_kinds import AGGREGATE, KIND, class_of, kind_of, serves_aggregate
from shoal.store.api import Store
from shoal.store.api.aggregation import FOLD_PAGE
from shoal.types import MAX_VERSION, Snapshot
from shoal_host.arguments.json_text import read_json
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.arguments.selection import pattern_option
from shoal_host.terminal.exits import visible
from shoal_host.terminal.output import brief_payload, local_time, note, print_json, print_result, print_table
from shoal_host.terminal.progress import steps
from shoal_host.terminal.risks import showing

_VERSION = click.IntRange(0, MAX_VERSION)
_STREAMS_AT_ONCE = 32
"""Concurrent deletes share their syncs."""


@click.group()
def snapshot() -> None:
    """Save, show and delete snapshots of a stream's state."""


@snapshot.command("list", epilog=examples("shoal snapshot list account-7"))
@click.argument("stream_id", metavar="STREAM", type=NAME)
@target_options
def list_(target: Target, stream_id: str, *, as_json: bool) -> None:
    """List the usable snapshots of STREAM, oldest first."""
    snapshots = with_store(target, lambda store: store.snapshots.list(stream_id))
    if as_json:
        print_json({"snapshots": [snapshot_fields(one) for one in snapshots]})
    else:
        print_table(("version", "saved", "data"), [_row(one) for one in snapshots])


@snapshot.command(epilog=examples("shoal snapshot show account-7", "shoal snapshot show account-7 41 --json"))
@click.argument("stream_id", metavar="STREAM", type=NAME)
@click.argument("version", type=_VERSION, required=False)
@target_options
def show(target: Target, stream_id: str, *, version: int | None, as_json: bool) -> None:
    """Show the snapshot of STREAM at VERSION, or the latest."""
    one: Snapshot = with_store(
        target,
        lambda store: (
            store.snapshots.load(stream_id)
            if version is None
            else store.snapshots.load_at(stream_id, version)
        ),
    )
    if as_json:
        print_json(snapshot_fields(one))
    else:
        print_table(("version", "saved", "data"), [_row(one)])


@snapshot.command(
    epilog=examples("shoal snapshot save account-7", "shoal snapshot save account-7 41 '{\"balance\": 120}'")
)
@click.argument("stream_id", metavar="STREAM", type=NAME)
@click.argument("version", type=_VERSION, required=False)
@click.argument("data", metavar="[DATA]", required=False)
@click.option("--force", is_flag=True, help="Save even if a program keeps its own state in the snapshots.")
@target_options
def save(
    target: Target, stream_id: str, *, force: bool, version: int | None, data: str | None, as_json: bool
) -> None:
    """Save the state of STREAM at VERSION (default: the latest).

    A snapshot of the same version is replaced.

    The state is what `shoal aggregate` gives, or DATA (JSON) for states that your own program computes.
    """
    if data is not None:
        read_json(data, "DATA")

    async def save_it(store: Store) -> int:
        if data is not None and version is not None:
            with suppress(NotFound):
                there = await store.snapshots.load_at(stream_id, version)
                # DATA may replace an aggregate or a snapshot without a kind. Any other kind needs --force.
                if not force and not serves_aggregate(there):
                    raise _of_a_program(there)
            state = msgspec.Raw(data.encode())  # unparsed, so that numbers keep all their digits
            await store.snapshots.save(stream_id, version, state)
            return version
        doubtful = [] if force else await _check_earlier(store, stream_id, version)
        folded = await store.aggregate(stream_id, at=version, finalize=False, exact=True)
        # At the version of a doubtful snapshot, the fold merely repeats that snapshot. Saving it would label as an
        # aggregate what may be a program's state.
        if folded.version not in doubtful:
            await store.snapshots.save(stream_id, folded.version, folded.state, {KIND: AGGREGATE})
            if doubtful:
                note(
                    f"warning: events are missing or wrong, so snapshot {doubtful[0]} could not be checked. If it "
                    f"holds a program's state, delete snapshot {folded.version} again with "
                    "`shoal snapshot delete --force`"
                )
        return folded.version

    saved = with_store(target, save_it)
    text = f"saved the state of {visible(stream_id)} at version {saved}"
    print_result({"stream_id": stream_id, "version": saved}, text, as_json=as_json)


async def _check_earlier(store: Store, stream_id: str, version: int | None) -> list[int]:
    """Raise InvalidRequest if the new snapshot would hide, or be folded from, one with a program's own state.

    Returns the versions of the snapshots that could not be checked, because events are missing.
    """
    last = await store.streams.get_version(stream_id)
    saved = [each for each in await store.snapshots.list(stream_id) if each.version <= last]
    before = [each for each in saved if version is None or each.version <= version]
    doubtful = []
    # Two snapshots matter, which may be the same. A program loads the latest of all, and the fold starts from the
    # latest up to `version`.
    for each in dict.fromkeys(saved[-1:] + before[-1:]):
        kind = kind_of(each)
        is_fold = await _is_fold(store, each) if kind is None else kind == AGGREGATE
        if is_fold is None:
            doubtful.append(each.version)
        elif not is_fold:
            raise _of_a_program(each)
    return doubtful


async def _is_fold(store: Store, saved: Snapshot) -> bool | None:
    """Return whether a snapshot without a kind holds the stream's aggregate, or None if missing events hide that."""
    state = saved.data
    folded: dict[str, Any] = {}
    is_whole = True
    if not isinstance(state, dict):
        return False
    # Only an aggregate has operators such as {"$sum": 3}. Its sums are not compared, because releases differ in how
    # they add.
    if any(read_tag(value) is not value for value in state.values()):
        return True
    start: int | None = 0
    while start is not None and start <= saved.version:
        page = await store.streams.read_page(saved.stream_id, start, FOLD_PAGE)
        is_whole &= page.begins_at is None
        for event in page.events:
            if event.version <= saved.version:
                is_whole &= not event.lost
                try:
                    folded = {} if event.lost else foldl([event], folded)
                except InvalidRequest:  # a snapshot is the remedy for a sum that cannot be added
                    folded = {}
                    is_whole = False
        start = page.next
    if is_whole:
        return state == finalize(folded)
    # `folded` covers only the events after the last missing one, so it cannot prove that the snapshot is an aggregate.
    # The snapshot may be one (None) if all of these hold:
    # - It has every field of `folded`.
    # - It agrees on the `fixed` fields. These are the ones that are not sums, so earlier events do not affect them.
    # - It has no metadata.
    fixed = finalize({name: value for name, value in folded.items() if not isinstance(read_tag(value), Sum)})
    return None if folded.keys() <= state.keys() and state | fixed == state and not saved.metadata else False


def _of_a_program(saved: Snapshot) -> InvalidRequest:
    return InvalidRequest(
        f"snapshot {saved.version} of {saved.stream_id!r} holds a program's own state, which a new snapshot would "
        "displace: let the program save its next snapshot, or pass --force",
        pointer="force",
    )


@snapshot.command(
    epilog=examples(
        "shoal snapshot delete account-7 41",
        "shoal snapshot delete account-7",
        "shoal snapshot delete --class OldAccount --pattern 'account-*' --force",
    )
)
@click.argument("stream_id", metavar="[STREAM]", type=NAME, required=False)
@click.argument("version", type=_VERSION, required=False)
@click.option(
    "--class",
    "class_name",
    metavar="NAME",
    type=NAME,
    help="Delete only the snapshots of this class. `aggregate` includes those that name none.",
)
@pattern_option
@click.option(
    "--force", is_flag=True, help="Also delete a snapshot that is all that remains of removed events."
)
@target_options
def delete(
    target: Target,
    stream_id: str | None,
    *,
    class_name: str | None,
    pattern: str | None,
    force: bool,
    version: int | None,
    as_json: bool,
) -> None:
    """Delete the snapshot of STREAM at VERSION, or all of them. It is not an error if there are none.

    To release the events that a retired class holds, give its name as --class, with STREAM or --pattern.
    """
    if class_name is not None and version is None and (stream_id is None) != (pattern is None):
        with showing(RemovedEventsWarning), steps(quiet=as_json or not sys.stderr.isatty()) as show:
            show("deleting")
            deleted = with_store(
                target, lambda store: _delete_class(store, class_name, stream_id, pattern, force=force)
            )
        text = f"deleted {counted(deleted, 'snapshot')} of the class {visible(class_name)}"
        print_result({"class": class_name, "deleted": deleted}, text, as_json=as_json)
        return
    if stream_id is None or class_name is not None or pattern is not None:
        raise click.UsageError(
            "give STREAM with or without VERSION, or --class with either STREAM or --pattern"
        )

    async def delete_them(store: Store) -> tuple[bool, bool]:
        snapshots = store.snapshots
        if version is None:
            existed = await snapshots.exists(stream_id)
            await snapshots.delete(stream_id, force=force)
            return existed, await snapshots.exists(stream_id)
        existed = await snapshots.exists_at(stream_id, version)
        await snapshots.delete_at(stream_id, version, force=force)
        return existed, await snapshots.exists_at(stream_id, version)

    with showing(RemovedEventsWarning):
        existed, remains = with_store(target, delete_them)
    kept = {"kept": True} if remains else {}
    if as_json:
        print_json({"stream_id": stream_id, "version": version, "existed": existed} | kept)
    elif kept:
        click.echo(
            f"deleted any other snapshots of {visible(stream_id)}"
            if version is None
            else "nothing was deleted"
        )
    elif existed:
        what = "all snapshots" if version is None else f"snapshot {version}"
        click.echo(f"deleted {what} of {visible(stream_id)}")
    else:
        what = "snapshot" if version is None else f"snapshot {version}"
        click.echo(f"there is no {what} of {visible(stream_id)}: nothing was deleted")


async def _delete_class(
    store: Store, class_name: str, stream_id: str | None, pattern: str | None, *, force: bool
) -> int:
    """Delete the snapshots of a class, and return how many have gone."""
    snapshots = store.snapshots

    async def delete_in(name: str) -> int:
        versions = [each.version for each in await snapshots.list(name) if class_of(each) == class_name]
        for version in versions:
            await snapshots.delete_at(name, version, force=force)
        kept = [] if force or not versions else await snapshots.list(name)
        return len({*versions} - {each.version for each in kept})

    if stream_id is not None:
        return await delete_in(stream_id)
    deleted = 0
    after = None
    while streams := (await store.streams.list_page("", pattern, after, _STREAMS_AT_ONCE)).streams:
        deleted += sum(await asyncio.gather(*(delete_in(each.stream_id) for each in streams)))
        after = streams[-1].stream_id
    return deleted


def _row(one: Snapshot) -> tuple[object, ...]:
    return one.version, local_time(one.epoch_us), brief_payload(one.data_raw, one.content_type)
