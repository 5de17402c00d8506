"""A lab node behaves like `shoald`, except for redirected connections and injected disk faults."""

from __future__ import annotations

import asyncio
import ssl
import subprocess
import sys

import pytest

from shoal_host.lab.node import RedirectingLoop, parse_redirect


def test_a_detour_is_two_addresses() -> None:
    assert parse_redirect("127.0.0.1:1=[::1]:2") == (("127.0.0.1", 1), ("::1", 2))
    for text in ("127.0.0.1:1", "127.0.0.1:1=nonsense"):
        with pytest.raises(ValueError, match="HOST:PORT"):
            parse_redirect(text)


async def echo(reader, writer) -> None:
    writer.write(await reader.read(100))
    writer.close()


async def round_trip(address) -> bytes:
    reader, writer = await asyncio.open_connection(*address)
    writer.write(b"who")
    writer.write_eof()
    response = await reader.read()
    writer.close()
    return response


def test_only_the_listed_addresses_are_redirected() -> None:
    async def run() -> None:
        server = await asyncio.start_server(echo, "127.0.0.1", 0)
        real = server.sockets[0].getsockname()
        loop = asyncio.get_running_loop()
        assert isinstance(loop, RedirectingLoop)
        loop._redirects = {("127.0.0.1", 1): real}
        assert await round_trip(("127.0.0.1", 1)) == b"who"
        assert await round_trip(real) == b"who"
        with pytest.raises(ConnectionRefusedError):
            await round_trip(("127.0.0.1", 2))
        server.close()

    with asyncio.Runner(loop_factory=lambda: RedirectingLoop({})) as runner:
        runner.run(run())


def test_redirected_tls_connections_keep_the_original_server_name(monkeypatch) -> None:
    names = []

    async def create_connection(self, factory, host=None, port=None, **options):
        names.append((host, port, options.get("server_hostname")))
        raise ConnectionRefusedError

    monkeypatch.setattr(asyncio.SelectorEventLoop, "create_connection", create_connection)

    async def run() -> None:
        context = ssl.create_default_context()
        for name in (None, "n2"):
            with pytest.raises(ConnectionRefusedError):
                await asyncio.open_connection("127.0.0.1", 1, ssl=context, server_hostname=name)

    with asyncio.Runner(loop_factory=lambda: RedirectingLoop({("127.0.0.1", 1): ("127.0.0.1", 9)})) as runner:
        runner.run(run())
    assert names == [("127.0.0.1", 9, "127.0.0.1"), ("127.0.0.1", 9, "n2")]


def run_until_exit(faults, *options: str) -> subprocess.CompletedProcess[str]:
    """Run a lab node until it exits.

    It needs its own process, because a lab node arranges to be killed when its parent process exits.
    """
    command = [sys.executable, "-m", "shoal_host.lab.node", "--faults", str(faults), "--", *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.slow
def test_invalid_options_are_reported_as_shoald_reports_them(tmp_path) -> None:
    node = run_until_exit(tmp_path / "faults.json", "--listen", "nonsense")
    assert node.returncode == 2
    assert "shoald: listen: write HOST:PORT" in node.stderr


def test_a_disk_that_fails_ends_the_node(tmp_path) -> None:
    faults = tmp_path / "faults.json"
    faults.write_text('{"fails": {"sync_data": "EIO"}}')
    node = run_until_exit(faults, "--data-dir", str(tmp_path / "n1"), "--listen", "127.0.0.1:0")
    assert node.returncode == 1
    assert "(injected)" in node.stderr
