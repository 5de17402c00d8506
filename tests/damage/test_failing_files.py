"""What a node does when its journal is damaged, its files are taken away, or a copy meets an altered row."""

from __future__ import annotations

import asyncio
import shutil
from random import Random

import pytest
from click.testing import CliRunner

from shoal import ANY_VERSION, NewEvent
from shoal.errors import JournalCorrupt, ShoalError
from shoal.security.tokens import TokenFile
from shoal.storage.journal.segment import HEADER_BYTES, scan
from shoal.storage.journal.segment_files import SegmentFiles
from shoal.testing.clock import FakeClock
from shoal_host.group import main
from tests.support.damage.bits import flip
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import (
    commit,
    events,
    image,
    inline_dependencies,
    opened,
    run,
    segments,
    small,
)
from tests.support.simulation.seeds import FIRST_SEED

LAZY = {"commit_rows": 100_000, "commit_interval_ms": 3_600_000}


@pytest.fixture(autouse=True)
def blocking_is_fine(nothing_blocks_the_loop):
    """Allows blocking calls, because these tests damage files, and most nodes run in one thread."""
    nothing_blocks_the_loop.deactivate()
    yield
    nothing_blocks_the_loop.activate()


async def append(node, numbers):
    for number in numbers:
        await node.store("main").streams.append("s", ANY_VERSION, [NewEvent("t", f"reading-{number:04}")])


async def reopened(directory):
    """Return how many readings a node has and the kinds of its findings, after checking that it works."""
    async with opened(small(directory), inline_dependencies()) as node:
        found = [each.data for each in await node.store("main").streams.read("s")]
        assert found == [f"reading-{number:04}" for number in range(len(found))]
        await node.store("main").streams.append("later", ANY_VERSION, events(1))
        return len(found), [each.kind for each in await node.findings(names=True)]


@pytest.fixture
def killed(tmp_path):
    """A killed node with 30 readings, the last ten only in its journal. `stopped` beside it was closed afterwards."""

    async def live():
        async with opened(small(tmp_path / "stopped", **LAZY), inline_dependencies()) as node:
            await append(node, range(20))
            await commit(node)
            await append(node, range(20, 30))
            return image(tmp_path / "stopped", tmp_path / "killed")

    return run(live())


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "number"), [("killed", 0), ("killed", 19), ("stopped", 25), ("stopped", 29)]
)
def test_a_damaged_record_that_the_databases_hold_is_dropped(killed, name, number):
    directory = killed.with_name(name)
    flip(directory, "journal/*.seg", b"reading-%04d" % number)
    assert run(reopened(directory)) == (30, ["journal-mended"])
    assert run(reopened(directory)) == (30, [])


@pytest.mark.parametrize(("pattern", "number"), [("killed/journal/*.seg", 20), ("stopped/**/*.[sd][eb]*", 5)])
def test_a_damaged_record_that_the_databases_lack_keeps_the_node_down(killed, pattern, number):
    flip(killed.parent, pattern, b"reading-%04d" % number)
    with pytest.raises(JournalCorrupt, match="shoal salvage"):
        run(reopened(killed.with_name(pattern.partition("/")[0])))


@pytest.mark.slow
def test_any_damage_before_the_last_record_costs_no_event_in_silence(killed):
    random, started = Random(FIRST_SEED), 0
    for case in range(25):
        directory = shutil.copytree(killed, killed.with_name(str(case)))
        path = segments(directory / "journal")[-1]
        data = bytearray(path.read_bytes())
        end = scan(bytes(data), last=True).records[-1].offset
        at = random.randrange(HEADER_BYTES, end)
        length = min(random.choice((1, 40, 900)), end - at)
        data[at : at + length] = random.choice((bytes, random.randbytes))(length)
        path.write_bytes(data)
        try:
            assert run(reopened(directory))[0] == 30
            started += 1
        except JournalCorrupt:
            assert at + length > bytes(killed.joinpath("journal", path.name).read_bytes()).index(
                b"reading-0019"
            )
    assert started


def test_an_interrupted_mending_is_repeated(killed, monkeypatch):
    flip(killed, "journal/*.seg", b"reading-0003")
    with monkeypatch.context() as patched:
        patched.setattr(SegmentFiles, "remove", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            run(reopened(killed))
    assert run(reopened(killed)) == (30, ["journal-mended"])


TAKINGS = {
    "all": lambda live, _: shutil.rmtree(live),
    "database": lambda live, _: next(live.glob("db/g1/main-*.db")).unlink(),
    "write-ahead log": lambda live, _: next(live.glob("db/g1/main-*.db-wal")).unlink(),
    "exchanged": lambda live, old: (live.rename(live.with_name("aside")), old.rename(live)),
    "overwritten": lambda live, old: shutil.copytree(old / "journal", live / "journal", dirs_exist_ok=True),
}


@pytest.mark.parametrize("taking", TAKINGS)
def test_a_node_whose_files_are_taken_away_acknowledges_nothing(tmp_path, taking):
    async def live():
        clock = FakeClock()
        async with opened(small(tmp_path / "live"), inline_dependencies(clock=clock)) as node:
            old = image(tmp_path / "live", tmp_path / "old")
            clock.advance(10)
            await append(node, [0])
            TAKINGS[taking](tmp_path / "live", old)
            clock.advance(10)
            with pytest.raises(ShoalError):
                await append(node, [1])
            assert "deleted, moved or replaced" in str(node.failed.exception())

    run(live())


async def shoal(*arguments):
    return await asyncio.to_thread(CliRunner().invoke, main, [*map(str, arguments)])


async def old_store(directory):
    async with opened(small(directory), inline_dependencies()) as node:
        await append(node, range(10))
        await node.store("main").snapshots.save("s", 9, "state-0000")
        while node._journal.first_index == 1:
            await node.store("main").streams.append("pad", ANY_VERSION, events(1, size=20_000))
            await commit(node)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("mark", "command"),
    [
        (b"reading-0004", "backup out.shoal"),
        (b"state-0000", "backup out.shoal"),
        (b"reading-0004", "export out.jsonl"),
        (b"reading-0004", "scavenge s --before-version 8 --archive usb --yes"),
    ],
)
async def test_a_copy_stops_at_an_altered_row_and_tells_the_node(tmp_path, monkeypatch, mark, command):
    data, usb = tmp_path / "data", tmp_path / "usb"
    await asyncio.to_thread(run, old_store(data))
    await asyncio.to_thread(flip, data, "db/g1/main-*.db", mark)
    await asyncio.to_thread(lambda: (usb.mkdir(), (usb / "shoal-archive").touch(), monkeypatch.chdir(usb)))
    async with running_node(data, {"archives": {"usb": str(usb)}}) as node:
        done = await shoal(*command.split(), "--url", node.url)
        assert (done.exit_code, "damaged" in done.stderr) == (7, True), done.output
        assert (await node.call("GET", "/v1/health")).json["findings"][0]["kind"] == "damage"
    assert await asyncio.to_thread(lambda: [each.name for each in usb.iterdir()]) == ["shoal-archive"]


async def test_a_zeroed_token_file_lets_nobody_in_and_its_remedy_works(tmp_path, caplog):
    tokens = TokenFile(tmp_path)
    await asyncio.to_thread(tokens.path.write_bytes, bytes(300))
    async with running_node(tmp_path) as node:
        assert "zeroed" in caplog.text
        assert (await node.call("GET", "/readyz")).status == 503
        remedy = (await node.call("GET", "/v1/streams")).json["detail"].split("`")[1]
        done = await shoal(*remedy.split()[1:])
    async with running_node(tmp_path) as node:
        assert (await node.call("GET", "/v1/streams")).status == 401
        headers = {"Authorization": f"Bearer {done.stdout.strip()}"}
        assert (await node.call("GET", "/v1/streams", headers=headers)).status == 200
