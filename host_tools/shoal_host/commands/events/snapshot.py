"""`shoal snapshot`: saves, shows and deletes the snapshots of a stream."""

from __future__ import annotations

import click
import msgspec

from shoal.model.event_json import snapshot_fields
from shoal.store.api import Store
from shoal.types import MAX_VERSION, Snapshot
from shoal_host.arguments.json_text import read_json
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.terminal.exits import visible
from shoal_host.terminal.output import brief_payload, local_time, print_json, print_result, print_table

_VERSION = click.IntRange(0, MAX_VERSION)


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
@target_options
def save(target: Target, stream_id: str, *, version: int | None, data: str | None, as_json: bool) -> None:
    """Save the state of STREAM at VERSION (default: the latest).

    A snapshot of the same version is replaced.

    The state is what `shoal aggregate` gives, or DATA (JSON) for states that your own program computes.
    """
    if data is not None:
        read_json(data, "DATA")

    async def save_it(store: Store) -> int:
        if data is not None and version is not None:
            state = msgspec.Raw(data.encode())  # unparsed, so that numbers keep all their digits
            await store.snapshots.save(stream_id, version, state)
            return version
        folded = await store.aggregate(stream_id, at=version, finalize=False, exact=True)
        await store.snapshots.save(stream_id, folded.version, folded.state)
        return folded.version

    saved = with_store(target, save_it)
    text = f"saved the state of {visible(stream_id)} at version {saved}"
    print_result({"stream_id": stream_id, "version": saved}, text, as_json=as_json)


@snapshot.command(epilog=examples("shoal snapshot delete account-7 41", "shoal snapshot delete account-7"))
@click.argument("stream_id", metavar="STREAM", type=NAME)
@click.argument("version", type=_VERSION, required=False)
@target_options
def delete(target: Target, stream_id: str, *, version: int | None, as_json: bool) -> None:
    """Delete the snapshot of STREAM at VERSION, or all of them. It is not an error if there are none."""

    async def delete_them(store: Store) -> bool:
        snapshots = store.snapshots
        if version is None:
            existed = await snapshots.exists(stream_id)
            await snapshots.delete(stream_id)
        else:
            existed = await snapshots.exists_at(stream_id, version)
            await snapshots.delete_at(stream_id, version)
        return existed

    existed = with_store(target, delete_them)
    if as_json:
        print_json({"stream_id": stream_id, "version": version, "existed": existed})
    elif existed:
        what = "all snapshots" if version is None else f"snapshot {version}"
        click.echo(f"deleted {what} of {visible(stream_id)}")
    else:
        what = "snapshot" if version is None else f"snapshot {version}"
        click.echo(f"there is no {what} of {visible(stream_id)}: nothing was deleted")


def _row(one: Snapshot) -> tuple[object, ...]:
    return one.version, local_time(one.epoch_us), brief_payload(one.data_raw, one.content_type)
