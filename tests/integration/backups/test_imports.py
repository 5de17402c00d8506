"""Backups that are made before, between and after imports restore a store with the original's answers."""

from __future__ import annotations

import pytest

from tests.support.fixtures.http_node import running_node
from tests.support.imported_shop import answers_at, command, exported_shop

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    return exported_shop(tmp_path_factory.mktemp("shop"))


async def restored_answers(data_dir, *backups):
    assert (await command("verify", *backups))["ok"]
    await command("restore", *backups, "--data-dir", data_dir)
    assert (await command("verify", "--data-dir", data_dir))["ok"]
    async with running_node(data_dir) as node:
        return await answers_at(node.url)


async def test_full_and_incremental_backups_keep_what_imports_have_skipped(shop, tmp_path):
    empty, half, rest, full = (tmp_path / f"{name}.shoal" for name in ("empty", "half", "rest", "full"))
    async with running_node(tmp_path / "copy") as node:
        await command("backup", empty, "--url", node.url)
        for file, backup, earlier in ((shop.half, half, empty), (shop.file, rest, half)):
            await command("import", file, "--url", node.url)
            await command("backup", backup, "--after", earlier, "--url", node.url)
        await command("backup", full, "--url", node.url)
    assert await restored_answers(tmp_path / "a", empty, half) == shop.half_answers
    assert await restored_answers(tmp_path / "b", empty, half, rest) == shop.answers
    assert await restored_answers(tmp_path / "c", full) == shop.answers


async def test_the_rounds_of_a_directory_replay_imports(shop, tmp_path):
    (directory := tmp_path / "backups").mkdir()
    async with running_node(tmp_path / "copy") as node:
        await command("backup", directory, "--url", node.url)
        for file, wanted in ((shop.half, shop.half_answers), (shop.file, shop.answers)):
            await command("import", file, "--url", node.url)
            await command("backup", directory, "--url", node.url)
            assert await restored_answers(tmp_path / file.stem, directory) == wanted
    assert (await command("verify", directory))["rounds"] == 2
