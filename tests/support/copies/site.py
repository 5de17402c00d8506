"""A store on a running node, and the `shoal` commands that work on it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import NamedTuple

from click.testing import CliRunner, Result

from shoal import Store
from shoal_host.group import main


async def shoal(*arguments: object, codes: tuple[int, ...] = (0,)) -> Result:
    """Run the command in a thread, while the nodes respond on the event loop."""
    result = await asyncio.to_thread(CliRunner().invoke, main, [*map(str, arguments)], catch_exceptions=False)
    assert result.exit_code in codes, result.output
    return result


class Site(NamedTuple):
    url: str
    store: Store
    data_dir: Path
    token: str | None = None

    async def shoal(self, *arguments: object, codes: tuple[int, ...] = (0,)) -> Result:
        token = ("--token", self.token) if self.token else ()
        return await shoal(*arguments, "--url", self.url, "--store", self.store.name, *token, codes=codes)
