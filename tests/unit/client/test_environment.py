"""Tests that `connect` reads the `SHOAL_*` environment variables only when it is given no address."""

from __future__ import annotations

import asyncio

import pytest
import pytest_asyncio

from shoal.client import connect
from shoal.errors import ConfigError
from tests.support.fakes.scripted_node import ScriptedNode, json_response


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    for name in ("URL", "TOKEN", "TOKEN_FILE", "CA_FILE", "STORE"):
        monkeypatch.setenv(f"SHOAL_{name}", "")


@pytest_asyncio.fixture
async def node():
    async with ScriptedNode(*[json_response({})] * 4) as running:
        yield running


async def sent(node, *urls, **options) -> tuple[str, str | None]:
    """Sends a request, and returns its store name and its Authorization header."""
    async with await asyncio.to_thread(connect, *urls, **options) as store:
        await store.streams.delete("s")
    return store.name, node.seen[-1].headers.get("Authorization")


async def test_the_token_goes_only_to_the_address_of_the_environment(node, monkeypatch, tmp_path):
    (tmp_path / "token").write_bytes(b"\xef\xbb\xbffrom-file\r\n")
    monkeypatch.setenv("SHOAL_URL", f" {node.url}  {node.url}/ ")
    monkeypatch.setenv("SHOAL_TOKEN_FILE", str(tmp_path / "token"))
    assert await sent(node) == ("main", "Bearer from-file")
    monkeypatch.setenv("SHOAL_TOKEN", "from-variable")
    monkeypatch.setenv("SHOAL_STORE", "shed")
    assert await sent(node) == ("shed", "Bearer from-variable")
    assert await sent(node, token="given", store="main") == ("main", "Bearer given")
    assert await sent(node, node.url) == ("main", None)


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("SHOAL_URL", " ", "set SHOAL_URL"),
        ("SHOAL_URL", "http://127.0.0.1:1,http://127.0.0.1:2", "with spaces"),
        ("SHOAL_TOKEN_FILE", "missing.token", "missing.token cannot be read"),
        ("SHOAL_CA_FILE", "missing.pem", "missing.pem"),
    ],
)
def test_a_wrong_variable_is_reported_at_once(monkeypatch, name, value, message):
    monkeypatch.setenv("SHOAL_URL", "https://127.0.0.1:1")
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=message):
        connect()
