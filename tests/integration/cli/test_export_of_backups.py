"""`shoal export --backup` reads a backup without a node, and leaves nothing behind."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from unittest.mock import Mock

import apsw
import pytest
from click.testing import CliRunner

from shoal import ANY_VERSION, NewEvent, connect
from shoal.errors import DiskFull
from shoal.store import retention
from shoal.types import timestamp
from shoal_host.commands.data import export
from shoal_host.group import main
from tests.damage.worn_store import contents
from tests.support.fixtures.http_node import running_node
from tests.support.processes.shoald import clean_environ

SELECTIONS = [
    ("all.jsonl",),
    ("some.jsonl", "--pattern", "att*", "--type", "measured"),
    ("span.jsonl", "--since", "2020-01-02", "--until", "2020-01-04", "--after", "1"),
    ("shop.jsonl", "--store", "shop"),
    ("table.csv", "--bom"),
]


def shoal(*words: object, code: int = 0):
    result = CliRunner().invoke(main, [*map(str, words)], catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


@pytest.fixture(scope="module")
def made(tmp_path_factory) -> Path:
    """Make two backups around a delete, and the node's own exports at the time of the first."""
    directory = tmp_path_factory.mktemp("made")
    (directory / "backups").mkdir()

    async def fill() -> None:
        async with running_node(directory / "data") as node, connect(node.url) as store:

            async def command(*words: object) -> str:
                return (await asyncio.to_thread(shoal, *words, "--url", node.url)).stderr

            await node.call("PUT", "/v1/stores/shop")
            await node.call("POST", "/v1/stores/shop/streams/till", [{"event_type": "sold", "data": 1}])
            for day in range(1, 7):
                reading = NewEvent("measured", {"celsius": day}, occurred_at=f"2020-01-0{day}T12:00:00Z")
                await store.streams.append("attic", ANY_VERSION, [reading, NewEvent("noted", {})])
            await store.streams.append("guest", ANY_VERSION, [NewEvent("arrived", {})])
            await store.snapshots.save("guest", 0, {})
            for name, *options in SELECTIONS:
                notes = await command("export", directory / name, *options)
                await asyncio.to_thread((directory / f"{name}.notes").write_text, notes)
            await command("backup", directory / "first.shoal")
            await command("backup", directory / "backups")
            await asyncio.to_thread((directory / "time").write_text, timestamp(time.time_ns() // 1000))
            await store.streams.delete("guest")
            await store.retention.set("attic", max_count=1)
            await command("backup", directory / "second.shoal", "--after", directory / "first.shoal")
            await command("backup", directory / "backups")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(retention, "INTERVAL_S", 3_600)
        patch.setenv("XDG_STATE_HOME", str(directory / "state"))
        asyncio.run(fill())
    return directory


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    (directory := tmp_path / "scratch").mkdir()
    monkeypatch.delenv("SQLITE_TMPDIR", raising=False)
    monkeypatch.setenv("TMPDIR", str(directory))
    monkeypatch.chdir(tmp_path)
    yield directory
    assert [*directory.iterdir()] == []


def streams_in(path: str) -> list[str]:
    return [
        each["stream_id"]
        for line in Path(path).read_text().splitlines()
        if "stream_id" in (each := json.loads(line))
    ]


@pytest.mark.parametrize("words", SELECTIONS, ids=lambda words: words[0])
def test_it_writes_what_the_node_would_have_written(made, words, monkeypatch, caplog) -> None:
    monkeypatch.setenv("SHOAL_URL", "http://127.0.0.1:1")
    monkeypatch.setenv("SHOAL_BACKUP_DIR", str(made / "backups"))
    name, before = words[0], contents(made / "backups")
    done = shoal(
        "export", *words, "--backup", made / "backups", "--as-of", (made / "time").read_text(), "--json"
    )
    taken, _, notes = done.stderr.partition("\n")
    assert taken == f"taking the backup of {json.loads(done.stdout)['backup_made_at']}"
    assert notes == (made / f"{name}.notes").read_text()
    own, of_node = (
        [line.partition(',"check":')[0] for line in path.read_text().splitlines()[1:]]
        for path in (Path(name), made / name)
    )
    assert own == of_node
    assert len(own) > 1
    assert (contents(made / "backups"), caplog.messages) == (before, [])


def test_it_takes_the_latest_backup_or_the_named_files(made) -> None:
    shoal("export", "latest.jsonl", "--backup", made / "backups")
    assert (
        "taking the backup of 20" in shoal("export", "first.jsonl", "--backup", made / "first.shoal").stderr
    )
    shoal("export", "both.jsonl", "--backup", made / "first.shoal", "--backup", made / "second.shoal")
    assert streams_in("latest.jsonl") == streams_in("both.jsonl") == ["attic"] * 12
    assert streams_in("first.jsonl") == ["attic"] * 12 + ["guest"]
    origin = json.loads(Path("first.jsonl").read_text().partition("\n")[0])["origin"]
    assert {*origin} == {"store", "head", "backup_made_at"}
    late = shoal("export", "late.jsonl", "--backup", made / "backups", "--pattern", "guest")
    assert "take an earlier one" in late.stderr


def test_a_policy_removes_nothing_during_a_slow_export(made, monkeypatch) -> None:
    async def slowly(job, start=export._start):
        await asyncio.sleep(1)
        return await start(job)

    monkeypatch.setattr(retention, "INTERVAL_S", 0.5)
    monkeypatch.setattr(export, "_start", slowly)
    shoal("export", "all.jsonl", "--backup", made / "backups")
    assert streams_in("all.jsonl") == ["attic"] * 12


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (("--as-of", "2h"), 2, "--as-of needs --backup"),
        (("--backup", "backups", "--url", "http://127.0.0.1:1"), 2, "leave out --url"),
        (("--backup", "backups", "--as-of", "2020-01-01"), 2, "give a later --as-of"),
        (("--backup", "first.shoal", "--as-of", "2h"), 2, "--as-of chooses from a directory"),
        (("--backup", "backups", "--store", "annex"), 4, "(main, shop)"),
        (("--backup", "data"), 2, "has no backups"),
    ],
)
def test_a_mistake_is_explained(made, words, code, said, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(made)
    assert said in shoal("export", tmp_path / "out.jsonl", *words, code=code).stderr
    assert [*tmp_path.glob("out*")] == []


@pytest.mark.parametrize(("option", "said"), [("--as-of", "in the future"), ("--until", "pass --as-of")])
def test_a_time_that_chooses_no_backup_is_pointed_out(made, option, said) -> None:
    assert said in shoal("export", "all.jsonl", "--backup", made / "backups", option, "2200-01-01").stderr


def test_a_damaged_latest_backup_is_not_passed_over_in_silence(made) -> None:
    (last,) = shutil.copytree(made / "backups", Path("copy")).rglob("*-round-*")
    last.write_bytes(last.read_bytes()[:-1])
    option, time_ = shoal("export", "all.jsonl", "--backup", "copy", code=7).stderr.split()[-2:]
    shoal("export", "all.jsonl", "--backup", "copy", option, time_)
    assert "guest" in streams_in("all.jsonl")


@pytest.mark.parametrize("error", [DiskFull("the disk is full"), apsw.IOError("disk I/O error")])
def test_a_failing_disk_is_blamed_on_the_scratch_space(made, monkeypatch, error) -> None:
    monkeypatch.setattr("shoal.node.backups.restore.import_backups", Mock(side_effect=error))
    assert "set TMPDIR" in shoal("export", "all.jsonl", "--backup", made / "backups", code=5).stderr


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
@pytest.mark.parametrize("step", ["shoal.node.backups.restore.make_journal", f"{export.__name__}._left_out"])
def test_a_signal_leaves_no_scratch_space(made, tmp_path, number, step) -> None:
    program = (
        "import os, signal, unittest.mock; from shoal_host.group import main\n"
        "signal.signal(signal.SIGINT, signal.default_int_handler); signal.signal(signal.SIGHUP, signal.SIG_DFL)\n"
        f"with unittest.mock.patch({step!r}, lambda *_, **__: os.kill(os.getpid(), {number}) or []): main()"
    )
    command = [sys.executable, "-c", program, "export", "all.jsonl", "--backup", made / "backups"]
    assert subprocess.run(command, env=clean_environ(), check=False).returncode == 130
    assert [*tmp_path.glob("all*")] == []
