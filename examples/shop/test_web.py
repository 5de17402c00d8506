"""Two workers of the web server and a node, each in its own process. These tests need fastapi and uvicorn."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from .ids import uuid7

pytestmark = pytest.mark.slow

TEA = {"customer": "Ada", "article": "tea", "quantity": 2}


def call(port: int, method: str, path: str, body: object = None, key: UUID | None = None) -> tuple[int, Any]:
    headers = {"Content-Type": "application/json", "Idempotency-Key": str(key or uuid7())}
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path, json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, json.loads(response.read() or "null")


@contextmanager
def started(environ: dict[str, str], *arguments: str, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a module until the block ends."""
    command = [sys.executable, "-m", *arguments]
    above_the_package = Path(__file__).parents[__name__.count(".")]
    with subprocess.Popen(command, cwd=above_the_package, env=environ, **options) as process:  # noqa: S603 - our own
        try:
            yield process
        finally:
            process.terminate()


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[dict[int, subprocess.Popen[bytes]]]:
    """Each worker has its own port, so that a test can choose between them."""
    if not (find_spec("fastapi") and find_spec("uvicorn")):
        pytest.skip("install fastapi and uvicorn")
    environ = {name: value for name, value in os.environ.items() if not name.startswith("SHOAL_")}
    with ExitStack() as stack:
        arguments = ("shoal", "--data-dir", str(tmp_path / "node"), "--listen", "127.0.0.1:0")
        node = stack.enter_context(started(environ, *arguments, stdout=subprocess.PIPE))
        assert node.stdout
        url = node.stdout.readline().decode().removeprefix("shoald ready on ").split()[0]
        environ |= {"SHOAL_URL": url, "SHOP_DATA": str(tmp_path)}
        running = {}
        for _ in range(2):
            # The worker inherits the socket, because another program could take a port that is closed in between.
            with socket.create_server(("127.0.0.1", 0)) as listener:
                fd, port = listener.fileno(), listener.getsockname()[1]
                arguments = ("uvicorn", f"{__package__}.web:app", "--no-access-log", "--fd", str(fd))
                running[port] = stack.enter_context(started(environ, *arguments, pass_fds=[fd]))
            assert call(port, "GET", "/sales") == (200, {})
        yield running


def test_each_worker_shows_at_once_what_the_other_has_acknowledged(
    workers: dict[int, subprocess.Popen[bytes]],
) -> None:
    def buy(number: int) -> None:
        one, other = sorted(workers, reverse=number % 2 == 0)
        order = str(uuid7())
        assert call(one, "PUT", f"/orders/{order}", TEA) == (204, None)
        assert order in call(other, "GET", "/orders?status=placed")[1]
        assert call(other, "POST", f"/orders/{order}/payment", {"cents": 1_240}) == (204, None)
        assert order in call(one, "GET", "/orders?status=paid")[1]

    with ThreadPoolExecutor(8) as customers:
        list(customers.map(buy, range(40)))
    for port in workers:
        assert call(port, "GET", "/sales") == (200, {"tea": {"quantity": 80, "cents": 49_600}})


def test_a_payment_that_is_repeated_after_a_worker_was_killed_counts_once(
    workers: dict[int, subprocess.Popen[bytes]],
) -> None:
    first, second = workers
    order = f"/orders/{uuid7()}"
    key = uuid7()
    call(first, "PUT", order, TEA)
    assert call(first, "POST", f"{order}/payment", {"cents": 1_240}, key) == (204, None)
    workers[first].kill()
    assert call(second, "POST", f"{order}/payment", {"cents": 1_240}, key) == (204, None)
    assert call(second, "POST", f"{order}/cancellation") == (409, {"detail": "the order is paid"})
    assert call(second, "POST", f"{order}/shipment") == (204, None)
    assert call(second, "GET", "/sales") == (200, {"tea": {"quantity": 2, "cents": 1_240}})
