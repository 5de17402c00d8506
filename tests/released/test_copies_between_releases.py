"""Tests imports and adoptions below feature level 9, and the files of today's exports in earlier releases."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from asyncio.subprocess import PIPE
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import shoal
from shoal import ANY_VERSION, NewEvent, StreamWrite, Sum
from shoal_host.group import main
from tests.e2e.test_manual import TITLED, output_of
from tests.support.fixtures.http_node import running_node
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of
from tests.support.shown_output import assert_printed

SMALL = {"SHOAL_STORAGE_RESERVE_BYTES": "0", "SHOAL_STORAGE_SEGMENT_BYTES": "262144"}


async def today(*arguments: object, code: int = 0) -> Result:
    result = await asyncio.to_thread(CliRunner().invoke, main, [*map(str, arguments)], catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


async def ids(url: str, store: str = "main") -> list[str]:
    async with shoal.connect(url, store=store) as connected:
        return [each.event_id for each in await connected.streams.read_all(count=None)]


async def export_a_past(url: str, file: Path) -> None:
    """Export interleaved transfers, a stream that began again, and a shortened one whose sum is 3."""
    one = NewEvent("t", {"n": Sum(1)}, tags=["x"])
    async with shoal.connect(url) as store:
        await store.streams.append("again", ANY_VERSION, [one])
        await store.streams.delete("again")
        for names in (("a", "b"), ("cut",), ("b", "a"), ("again", "cut"), ("cut", "a")):
            await store.streams.append_many([StreamWrite(name, ANY_VERSION, [one]) for name in names])
        await store.snapshots.save("cut", 1, {"n": Sum(2)})
        await store.streams.scavenge("cut", keep_versions=1)
    await today("export", file, "--url", url)


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["b6116b1", "7fdfafe"], scope="session")
@pytest.mark.parametrize("is_updated", [False, True], ids=["old node", "unconfirmed update"])
async def test_an_import_below_level_9_keeps_the_order_and_names_what_it_cannot_keep(
    release: Path, tmp_path: Path, is_updated: bool
) -> None:
    file = tmp_path / "all.jsonl"
    async with running_node(tmp_path / "source") as source:
        await export_a_past(source.url, file)
        expected = await ids(source.url)
        await today("import", file, "--url", source.url, "--store", "copy", "--create-store")
        await today("export", tmp_path / "copy.jsonl", "--url", source.url, "--store", "copy")
    node = old = Shoald(tmp_path / "board", environ=environ_of(release) | SMALL)
    try:
        await old.start()
        if is_updated:
            await old.stop()
            node = Shoald(tmp_path / "board", environ=environ_of(None) | SMALL)
            await node.start()
        for stored in (len(expected), 0):
            said = json.loads((await today("import", file, "--url", node.url, "--json")).stdout)
            assert (said["stored"], said["not_kept"]) == (stored, ["removed_names"])
            assert (said["renumbered"], said["without_beginning"]) == (["again", "cut"], ["cut"])
        assert await ids(node.url) == expected
        async with shoal.connect(node.url) as store:
            assert (await store.aggregate("cut")).state == {"n": 3}
            transfers = [
                each.epoch_us for each in await store.streams.read_all() if each.stream_id in {"a", "b"}
            ]
            assert (transfers[0], transfers[2]) == (transfers[1], transfers[3])
        # The copy has stored its events as one append that names streams twice, which such a node cannot take.
        options = ("--url", node.url, "--store", "second", "--create-store")
        assert "were not stored together" in (await today("import", tmp_path / "copy.jsonl", *options)).stderr
        assert await ids(node.url, "second") == expected
        await node.kill9()
        await old.start()
        assert await ids(old.url) == expected
    finally:
        await node.close()
        await old.close()


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["99698b2", "7fdfafe"], scope="session")
async def test_an_earlier_release_imports_a_file_of_today(release: Path, tmp_path: Path) -> None:
    async with running_node(tmp_path / "source") as source, running_node(tmp_path / "target") as target:
        await export_a_past(source.url, tmp_path / "all.jsonl")
        command = (
            Path(sys.executable).with_name("shoal"),
            "import",
            tmp_path / "all.jsonl",
            "--url",
            target.url,
        )
        process = await asyncio.create_subprocess_exec(
            *command, "--keep-order", env=environ_of(release), stdout=PIPE
        )
        assert (await process.communicate())[0] == b"7 events were stored, 0 were already there\n"
        assert await ids(target.url) == await ids(source.url)
        # Today's import cannot repair that copy, but says what is wrong with it.
        said = json.loads(
            (await today("import", tmp_path / "all.jsonl", "--url", target.url, "--json")).stdout
        )
        assert (said["stored"], said["renumbered"], said["without_beginning"]) == (
            0,
            ["again", "cut"],
            ["cut"],
        )


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["7fdfafe"], scope="session")
async def test_the_export_of_an_earlier_node_keeps_its_versions(release: Path, tmp_path: Path) -> None:
    old = Shoald(tmp_path / "board", environ=environ_of(release) | SMALL)
    try:
        await old.start()
        await export_a_past(old.url, tmp_path / "all.jsonl")
    finally:
        await old.close()
    async with running_node(tmp_path / "target") as target, shoal.connect(target.url) as store:
        said = json.loads(
            (await today("import", tmp_path / "all.jsonl", "--url", target.url, "--json")).stdout
        )
        assert (said["not_kept"], said.get("renumbered")) == (["deletes", "removed_names"], None)
        assert [(await store.streams.read_page(name)).begins_at for name in ("again", "cut")] == [None, 2]


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["d7668b9", "7fdfafe"], scope="session")
async def test_adoption_below_level_9_keeps_the_order_and_refuses_a_shortened_stream_before_it_writes(
    release: Path, commit: str, tmp_path: Path
) -> None:
    async with running_node(tmp_path / "shortened") as source:
        await export_a_past(source.url, tmp_path / "all.jsonl")
        later = await ids(source.url)
    async with running_node(tmp_path / "whole") as source:
        for name in "xyxzy":
            await source.append(name, 1)
        await source.call("PUT", "/v1/streams/x/snapshots/1", {"data": 2})
        first = await ids(source.url)
    old = Shoald(tmp_path / "board", environ=environ_of(release) | SMALL)
    node = Shoald(tmp_path / "board", environ=environ_of(None) | SMALL)
    try:
        await old.start()
        await old.stop()
        await node.start()
        # A single node takes no members, so the command ends with 2 even after it has moved the directory.
        adopt = ("cluster", "add", "n2", "--url", node.url, "--adopt")
        said = (await today(*adopt, tmp_path / "whole", code=2)).stderr
        assert ("cannot keep timestamps" in said) == (commit == "d7668b9")
        said = (await today(*adopt, tmp_path / "shortened", code=2)).stderr
        assert "nothing was written" in said
        assert "`shoal cluster confirm`" in said
        assert await ids(node.url) == first
        await today("cluster", "confirm", "--yes", "--url", node.url)
        assert "other versions" not in (await today(*adopt, tmp_path / "shortened", code=2)).stderr
        assert await ids(node.url) == first + later
        assert len([*tmp_path.glob("*.adopted-1")]) == 2
        async with shoal.connect(node.url) as store:
            assert (await store.aggregate("cut")).state == {"n": 3}
            assert await store.snapshots.exists_at("x", 1)
    finally:
        await node.close()
        await old.close()


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["7fdfafe"], scope="session")
async def test_the_manual_finds_and_corrects_a_wrong_import_of_an_earlier_release(
    release: Path, tmp_path: Path
) -> None:
    if not shutil.which("jq"):
        pytest.skip("install jq")
    file = tmp_path / "old.jsonl"
    async with running_node(tmp_path / "source") as source, shoal.connect(source.url) as store:
        for name in ("tool-1", "tool-2", "tool-1", "account-1", "account-1"):
            await store.streams.append(name, ANY_VERSION, [NewEvent("t", {"n": Sum(1)})])
        await store.snapshots.save("account-1", 0, {"n": Sum(1)})
        await store.streams.scavenge("account-1", keep_versions=1)
        await today("export", file, "--url", source.url)
        original = await ids(source.url)

    async def follow(title: str, url: str, position: int = 0) -> str:
        script = TITLED[title].text.replace("POSITION", str(position))
        printed = await output_of("bash", "-ec", f"export SHOAL_URL={url}\n{script}", cwd=tmp_path)
        (tmp_path / "now.jsonl").unlink(missing_ok=True)
        return printed

    async with running_node(tmp_path / "copy") as copy, shoal.connect(copy.url) as store:
        command = (Path(sys.executable).with_name("shoal"), "import", file, "--url", copy.url)
        assert await (await asyncio.create_subprocess_exec(*command, env=environ_of(release))).wait() == 0
        assert await ids(copy.url) != original
        later = NewEvent("t", {"n": Sum(1)}, event_id="later")
        appended = await store.streams.append("account-1", ANY_VERSION, [later])
        found = await follow("earlier", copy.url)
        assert_printed(TITLED["earlier"].expected_output, found)
        assert "missing" not in found
        printed = await follow("corrected", copy.url, appended.position - 1)
        assert_printed(TITLED["corrected"].expected_output, printed)
        assert await ids(copy.url, "corrected") == [*original, "later"]
        async with shoal.connect(copy.url, store="corrected") as corrected:
            assert (await corrected.aggregate("account-1")).state == {"n": 3}
            assert (await corrected.streams.read_page("account-1")).begins_at == 1
        await store.streams.delete("tool-2")
        found = await follow("earlier", copy.url)
        assert ("missing: tool-2" in found, "moved" in found) == (True, False)
