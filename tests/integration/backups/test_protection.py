"""The restored copy of a store that asked for a token asks for one too, and the restore prints a new admin token."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
from hashlib import sha256
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal.errors import StorageError
from shoal.model.machine.commands import ChangeTokens
from shoal.node.backups import restore as restore_module
from shoal.node.node import Node
from shoal.raft.log import Kind
from shoal.security.tokens import TokenFile, make_token
from shoal.storage.backups.protection import needs_token
from shoal.storage.backups.round_file import encode_round, needs_token_in
from shoal.storage.transfer.backup_file import BackupFile
from shoal.system.node_files import RECORD_FILE, TOKENS_FILE
from shoal.types import ANY_VERSION
from shoal_host.local import service
from shoal_host.local.service_restore import ServiceRestore
from tests.support.backup_directories import one_round
from tests.support.fixtures.backups import back_up
from tests.support.fixtures.cli import run
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import events, opened, small
from tests.support.fixtures.tokens import add, bearer
from tests.support.waiting import eventually


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk"


@pytest.fixture
async def protected(tmp_path: Path) -> Path:
    await add(tmp_path / "original", "admin")
    async with opened(small(tmp_path / "original")) as node:
        await node.store("main").streams.append("s", ANY_VERSION, events(1))
        return (await back_up(node, tmp_path / "all.shoal")).path


@pytest.fixture
def root(tmp_path: Path) -> Path:
    shutil.copytree(Path(service.__file__).with_name("units"), tmp_path / "root/etc/systemd/system")
    (tmp_path / "root/var/lib/shoal").mkdir(parents=True)
    return tmp_path / "root"


async def shoal(*arguments: object) -> str:
    done = await asyncio.to_thread(run, *map(str, arguments))
    assert done.exit_code == 0, done.output
    return done.stdout


async def restore(*arguments: object) -> str | None:
    return json.loads(await shoal("restore", *arguments, "--json"))["admin_token"]


async def statuses(data_dir: Path, *tokens: str | None) -> list[int]:
    """Start a node, and return its response to each token on a route that needs the role `admin`."""
    async with running_node(data_dir) as node:
        return [
            (await node.call("GET", "/v1/backup", headers=bearer(each) if each else {})).status
            for each in tokens
        ]


def token_count(data_dir: Path) -> int | None:
    file = TokenFile(data_dir)
    return len(file.tokens()) if file.requires_token() else None


async def test_a_copy_and_its_copy_admit_only_the_token_that_was_printed(tmp_path: Path) -> None:
    token = await add(tmp_path / "0", "admin")
    for number in (0, 1):
        async with running_node(tmp_path / str(number)) as node:
            await shoal("backup", tmp_path / f"{number}.shoal", "--url", node.url, "--token", token)
        copy, former = tmp_path / str(number + 1), token
        printed = await shoal("restore", tmp_path / f"{number}.shoal", "--data-dir", copy)
        (token,) = re.findall(r"shoal_[0-9a-f]{64}", printed)
        assert await statuses(copy, None, former, token) == [401, 401, 200]


async def test_the_last_increment_decides(tmp_path: Path) -> None:
    data = tmp_path / "data"
    async with opened(small(data)) as node:
        chain = [await back_up(node, tmp_path / "open")]
        await add(data, "append")
        chain.append(await back_up(node, tmp_path / "first token", chain[-1]))
        await asyncio.to_thread(lambda: TokenFile(data).remove(TokenFile(data).tokens()[0].id))
        chain.append(await back_up(node, tmp_path / "all revoked", chain[-1]))
        (data / TOKENS_FILE).unlink()
        chain.append(await back_up(node, tmp_path / "opened again", chain[-1]))
    for count, is_protected in enumerate([False, True, True, False], 1):
        token = await restore(*(each.path for each in chain[:count]), "--data-dir", tmp_path / str(count))
        found = await asyncio.to_thread(token_count, tmp_path / str(count))
        assert (token is not None, found) == (is_protected, 1 if is_protected else None)


@pytest.mark.parametrize(("appends", "kind"), [(0, "step"), (1, "round")])
@pytest.mark.parametrize("rounds_before", [0, 1])
async def test_a_directory_learns_of_the_first_token_even_if_nothing_else_changes(
    tmp_path: Path, disk: Path, appends: int, kind: str, rounds_before: int
) -> None:
    async with opened(small(tmp_path / "data")) as node:
        streams = node.store("main").streams
        await one_round(node, disk)
        for _ in range(rounds_before):
            await streams.append("s", ANY_VERSION, events(1))
            await one_round(node, disk)
        before = await asyncio.to_thread(lambda: max(disk.rglob("*.shoal"), key=lambda each: each.name))
        await add(tmp_path / "data", "admin")
        for _ in range(appends):
            await streams.append("s", ANY_VERSION, events(1))
        assert [await one_round(node, disk), await one_round(node, disk)] == [[kind], []]
    assert await restore(disk, "--data-dir", tmp_path / "latest")
    assert await restore(before, "--data-dir", tmp_path / "earlier") is None


@pytest.mark.slow
async def test_another_machine_learns_of_the_first_token_too(tmp_path: Path, disk: Path) -> None:
    async with running_node(tmp_path / "data") as node:
        await shoal("backup", disk, "--url", node.url)
        token = await add(tmp_path / "data", "admin")
        said = [await shoal("backup", disk, "--url", node.url, "--token", token) for _ in range(2)]
    assert ["nothing has changed" in each for each in said] == [False, True]
    token = await restore(disk, "--until", "0s", "--data-dir", tmp_path / "copy")
    assert await statuses(tmp_path / "copy", None, token) == [401, 200]


@pytest.mark.parametrize("damaged", [TOKENS_FILE, RECORD_FILE, None])
async def test_a_node_that_admits_nobody_counts_as_asking(tmp_path: Path, damaged: str | None) -> None:
    config = small(tmp_path / "data")
    async with opened(config if damaged else replace(config, listen="0.0.0.0:4589")) as node:
        if damaged:
            (config.data_dir / damaged).write_text("damaged")
        assert (await back_up(node, tmp_path / "backup")).foot.needs_token


@pytest.mark.slow
async def test_a_member_whose_file_lags_behind_the_log_counts_as_asking(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("shoal.cluster.token_sync.TokenSync._synchronise", lambda _: asyncio.sleep(0))
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        member = await cluster.grow(1)
        node = member.node.node
        await member.node.tokens._submit(ChangeTokens([make_token("admin")[1]], []))
        await eventually(lambda: node.shared_tokens.tokens)
        assert await asyncio.to_thread(token_count, node.config.data_dir) is None
        assert (await back_up(node, tmp_path / "backup")).foot.needs_token


async def test_a_round_of_an_earlier_release_leaves_the_decision_to_the_file_before(protected: Path) -> None:
    # The entry looks like the statement, which counts only after the blocks.
    content = encode_round("0" * 16, [(Kind.NORMAL, 1, 1, b"SPROTECT\0")])
    earlier = content[: content.rindex(b"SPROTECT")] + content[content.rindex(b"SMEMBERS") : -32]
    earlier += sha256(earlier).digest()
    assert (needs_token_in(content), needs_token_in(earlier)) == (False, None)
    (file := protected.with_name("round")).write_bytes(earlier)
    assert await asyncio.to_thread(lambda: needs_token([BackupFile(protected)], [file]))


@pytest.mark.parametrize("step", ["keep_only", "write_current"])
async def test_an_interrupted_restore_leaves_no_usable_copy_and_no_unknown_token(
    protected: Path, tmp_path: Path, monkeypatch, step: str
) -> None:
    def interrupt(*arguments, write=restore_module.write_current) -> None:
        if not str(arguments[-1]).startswith(restore_module.RESTORING):
            raise KeyboardInterrupt
        write(*arguments)

    copy = tmp_path / "copy"
    with monkeypatch.context() as patch:
        patch.setattr(TokenFile if step == "keep_only" else restore_module, step, interrupt)
        assert (await asyncio.to_thread(run, "restore", str(protected), "--data-dir", str(copy))).exit_code
    with pytest.raises(StorageError, match="run the same `shoal restore` once more"):
        await Node.open(small(copy))
    token = await restore(protected, "--data-dir", copy)
    assert (await statuses(copy, None, token), await asyncio.to_thread(token_count, copy)) == ([401, 200], 1)


async def test_a_service_gets_a_new_token_only_if_it_has_none(protected: Path, root: Path) -> None:
    data, options = root / "var/lib/shoal", (protected, "--service", "--root", root, "--yes")
    (token,) = re.findall(r"shoal_[0-9a-f]{64}", await shoal("restore", *options))
    assert await restore(*options) is None
    assert (await statuses(data, None, token), await asyncio.to_thread(token_count, data)) == ([401, 200], 1)


@pytest.mark.parametrize("step", ["_finish", "_add_admin"])
async def test_an_interrupted_restore_of_a_service_admits_nobody_until_it_is_repeated(
    protected: Path, root: Path, monkeypatch, step: str
) -> None:
    def interrupt(_: ServiceRestore) -> None:
        raise KeyboardInterrupt

    data, options = root / "var/lib/shoal", (str(protected), "--service", "--root", str(root), "--yes")
    with monkeypatch.context() as patch:
        patch.setattr(ServiceRestore, step, interrupt)
        assert (await asyncio.to_thread(run, "restore", *options)).exit_code
    assert await asyncio.to_thread(token_count, data) == 0
    assert await statuses(data, None, await restore(*options)) == [401, 200]


@pytest.mark.slow
async def test_a_service_whose_key_brings_tokens_back_gets_no_other(
    tmp_path: Path, disk: Path, root: Path
) -> None:
    (disk / "shoal-archive").touch()
    token, key = await add(tmp_path / "data", "admin"), tmp_path / "key"
    settings = {"backup_dir": str(disk), "backup_key_file": str(key), "backup_every": "1s"}
    async with running_node(tmp_path / "data", settings):
        await eventually(lambda: asyncio.to_thread(lambda: [*disk.rglob("*.secrets")]))
    assert await restore(disk, "--service", "--root", root, "--yes", "--key-file", key) is None
    assert await statuses(root / "var/lib/shoal", None, token) == [401, 200]
    assert await restore(disk, "--data-dir", tmp_path / "copy")
