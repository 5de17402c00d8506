"""Records the files and responses of a shoal release that stores every kind of data. See tests/released/make.py."""

from __future__ import annotations

import asyncio
import json
import lzma
import shutil
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import aiohttp

from shoal.store.transfer.export_file import SUFFIXES
from tests.damage.worn_store import PAGE_BYTES, database_of
from tests.support import ROOT
from tests.support.archives import disk
from tests.support.fakes.device_sender import Sender
from tests.support.fakes.output_target import set_output, until_status
from tests.support.fixtures.http_node import HttpNode
from tests.support.processes.shoald import Shoald
from tests.support.released import data as kept
from tests.support.released import decisions
from tests.support.released.build import environ_of
from tests.support.released.responses import everything, get_all
from tests.support.released.workload import (
    ARCHIVE_NAME,
    DELETED,
    NOWHERE,
    SETTINGS_PATHS,
    Writer,
    readings,
    write_first_run,
    write_second_run,
)
from tests.support.waiting import eventually

SETTINGS = {
    "SHOAL_CLUSTER_ID": "released",
    "SHOAL_NODE_ID": "board-1",
    "SHOAL_STORAGE_RESERVE_BYTES": "0",
    "SHOAL_STORAGE_SEGMENT_BYTES": str(64 * 1024),
}
COMMIT_ROWS = "25"
"""The number of rows per SQLite commit after the recorded node is restarted.

The value is low, so that the recorded data is partly in SQLite's WAL and partly only in the journal.
"""
APPENDS_BEFORE_KILL = 5


def keep(commit: str, release: Path | None) -> None:
    """Records a release's public interface and stored data, for compatibility tests. Blocks.

    `release` is the release's build folder, or None for the current code.
    """
    environ = {**environ_of(release), **SETTINGS}
    kept.write(commit, kept.OFFERS, _printed("surface", environ))
    with TemporaryDirectory(prefix="shoal-released-") as folder:
        asyncio.run(_keep_node(commit, environ, Path(folder)))
        asyncio.run(_keep_input(commit, environ, Path(folder)))
        asyncio.run(_keep_tokens(commit, environ, Path(folder)))
        asyncio.run(_keep_decided(commit, environ, Path(folder)))
        asyncio.run(_keep_sealed(commit, environ, Path(folder)))
        asyncio.run(_keep_sites(commit, environ, Path(folder)))
        asyncio.run(_keep_forked(commit, environ, Path(folder)))
        asyncio.run(_keep_projected(commit, environ, Path(folder)))
        asyncio.run(_keep_log(commit, environ, Path(folder)))
        _keep_aged(commit, environ, Path(folder))
        _keep_salvaged(commit, environ, Path(folder))


def _printed(module: str, environ: Mapping[str, str], *arguments: str) -> Any:
    """Runs `module` of this package in the environment of a release, and returns the JSON that it prints."""
    command = [sys.executable, "-m", f"{__package__}.{module}", *arguments]
    return json.loads(
        subprocess.run(command, cwd=ROOT, env=environ, check=True, stdout=subprocess.PIPE).stdout
    )


async def decided_by(environ: Mapping[str, str], action: str, url: str, stream_id: str) -> Any:
    """Runs the program `decisions` with the client of a release."""
    return await asyncio.to_thread(_printed, "decisions", environ, action, url, stream_id)


async def projected_by(environ: Mapping[str, str], url: str, file: str) -> Any:
    """Runs the program `projections` with the client of a release."""
    return await asyncio.to_thread(_printed, "projections", environ, url, file)


def _shoal(environ: Mapping[str, str], *arguments: str) -> str:
    """Runs a command of a release, and returns its output."""
    command = [sys.executable, "-m", "shoal_host.cli", *arguments]
    return subprocess.run(command, env=environ, check=True, stdout=subprocess.PIPE, text=True).stdout


async def _keep_node(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    archiving = {
        **environ,
        "SHOAL_ARCHIVES": f"{ARCHIVE_NAME}={await asyncio.to_thread(disk, folder / 'archive')}",
    }
    (folder / "backups").mkdir()
    first = Shoald(folder / "board", environ=archiving)
    second = Shoald(folder / "board", environ={**archiving, "SHOAL_STORAGE_COMMIT_ROWS": COMMIT_ROWS})
    async with aiohttp.ClientSession() as session:
        try:
            await first.start()
            await write_first_run(Writer(session, first.url))
            await asyncio.to_thread(_shoal, environ, "backup", f"{folder}/backups", "--url", first.url)
            assert await first.stop() == 0
            await second.start()
            await write_second_run(Writer(session, second.url))
            for kind in ("step", "round"):  # The hard delete has emptied the journal, which causes the step.
                await Writer(session, second.url).append(f"in-{kind}", readings(0, 2))
                await asyncio.to_thread(_shoal, environ, "backup", f"{folder}/backups", "--url", second.url)
            backed_up = await everything(session, second.url, DELETED)
            await _kill_under_load(second, session)
        finally:
            await first.close()
            await second.close()
    kept.pack(folder / "board", commit, kept.BOARD)
    kept.pack(folder / "archive", commit, kept.ARCHIVE)
    kept.pack(folder / "backups", commit, kept.BACKUPS)
    kept.write(commit, "backups.json", backed_up)
    kept.write(commit, "board.json", await _shown(commit, kept.BOARD, environ, folder / "board-again"))


async def _kill_under_load(node: Shoald, session: aiohttp.ClientSession) -> None:
    """Sends SIGKILL while appends are in flight, so that the outcome of the last ones is unknown."""
    acknowledged = asyncio.Event()

    async def append(number: int) -> None:
        with suppress(aiohttp.ClientError):
            for at in range(1_000 * number, 1_000 * (number + 1)):
                await Writer(session, node.url).append(f"writer-{number}", readings(at, 1))
                if at % 1_000 == APPENDS_BEFORE_KILL:
                    acknowledged.set()

    writers = [asyncio.create_task(append(number)) for number in (1, 2)]
    await acknowledged.wait()
    await node.kill9()
    await asyncio.gather(*writers)


async def _keep_input(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    """Records an input in a data directory of its own, because every node that opens it tries to connect."""
    node = Shoald(folder / "input", environ=environ)
    async with aiohttp.ClientSession() as session:
        with socket.socket() as refusing:
            refusing.bind(("127.0.0.1", 0))
            definition = {
                "url": f"mqtt://ada:secret@127.0.0.1:{refusing.getsockname()[1]}",
                "topics": ["home/#"],
                "exclude": ["home/debug/#"],
                "stream_template": "home/{data.id}",
                "time_field": "time",
                "time_zone": "UTC",
                "max_message_bytes": 1_000,
                "gather_ms": 2_000,
                "discover": True,
            }
            try:
                await node.start()
                await Writer(session, node.url).call("PUT", "inputs/home", definition)
                assert await node.stop() == 0
            finally:
                await node.close()
    kept.pack(folder / "input", commit, kept.INPUT)
    kept.write(commit, "input.json", definition)


async def _keep_tokens(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    """Records a token that another has created, in a data directory of its own, which then requires tokens."""
    node = Shoald(folder / "tokens", environ=environ)
    try:
        await node.start()
        assert await node.stop() == 0
        creation = ("tokens", "create", "--role", "admin", "--data-dir", f"{folder}/tokens", "--json")
        first = json.loads(await asyncio.to_thread(_shoal, environ, *creation))["token"]
        await node.start()
        async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {first}"}) as session:
            second = await Writer(session, node.url).call("POST", "tokens", {"role": "admin"}, 201)
            answers = await get_all(session, node.url, ["/v1/tokens"])
        assert await node.stop() == 0
    finally:
        await node.close()
    kept.pack(folder / "tokens", commit, kept.TOKENS)
    kept.write(commit, "tokens.json", {"token": second["token"], "answers": answers})


@asynccontextmanager
async def _running(data_dir: Path, environ: Mapping[str, str]) -> AsyncIterator[HttpNode]:
    """Runs a node of a release, and stops it cleanly."""
    node = Shoald(data_dir, environ=environ)
    async with aiohttp.ClientSession() as session:
        try:
            await node.start()
            yield HttpNode(node.url, session)
            assert await node.stop() == 0
        finally:
            await node.close()


async def _keep_decided(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    """Records a snapshot of `store.decide` in a backup of its own, which is smaller than a journal with its events."""
    async with _running(folder / "decided", environ) as node:
        shown = await decided_by(environ, "fill", node.url, decisions.STREAM)
        backup = await node.call("GET", "/v1/backup", raise_for_status=True)
    (kept.FOLDER / commit / kept.DECIDED).write_bytes(lzma.compress(backup.body))
    kept.write(commit, "decided.json", shown)


async def _keep_sealed(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    """Records the backups that a node makes itself, with every kind of secret, and the key that it has generated."""
    data_dir, sealed = folder / "sealing", folder / "sealed"
    sealed.mkdir()
    backing_up = {
        **environ,
        "SHOAL_BACKUP_DIR": str(await asyncio.to_thread(disk, sealed / "disk")),
        "SHOAL_BACKUP_KEY_FILE": str(sealed / "key"),
    }
    async with _running(data_dir, environ):
        pass
    tokens = {}
    for role in ("admin", "append"):
        creation = ("tokens", "create", "--role", role, "--name", role, "--data-dir", str(data_dir), "--json")
        tokens[role] = json.loads(await asyncio.to_thread(_shoal, environ, *creation))["token"]
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{refusing.getsockname()[1]}"
        urls = {
            "notify": f"http://{address}/secret-of-the-webhook",
            "default": f"http://{address}/secret-of-the-default-target",
            "heartbeat": f"http://{address}/secret-of-the-heartbeat",
            "input": f"mqtt://ada:secret-of-the-input@{address}",
            "output": f"shoal+http://secret-of-the-output@{address}",
        }
        async with _running(data_dir, backing_up) as node:
            node.session.headers["Authorization"] = f"Bearer {tokens['admin']}"
            writer = Writer(node.session, node.url)
            await writer.append("cellar", readings(0, 3))
            hot = {"kind": "value", "field": "celsius", "above": 90}
            await writer.call("PUT", "alarms/hot", {"condition": hot, "notify": [urls["notify"]]})
            trouble = {"condition": {"kind": "problem"}, "for_ms": 10**13, "heartbeat": urls["heartbeat"]}
            await writer.call("PUT", "alarms/trouble", trouble)
            await writer.call("PUT", "alarm-targets", {"notify": [urls["default"]]})
            await writer.call("PUT", "inputs/home", {"url": urls["input"], "topics": ["home/#"]})
            await writer.call("PUT", "outputs/central", {"url": urls["output"]})
            await Sender(node).register()
            answers = await get_all(node.session, node.url, ["/v1/streams/cellar"])
            # The stop then adds a last round.
            await eventually(lambda: writer.call("GET", "health"), lambda found: found.get("last_backup_at"))
    kept.pack(sealed, commit, kept.SEALED)
    kept.write(commit, "sealed.json", {"tokens": tokens, "urls": urls, "answers": answers})


async def _keep_sites(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    """Records a site that has sent six events to a centre, and a backup of the centre that has the first four."""
    sites = folder / "sites"
    sites.mkdir()
    async with _running(folder / "centre", environ) as centre, _running(folder / "site", environ) as site:
        await set_output(site, f"shoal+{centre.url}")
        await site.append("meter", 1, 2, 3, 4)
        await until_status(site, lag=0, transferred=4)
        await asyncio.to_thread(_shoal, environ, "backup", f"{sites}/centre.shoal", "--url", centre.url)
        await site.append("meter", 5, 6)
        await until_status(site, lag=0, transferred=6)
        await set_output(site, NOWHERE)
        await until_status(site, state="failing")
    (folder / "site").rename(sites / "site")
    kept.pack(sites, commit, kept.SITES)


async def _keep_forked(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    """Records a node that runs on an old image of its disk, and has learnt from its backups that it has forked."""
    data_dir = folder / "forked"
    image = folder / "image"
    backups = folder / "forked-backups"
    backups.mkdir()

    async def append_and_back_up(mark: str) -> None:
        async with _running(data_dir, environ) as node:
            assert (await node.append("orders", mark)).status == 201
            await asyncio.to_thread(_shoal, environ, "backup", str(backups), "--url", node.url)

    await append_and_back_up("early")
    shutil.copytree(data_dir, image)
    await append_and_back_up("lost")
    shutil.rmtree(data_dir)
    image.rename(data_dir)
    await append_and_back_up("new")
    kept.pack(data_dir, commit, kept.FORKED)


async def _keep_projected(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    """Records the tables of projections with their node's data directory, since a restore would be another history."""
    projected = folder / "projected"
    projected.mkdir()
    async with _running(folder / "projecting", environ) as node:
        await projected_by(environ, node.url, str(projected / "tables.db"))
    (folder / "projecting").rename(projected / "board")
    kept.pack(projected, commit, kept.PROJECTED)


async def _keep_log(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    summary = _printed("log", environ, str(folder / "log"))
    kept.pack(folder / "log", commit, kept.LOG)
    kept.write(commit, "log.json", summary | await _shown(commit, kept.LOG, environ, folder / "log-again"))


async def age(data_dir: Path, environ: Mapping[str, str]) -> None:
    """Let the release append to a data directory, until the journal no longer has the early events."""
    node = Shoald(data_dir, environ={**environ, **SETTINGS, "SHOAL_STORAGE_COMMIT_ROWS": "20"})
    async with aiohttp.ClientSession() as session:
        try:
            await node.start()
            writer = Writer(session, node.url)
            for batch in range(60):
                # Random ids would not compress, and the recording is kept in the repository.
                events = [
                    {"event_id": f"e{n}", "event_type": "aged", "data": {"n": n, "note": "cold " * 100}}
                    for n in range(10 * batch, 10 * batch + 10)
                ]
                await writer.append(f"aged-{batch % 3}", events)
            async with asyncio.timeout(30):
                while await asyncio.to_thread((data_dir / "journal" / f"{1:016x}.seg").exists):
                    await writer.append("ticks", [{"event_type": "tick", "data": 0}])
            assert await node.stop() == 0
        finally:
            await node.close()


def zero_the_page_with(data_dir: Path, content: bytes) -> None:
    with database_of(data_dir).open("r+b") as file:
        file.seek(file.read().index(content) // PAGE_BYTES * PAGE_BYTES)
        file.write(bytes(PAGE_BYTES))


def _keep_aged(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    """Records the first node with a token, once its early events are only in the databases."""
    aged = kept.unpack(commit, kept.BOARD, folder / "aged")
    asyncio.run(age(aged, environ))
    token = _shoal(environ, "tokens", "create", "--role", "admin", "--data-dir", str(aged)).strip()
    kept.pack(aged, commit, kept.AGED)
    kept.write(commit, "aged.json", {"token": token})


def _keep_salvaged(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    """Records a data directory with placeholders, which the release's own salvage has written."""
    worn, salvaged = folder / "worn", folder / "salvaged"
    asyncio.run(age(worn, environ))
    zero_the_page_with(worn, b'{"n": 50,')
    command = [
        sys.executable,
        "-m",
        "shoal_host.cli",
        "salvage",
        "--data-dir",
        worn,
        "--to",
        salvaged,
        "--json",
    ]
    report = json.loads(subprocess.run(command, env=environ, check=False, stdout=subprocess.PIPE).stdout)
    kept.pack(salvaged, commit, kept.SALVAGED)
    kept.write(commit, "salvaged.json", report["stores"][0])


def _keep_exports(commit: str, environ: Mapping[str, str], url: str) -> None:
    """Exports the store `main` in each lossless format, with the release's own command."""
    with TemporaryDirectory(prefix="shoal-exports-") as folder:
        for suffix in SUFFIXES:
            _shoal(environ, "export", f"{folder}/main{suffix}", "--url", url)
        kept.pack(Path(folder), commit, kept.EXPORTS)


async def _shown(commit: str, name: str, environ: Mapping[str, str], data_dir: Path) -> dict[str, Any]:
    """Starts an earlier release on its recorded data directory, and returns its HTTP responses and receipts."""
    node = Shoald(kept.unpack(commit, name, data_dir), environ=environ)
    async with aiohttp.ClientSession() as session:
        try:
            await node.start()
            responses = await everything(session, node.url, DELETED)
            if name == kept.BOARD:
                async with session.get(f"{node.url}/v1/backup", raise_for_status=True) as backup:
                    (kept.FOLDER / commit / kept.BACKUP).write_bytes(lzma.compress(await backup.read()))
                await asyncio.to_thread(_keep_exports, commit, environ, node.url)
            settings = await get_all(session, node.url, SETTINGS_PATHS)
            return {"answers": responses | settings, "receipts": await Writer(session, node.url).receipts()}
        finally:
            await node.close()
