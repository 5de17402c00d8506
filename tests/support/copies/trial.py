"""One trial: an original with a past, the nodes and files of its copies, and what the imports have said."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from typing import Any

from shoal import connect
from shoal.store.transfer.export_file import Reader
from shoal.types import Event
from tests.support.copies.past import Past
from tests.support.copies.questions import Answers, ask
from tests.support.copies.site import Site, shoal
from tests.support.copies.verdict import NAMING, Report, Verdict
from tests.support.fixtures.http_node import running_node


def ids_in(file: Path) -> set[str]:
    with file.open("rb") as opened:
        return {item.event_id for item in Reader(opened) if isinstance(item, Event)}


class Trial:
    past: Past
    source: Site

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self.folder = folder
        self.stack = stack
        self.report = Report()
        self.original: Answers = {}
        self._numbers = count()

    def path(self, suffix: str = "") -> Path:
        return self.folder / f"{next(self._numbers)}{suffix}"

    async def start(
        self, data_dir: Path | None = None, store: str = "main", token: str | None = None, **values: Any
    ) -> Site:
        data_dir = data_dir or self.path()
        node = await self.stack.enter_async_context(running_node(data_dir, values))
        client = await self.stack.enter_async_context(connect(node.url, store=store, token=token))
        return Site(node.url, client, data_dir, token)

    async def export(self, *options: object, of: Site | None = None) -> Path:
        file = self.path(".jsonl")
        await (of or self.source).shoal("export", file, *options)
        return file

    async def backup(self) -> Path:
        file = self.path(".shoal")
        await shoal("backup", file, "--url", self.source.url)
        return file

    async def export_backup(self, *options: object) -> Path:
        file = self.path(".jsonl")
        await shoal("export", file, "--backup", await self.backup(), *options)
        return file

    async def restored(self) -> Site:
        data_dir = self.path()
        await shoal("restore", await self.backup(), "--data-dir", data_dir)
        return await self.start(data_dir)

    async def load(self, *arguments: Path | str, into: Site | None = None, codes=(0, 3)) -> Site:
        """Import into a site, by default a new one, and note what the command says."""
        into = into or await self.start()
        result = await into.shoal("import", *arguments, "--json", codes=codes)
        said = (
            json.loads(result.stderr.splitlines()[-1])["error"]
            if result.exit_code
            else json.loads(result.stdout)
        )
        for key in (*NAMING, "not_kept"):
            self.report.said[key].update(said.get(key, ()))
        for file in arguments:
            if isinstance(file, Path) and result.exit_code in {0, 3}:
                self.report.offered |= await asyncio.to_thread(ids_in, file)
        return into

    async def ask_original(self) -> None:
        self.original = self.original or await ask(self.source.store, self.past)

    async def faults(self, copy: Site) -> list[str]:
        await self.ask_original()
        uncut, copied = await ask(self.past.uncut, self.past), await ask(copy.store, self.past)
        return [*Verdict(self.past, self.report, self.original, uncut, copied).faults()]
