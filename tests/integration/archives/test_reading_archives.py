"""Tests that `shoal read --archive` reports missing events, and never mixes different stores' archives."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from shoal.config import load
from shoal.errors import ConfigError
from shoal.storage.disk.files import RealFiles
from shoal.storage.transfer.archive_files import ArchiveDirectory
from shoal.store.common.archives import Archived
from shoal.types import ANY_VERSION, Event
from tests.support.archives import disk, with_archives
from tests.support.fixtures.cli import run
from tests.support.fixtures.nodes import events, opened


def write(path: Path, first: int, last: int, history: str = "a", data: bytes = b"1") -> None:
    made = [Event("s", n, n + 1, f"id-{n}", "e", (n + 1) * 10**15, data) for n in range(first, last + 1)]
    ArchiveDirectory(RealFiles(), disk(path), f"{first:x}").write(Archived("main", history * 16, 0, made))


def read(*options: object) -> tuple[list[int], Any]:
    document = json.loads(run("read", "s", "--json", *map(str, options)).stdout)
    document["missing"] = [tuple(each.values()) for each in document["missing"]]
    return [event["version"] for event in document["events"]], document


def test_overlapping_files_are_merged_and_gaps_are_named(tmp_path: Path) -> None:
    write(tmp_path / "a", 2, 6)
    write(tmp_path / "b", 3, 4)
    write(tmp_path / "b", 6, 7)
    write(tmp_path / "a", 10, 11)
    both = ("--archive", tmp_path / "a", "--archive", tmp_path / "b")
    versions, document = read(*both)
    assert (versions, document["missing"]) == ([2, 3, 4, 5, 6, 7, 10, 11], [(0, 1), (8, 9)])
    assert read(*both, "--backward")[0] == versions[::-1]
    versions, document = read(*both, "--from", 6, "--count", 2)
    assert (versions, document["next"], document["missing"]) == ([6, 7], 10, [(8, 9)])
    assert read(*both, "--since", "2100-01-01", "--until", "2170-01-01")[0] == [4, 5]
    assert "versions 8 to 9 are missing" in run("read", "s", *map(str, both)).stderr


def test_a_damaged_file_is_reported_and_the_others_are_read(tmp_path: Path) -> None:
    write(tmp_path, 0, 3)
    (file,) = tmp_path.rglob("*.lz4")
    file.write_bytes(file.read_bytes()[:20])
    write(tmp_path, 2, 5)
    result = run("read", "s", "--archive", str(tmp_path))
    assert result.exit_code == 1
    assert file.name in result.stderr
    assert "versions 0 to 1 are missing" in result.stderr
    assert len(result.stdout.splitlines()) == 4


def test_stores_on_one_disk_are_merged_only_on_request_and_only_if_they_agree(tmp_path: Path) -> None:
    write(tmp_path, 0, 3, "a")
    write(tmp_path, 3, 5, "b")
    write(tmp_path, 3, 5, "c", b"2")
    a, b, c = (tmp_path / f"main-{each * 16}" for each in "abc")
    assert "several stores" in run("read", "s", "--archive", str(tmp_path)).stderr
    assert read("--archive", a, "--archive", b)[0] == [*range(6)]
    assert "different events" in run("read", "s", "--archive", str(a), "--archive", str(c)).stderr
    assert "no events of 't'" in run("read", "t", "--archive", str(tmp_path)).stderr


def test_a_recreated_stream_gets_new_files(tmp_path: Path) -> None:
    usb = disk(tmp_path / "usb")

    async def delete_and_recreate() -> None:
        async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
            streams = node.store("main").streams
            for _ in range(2):
                await streams.append("s", ANY_VERSION, events(3))
                await streams.scavenge("s", keep_versions=1, require_snapshot=False, archive="usb")
                await streams.delete("s")

    asyncio.run(delete_and_recreate())
    versions, document = read("--archive", usb)
    assert (versions, document["missing"], document["recreated_at"]) == ([0, 1, 3, 4], [(2, 2)], [3])


def test_archives_are_configured_by_option_variable_or_file() -> None:
    wanted = {"usb": Path("/mnt/a=b"), "nas": Path("/n")}
    assert load({"archives": ["usb=/mnt/a=b", "nas=/n"]}, {}, None).archives == wanted
    assert load({}, {"SHOAL_ARCHIVES": "usb=/mnt/a=b, nas=/n"}, None).archives == wanted
    assert load({}, {}, '[archives]\nusb = "/mnt/a=b"\nnas = "/n"').archives == wanted
    for wrong in ("/mnt/usb", "usb=", "a/b=/x", "usb=/a,usb=/b", "usb=~/a"):
        with pytest.raises(ConfigError):
            load({}, {"SHOAL_ARCHIVES": wrong}, None)
