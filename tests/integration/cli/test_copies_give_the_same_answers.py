"""Copies a store with a past in every way that imports or adopts, and compares only the answers.

Each way returns its copy. `tests/support/copies/verdict.py` has the rule.
"""

from __future__ import annotations

import asyncio
import json
import re
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from shoal import ANY_VERSION, connect
from shoal.store.transfer import importing
from tests.support.archives import disk
from tests.support.copies.past import Past
from tests.support.copies.site import Site, shoal
from tests.support.copies.trial import Trial, ids_in
from tests.support.copies.verdict import Report, stream_of
from tests.support.fixtures import tokens
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.released.data import BOARD, unpack
from tests.support.simulation.seeds import FIRST_SEED, in_soak


async def exact(trial: Trial, copy: Site) -> Site:
    trial.report.is_exact = True
    for stream in {*trial.past.streams} - {*trial.past.erased}:
        if len({str(each.metadata) for each in await trial.source.store.snapshots.list(stream)}) > 1:
            trial.report.two_kinds.add(stream)
    return copy


async def head(trial: Trial) -> int:
    return (await trial.source.store.streams.read_all(count=1, direction="backward"))[0].position


async def restored(trial):
    """A restore imports nothing. It shows that a faithful copy passes."""
    return await exact(trial, await trial.restored())


async def whole(trial):
    return await exact(trial, await trial.load(await trial.export()))


async def from_a_backup(trial):
    return await exact(trial, await trial.load(await trial.export_backup()))


async def copy_of_a_copy(trial):
    return await trial.load(await trial.export(of=await whole(trial)))


async def with_no_snapshot(trial):
    return await exact(trial, await trial.load(await trial.export(), "--no-snapshot"))


async def by_pattern(trial):
    return await trial.load(await trial.export("--pattern", "account-*e*"))


async def by_type(trial):
    return await trial.load(await trial.export("--type", "booked", "--type", "redeemed", "--type", "lent"))


async def by_type_with_gaps(trial):
    return await trial.load(await trial.export("--type", "booked"), "--no-snapshot")


async def since_a_time(trial):
    events = await trial.source.store.streams.read_all(count=None, allow_removed=True)
    return await trial.load(await trial.export("--since", trial.past.random.choice(events).timestamp))


async def after_a_position(trial):
    return await trial.load(await trial.export("--after", trial.past.random.randrange(await head(trial))))


async def increments(trial, skipped=None):
    copy = await trial.load(await trial.export())
    for number in range(2):
        position = await head(trial)
        await trial.past.go_on()
        if number != skipped:
            await trial.load(await trial.export("--after", position), into=copy)
    return copy


async def skipped_increment(trial):
    return await increments(trial, skipped=0)


async def later_over_earlier(trial):
    copy = await trial.load(await trial.export())
    await trial.past.go_on()
    return await trial.load(await trial.export(), into=copy)


async def archives_and_export(trial):
    files = await asyncio.to_thread(lambda: sorted((trial.folder / "usb").rglob("*.jsonl.lz4")))
    return await trial.load(*files, await trial.export())


async def after_a_restore(trial):
    copy = await trial.restored()
    await trial.past.go_on()
    return await trial.load(await trial.export_backup(), "--no-snapshot", into=copy)


async def after_a_fork(trial):
    copy, position = await trial.restored(), await head(trial)
    await trial.past.go_on()
    file = await trial.export("--after", position)
    continued = {*map(stream_of, await asyncio.to_thread(ids_in, file))}
    for stream in (await copy.store.streams.list_streams())[::3]:
        if stream in continued:
            event = trial.past.event(stream, "booked")
            await copy.store.streams.append(stream, ANY_VERSION, [event])
            trial.report.own.add(event.event_id)
    return await trial.load(file, "--no-snapshot", into=copy)


async def undoing_a_delete(trial):
    file = await trial.export_backup("--pattern", "account-*e*")
    await trial.ask_original()
    for stream in await trial.source.store.streams.list_streams(pattern="account-*e*"):
        await trial.source.store.streams.delete(stream)
    await trial.load(file, "--reuse-ids", into=trial.source)
    trial.report.new_versions_only = True
    return trial.source


async def cut_off(trial: Trial, file: Path) -> Site:
    """Import a file that ends within an append."""
    lines = (await asyncio.to_thread(file.read_bytes)).splitlines(keepends=True)
    times = [json.loads(line).get("epoch_us") for line in lines]
    end = trial.past.random.choice(
        [n for n in range(20, len(lines)) if times[n] and times[n] == times[n - 1]]
    )
    part = trial.path(".jsonl")
    await asyncio.to_thread(part.write_bytes, b"".join(lines[:end]))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(importing, "BATCH_EVENTS", trial.past.random.randint(1, 5))
        return await trial.load(part, codes=(7,))


async def interrupted(trial):
    file = await trial.export()
    trial.report = Report(offered=await asyncio.to_thread(ids_in, file), is_interrupted=True)
    return await cut_off(trial, file)


async def interrupted_and_repeated(trial):
    file = await trial.export()
    copy = await cut_off(trial, file)
    trial.report = Report()
    return await exact(trial, await trial.load(file, into=copy))


async def without_an_admin(trial):
    data_dir = trial.path()
    data_dir.mkdir()
    admin, appender = await tokens.add(data_dir, "admin"), await tokens.add(data_dir, "append")
    copy = await trial.start(data_dir, token=admin)
    return await trial.load(await trial.export(), into=copy._replace(token=appender))


async def by_a_reader_of_some_streams(trial):
    data_dir = trial.path()
    await shoal("restore", await trial.backup(), "--data-dir", data_dir)
    reader = await trial.start(data_dir, token=await tokens.add(data_dir, "read", ["account-*"]))
    return await trial.load(await trial.export(of=reader))


async def into_upgraded_data(trial):
    copy = await trial.start(await asyncio.to_thread(unpack, "26e9a62", BOARD, trial.path()), store="copy")
    return await trial.load(await trial.export(), "--create-store", into=copy)


async def adopted(trial):
    await trial.ask_original()
    await trial.stack.aclose()
    patch = trial.stack.enter_context(pytest.MonkeyPatch.context())
    patch.setattr("shoal_host.commands.boards.cluster.ADOPTED_WAIT_S", 0.01)
    cluster = await trial.stack.enter_async_context(in_process_cluster(trial.path(), patch))
    url = (await cluster.grow(1)).http.url
    # The command copies the events, and then gives up waiting for the new member.
    said = (
        await shoal("cluster", "add", "n2", "--adopt", trial.source.data_dir, "--url", url, codes=(4,))
    ).stderr
    trial.report = Report(offered={*trial.original["order", "all"]}, is_exact=True)
    trial.report.said["not_kept"] = {"deletes"} if "deleted" in said else set()
    trial.report.said["renumbered"] = {*re.findall(r"(?:account|member)-[\w-]+", said)} & {
        *map(stream_of, trial.report.offered)
    }
    return Site(url, await trial.stack.enter_async_context(connect(url)), trial.folder)


WAYS = (
    *(
        whole,
        from_a_backup,
        copy_of_a_copy,
        with_no_snapshot,
        interrupted,
        interrupted_and_repeated,
        adopted,
    ),
    *(by_pattern, by_type, since_a_time, after_a_position, increments, skipped_increment, later_over_earlier),
    *(by_type_with_gaps, archives_and_export, after_a_restore, after_a_fork, undoing_a_delete),
    *(without_an_admin, by_a_reader_of_some_streams, into_upgraded_data, restored),
)


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + in_soak(4, otherwise=1)))
async def test_a_copy_gives_the_same_answers_or_says_what_differs(way, seed: int, tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        trial = Trial(tmp_path, stack)
        trial.source = await trial.start(archives={"usb": str(disk(tmp_path / "usb"))})
        trial.past = Past(trial.source, seed)
        for _ in range(2):
            await trial.past.go_on()
        faults = await trial.faults(await way(trial))
    assert not faults, "\n".join([f"{len(faults)} answers differ in silence:", *faults])
