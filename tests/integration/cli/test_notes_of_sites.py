"""What a node with several sites tells each token of namesakes, of incomplete exports and of copies."""

from __future__ import annotations

import asyncio
import json

import pytest
from click.testing import CliRunner

from shoal import ANY_VERSION, NewEvent, connect
from shoal.client.remote import RemoteStore
from shoal.errors import NotFound, Timeout
from shoal.security.tokens import TokenFile
from shoal_host.group import main
from tests.support.fixtures.http_node import running_node

pytestmark = pytest.mark.slow

BARN, SHOP = "barn/zigbee2mqtt/freezer", "shop/zigbee2mqtt/freezer"


class Centre:
    def __init__(self, http, store, tokens):
        self.http, self.store, self.tokens = http, store, tokens

    async def shoal(self, *arguments, who="all"):
        words = [*map(str, arguments), "--url", self.http.url, "--token", self.tokens[who]]
        result = await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return result

    async def call(self, *request, who="all"):
        reply = await self.http.call(*request, headers={"Authorization": f"Bearer {self.tokens[who]}"})
        assert reply.status < 300, reply
        return reply.json


@pytest.fixture
async def centre(tmp_path):
    tokens = {
        name: await asyncio.to_thread(TokenFile(tmp_path).add, "admin", streams=streams)
        for name, streams in {"all": [], "barn": ["barn/*", "log"], "both": ["barn/*", "shop/*"]}.items()
    }
    async with running_node(tmp_path) as http, connect(http.url, token=tokens["all"]) as store:
        for name in (BARN, SHOP):
            await store.streams.append(name, ANY_VERSION, [NewEvent(each, {"celsius": 1.5}) for each in "ab"])
        yield Centre(http, store, tokens)


async def test_qualifiers_depend_on_the_token_but_not_on_the_page(centre):
    for query in ("limit=1", "search=barn", f"stream={BARN}"):
        for token, qualifier in {"all": "barn", "both": "barn", "barn": None}.items():
            (found,) = (await centre.call("GET", f"/v1/latest?{query}", who=token))["streams"]
            assert (found["title"], found.get("qualifier")) == ("Freezer", qualifier)


async def test_setting_an_alarm_names_the_sites_and_warns_of_several_types(centre, monkeypatch):
    monkeypatch.setattr("shoal.features.alarms.running_alarm.FIRST_CHECK_S", 30)
    words = ("alarm", "set", "warm", "value", "--field", "celsius", "--above", 5, "--for", "5m")
    result = await centre.shoal(*words)
    assert "Freezer (barn), Freezer (shop)" in result.stdout
    assert f"several types (a, b) carry celsius in {BARN} and 1 more" in result.stderr
    assert "several types" in (await centre.shoal("alarm", "list")).stdout
    assert "warning" not in (await centre.shoal(*words, "--type", "a")).stderr


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
async def test_an_export_names_only_what_exists_and_the_token_may_see(centre, tmp_path, suffix):
    async def notes(name, *options, who="all"):
        return (await centre.shoal("export", tmp_path / f"{name}.{suffix}", *options, who=who)).stderr

    assert not await notes("plain")
    await centre.call("PATCH", f"/v1/overrides?stream={SHOP}", {"hidden": True})
    await centre.store.snapshots.save(SHOP, 0, {})
    await centre.store.streams.delete("shop/gone", hard=True)
    assert not await notes("pattern", "--pattern", "barn/*")
    await centre.call("PUT", "/v1/stores/orders")
    assert not await notes("barn", who="barn")
    for token in ("all", "both"):
        text = await notes(token, "--json", who=token)
        assert "1 override (edited tiles), 1 snapshot, 1 tombstone" in text
        assert ("other stores (orders)" in text) == (token == "all")


async def test_a_snapshot_that_the_file_has_is_not_called_left_out(centre, tmp_path):
    await centre.shoal("snapshot", "save", BARN, 0)
    await centre.store.streams.scavenge(BARN, keep_versions=1, require_snapshot=False)
    assert "snapshot" not in (await centre.shoal("export", tmp_path / "a.jsonl")).stderr
    assert "1 snapshot" in (await centre.shoal("export", tmp_path / "a.csv")).stderr


@pytest.mark.parametrize("error", [NotFound("nothing is at this path"), Timeout("it took too long")])
async def test_a_node_that_cannot_tell_stops_neither_command(centre, tmp_path, monkeypatch, error):
    async def refuse(*_):
        raise error

    monkeypatch.setattr(RemoteStore, "ask", refuse)
    assert "any overrides" in (await centre.shoal("export", tmp_path / "a.jsonl")).stderr
    assert "permanently" in (await centre.shoal("delete", BARN, "--hard", "--yes")).stdout


async def test_a_hard_delete_names_the_matching_outputs(centre):
    await centre.call("PUT", "/v1/stores/copy")
    url = f"shoal+{centre.http.url}/copy".replace("//", f"//{centre.tokens['all']}@")
    for name, pattern in {"whole": None, "barns": "barn/*", "shops": "shop/*"}.items():
        await centre.call(
            "PUT", f"/v1/outputs/{name}", {"url": url, "stream_pattern": pattern, "prefix": name}
        )
    assert not (await centre.shoal("delete", BARN)).stderr
    result = await centre.shoal("delete", BARN, "--hard", "--yes", "--json")
    assert json.loads(result.stdout) == {"stream_id": BARN, "deleted": "hard", "existed": False}
    assert [line.split("'")[1] for line in result.stderr.splitlines()] == ["barns", "whole"]
    assert centre.tokens["all"] not in result.output
    limited = await centre.shoal("delete", SHOP, "--hard", "--yes", who="both")
    assert "the outputs cannot be listed" in limited.stderr
    assert "whole" not in limited.stderr
