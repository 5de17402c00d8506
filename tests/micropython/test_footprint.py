"""shoal_mp compiles, and fits into the flash and the heap of a microcontroller."""

import asyncio

import pytest

from tests.support.fakes.scripted_device_node import configure, scripted_node
from tests.support.fixtures.micropython import PACKAGE, call, compile_package, needs_micropython, run


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    return compile_package(tmp_path_factory.mktemp("lib"))


@pytest.fixture(params=["py", "mpy"])
def library(request, compiled):
    return compiled if request.param == "mpy" else PACKAGE.parent


def test_the_deployed_bytecode_has_at_most_20_kb(compiled):
    assert sum(path.stat().st_size for path in (compiled / "shoal_mp").iterdir()) <= 20_480


@needs_micropython
def test_every_module_imports(library, tmp_path):
    names = sorted(path.stem for path in PACKAGE.glob("[!_]*.py"))
    run("\n".join(f"import shoal_mp.{name}" for name in names), tmp_path, library=library, heap="128k")


@pytest.mark.slow
@needs_micropython
async def test_the_live_heap_is_small_and_steady_over_5000_events(library, tmp_path):
    async with scripted_node() as node:
        configure(tmp_path, urls=[node.url])
        used = await asyncio.to_thread(call, "sender", "live_heap", 5, 1000, cwd=tmp_path, library=library)
    print("live heap:", used)  # noqa: T201 - shown with -s
    assert [data["n"] for data in node.data("reading")] == list(range(5000))
    assert len(node.signed_connections) == 1
    assert used[-1] <= 44_000
    assert used[-1] - used[0] <= 2048
