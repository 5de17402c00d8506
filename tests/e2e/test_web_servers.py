"""The manual's examples for web servers and workers, under the real gunicorn, Django, uvicorn and FastAPI."""

from __future__ import annotations

import asyncio
import re
import socket
import sqlite3
import sys
from contextlib import asynccontextmanager, closing
from pathlib import Path

import aiohttp
import pytest

import shoal
from tests.e2e.test_manual import PYTHON, TITLED, output_of
from tests.support.fixtures.http_node import running_node
from tests.support.processes.shoald import clean_environ
from tests.support.waiting import equal_to, eventually

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs/guide/web-servers.md").read_text()
GUIDE = (Path(__file__).parents[2] / "docs/guide/projections.md").read_text()
EXAMPLES = dict(re.findall(r"^```python (\w+)\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL))
DJANGO_PROJECT = """
from django.conf import settings
from django.core.signals import request_started
from django.core.wsgi import get_wsgi_application
from django.db import connections

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(ROOT_URLCONF="shop", ALLOWED_HOSTS=["*"], DATABASES={"default": database})
app = get_wsgi_application()

import shop

shop.store.streams.exists("visits")  # so that a preloading server forks with open connections

def query(**_):
    # Django refuses this if it sees an event loop. Its shared connection would not survive gevent's late patching.
    connections.create_connection("default").cursor().execute("SELECT 1")

request_started.connect(query)
"""
GUNICORN = "gunicorn project:app --workers 2 --bind fd://{fd} --no-control-socket"
SERVERS = {
    "preload": ("django", f"{GUNICORN} --preload"),
    "preload-gevent": ("django", f"{GUNICORN} --preload --worker-class gevent"),
    "gevent": ("django", f"{GUNICORN} --worker-class gevent"),
    "uvicorn": ("fastapi", "uvicorn shop:app --fd {fd}"),
}


@asynccontextmanager
async def running(command, folder, url, fds=()):
    """Run a module until the block ends. It must then end on SIGTERM, without a traceback."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", *command.split()),
        cwd=folder,
        env=clean_environ() | {"SHOAL_URL": url.replace("127.0.0.1", "localhost")},
        pass_fds=fds,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        yield process
    finally:
        process.terminate()
        complaints = (await process.communicate())[1].decode()
        assert not re.search("Traceback|Unclosed|SIGKILL", complaints), complaints


@pytest.mark.parametrize(("example", "command"), SERVERS.values(), ids=SERVERS)
async def test_each_request_appends_one_event(tmp_path, example, command):
    (tmp_path / "shop.py").write_text(EXAMPLES[example])
    (tmp_path / "project.py").write_text(DJANGO_PROJECT)
    (tmp_path / "gunicorn.conf.py").write_text("def post_worker_init(worker): print('ready', flush=True)")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, port = listener.fileno(), listener.getsockname()[1]
        async with (
            running_node(tmp_path / "board") as node,
            running(command.format(fd=fd), tmp_path, node.url, [fd]) as server,
            aiohttp.ClientSession(raise_for_status=True, timeout=aiohttp.ClientTimeout(60)) as session,
        ):
            for _ in range(
                2 if example == "django" else 0
            ):  # a worker that is still starting would miss SIGTERM
                await server.stdout.readuntil(b"ready")

            async def visit():
                body = {"customer": "Ada", "spent": 1.5}
                async with session.post(f"http://127.0.0.1:{port}/visits", json=body) as response:
                    return (await response.json())["version"]

            assert sorted(await asyncio.gather(*(visit() for _ in range(40)))) == list(range(40))


async def test_the_test_of_the_fastapi_example_passes(tmp_path):
    (tmp_path / "shop.py").write_text(EXAMPLES["fastapi"])
    (tmp_path / "test_shop.py").write_text(EXAMPLES["fastapi_test"])
    environ = clean_environ() | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "pytest", "-Werror", cwd=tmp_path, env=environ, stdout=asyncio.subprocess.PIPE
    )
    said = (await process.communicate())[0].decode()
    assert "1 passed" in said, said


async def test_the_worker_ends_on_sigterm_with_its_events_acknowledged(tmp_path):
    (tmp_path / "worker.py").write_text(EXAMPLES["worker"])
    async with running_node(tmp_path / "board") as node, shoal.connect(node.url) as store:
        await store.streams.append("visits", shoal.NO_STREAM, [shoal.NewEvent("visited", {})] * 3)
        async with running("worker", tmp_path, node.url) as worker:
            await worker.stdout.readuntil(b"visit 2")
        assert (worker.returncode, (await store.subscriptions.stats("greeter")).lag) == (0, 0)


async def test_the_guides_follower_ends_on_sigterm_holds_back_retention_and_is_replaced(tmp_path):
    (first,) = [block for block in PYTHON if (block.folder, block.page) == ("guide", "projections")]
    (tmp_path / "tables.py").write_text(first.text.partition("\nwith shoal")[0])
    for name in ("follower", "replacing"):
        (tmp_path / f"{name}.py").write_text(TITLED[name].text)
    paid = shoal.NewEvent("paid", {"article": "tea", "cents": 1})

    def sold(table="sales"):
        with closing(sqlite3.connect(tmp_path / "orders.db")) as database:
            return database.execute(f"SELECT sum(cents) FROM {table}").fetchone()[0]

    async with running_node(tmp_path / "board") as node, shoal.connect(node.url) as store:

        async def run(script):
            return await output_of("bash", "-ec", f"export SHOAL_URL={node.url}; {script}", cwd=tmp_path)

        async with running("follower", tmp_path, node.url) as follower:
            await store.streams.append("order-1", shoal.NO_STREAM, [paid] * 200)
            await eventually(lambda: asyncio.to_thread(sold), equal_to(200), ignoring=sqlite3.Error)
        assert follower.returncode == 0
        await store.streams.append("order-2", shoal.NO_STREAM, [paid] * 101)
        await store.streams.scavenge("order-2", keep_versions=1, require_snapshot=False)
        await run(TITLED["hold"].text)
        await store.streams.scavenge("order-2", keep_versions=1, require_snapshot=False)
        assert await run("python replacing.py") == ""
        assert await asyncio.to_thread(sold, "sales_2") == 301
        (delete,) = re.findall(r"`(shoal subscription delete .*?)`", GUIDE)
        await run(delete)
        assert await store.subscriptions.list() == []
