"""The manual's programs, as written, give their results despite a line that fails, a kill, and lost responses."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest

from tests.e2e.test_manual import DEFAULT_URL, PYTHON, TITLED, Block, activated, output_of
from tests.support.processes import recipe_faults
from tests.support.processes.shoald import Shoald
from tests.support.shown_output import assert_printed

RECIPES = [
    block
    for block in PYTHON
    if f"{block.folder}/{block.page}" in {"start/event-sourcing", "guide/projections", "reference/recipes"}
    or "def decode(" in block.text
]
"""The programs that may be run again. The other examples append again in each run."""
OPENING = re.compile(rf'\.open\("main", [^()]*\)|\.connect\("{DEFAULT_URL}"\)')
"""A call that a connection can replace. That leaves out an `open` with a `Config(...)`, which a client cannot pass."""
SAMPLE_STEP = 17


def page_of(block: Block) -> str:
    return block.page


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "step", [pytest.param(SAMPLE_STEP, marks=pytest.mark.slow), pytest.param(1, marks=pytest.mark.soak)]
)
@pytest.mark.parametrize("fault", ["raise", "kill"])
@pytest.mark.parametrize("block", RECIPES, ids=page_of)
def test_a_recipe_survives_a_fault_at_any_line(block: Block, fault: str, step: int, tmp_path: Path) -> None:
    (tmp_path / "recipe.py").write_text(block.text)
    command = [sys.executable, "-P", recipe_faults.__file__, "recipe.py", fault, str(step)]
    results = json.loads(subprocess.check_output(command, cwd=tmp_path, env=activated()))
    assert results
    for line, printed in results.items():
        assert_printed(block.expected_output, f"after a fault in line {line}:\n{printed}")


@asynccontextmanager
async def losing_first_responses(url: str, lost: set[tuple[bytes, bytes]]) -> AsyncIterator[str]:
    """Yield the URL of a proxy that hangs up instead of passing on the first response to each distinct request."""

    async def serve(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_node, to_node = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        request = bytearray()

        async def forward() -> None:
            with suppress(ConnectionError), closing(to_node):
                while data := await from_client.read(65_536):
                    request.extend(data)
                    to_node.write(data)

        forwarding = tasks.create_task(forward())
        with suppress(ConnectionError), closing(to_client):
            while data := await from_node.read(65_536):
                key = (bytes(request.partition(b"\r\n")[0]), bytes(request.partition(b"\r\n\r\n")[2]))
                if request and key not in lost:
                    lost.add(key)
                    break
                request.clear()
                to_client.write(data)
        await forwarding

    async with asyncio.TaskGroup() as tasks:
        server = await asyncio.start_server(lambda *ends: tasks.create_task(serve(*ends)), "127.0.0.1", 0)
        with closing(server):
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.parametrize(
    "block",
    [
        pytest.param(
            block,
            marks=pytest.mark.slow if block in RECIPES else pytest.mark.soak,
        )
        for block in PYTHON
        # The reference shows single calls, some of which rightly report a lost response as an unknown outcome.
        if OPENING.search(block.text) and block.page != "python" and "snapshots.save(" not in block.text
    ],
    ids=page_of,
)
async def test_a_program_survives_the_loss_of_each_first_response(block: Block, tmp_path: Path) -> None:
    node, lost = Shoald(tmp_path / "data"), set[tuple[bytes, bytes]]()
    try:
        await node.start()
        async with losing_first_responses(node.url, lost) as url:
            text = OPENING.sub(f'.connect("{url}")', block.text).replace(DEFAULT_URL, url)
            assert_printed(block.expected_output, await output_of(sys.executable, "-c", text, cwd=tmp_path))
    finally:
        await node.close()
    assert lost


@pytest.mark.slow
@pytest.mark.parametrize(("unguarded", "summary"), [(False, "1 passed"), (True, "1 failed")])
def test_the_test_of_the_bank_passes_only_with_optimistic_concurrency(unguarded, summary, tmp_path):
    (bank,) = [block for block in RECIPES if "def book(" in block.text]
    decide = "decide(account, Account, decision, command_id=booking_id)"
    append = "streams.append(account, shoal.ANY_VERSION, decision(await store.load(account, Account)))"
    (tmp_path / "bank.py").write_text(bank.text.replace(decide, append if unguarded else decide))
    (tmp_path / "test_bank.py").write_text(TITLED["bank_test"].text)
    command = [sys.executable, "-m", "pytest", "test_bank.py"]
    done = subprocess.run(command, cwd=tmp_path, env=activated(), capture_output=True, text=True, check=False)
    assert summary in done.stdout
