"""Alarms on one node, over HTTP and from the command line, with a real webhook.

A restart loses no notification, and gives none a second id.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys

import pytest
from click.testing import CliRunner

from shoal.errors import Timeout
from shoal.features.alarms import fields, silence_probe, store_alarms
from shoal.node.node import Dependencies
from shoal.storage.transfer.backup_file import BackupFile
from shoal.types import NO_STREAM, NewEvent
from shoal_host.group import main
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.alarms import (
    HOT,
    SECRET,
    accept_from_now_on,
    hurry,
    measure,
    set_alarm,
    shown,
    webhook,
)
from tests.support.fixtures.backups import restored
from tests.support.fixtures.http_node import configured, running_node
from tests.support.fixtures.nodes import opened
from tests.support.fixtures.tokens import add, bearer
from tests.support.waiting import containing, equal_to, eventually


@pytest.fixture
async def hook(monkeypatch):
    hurry(monkeypatch)
    async with webhook() as made:
        yield made


@pytest.fixture
async def node(tmp_path, hook):
    async with running_node(tmp_path) as made:
        yield made


async def test_a_value_alarm_fires_and_ends_once_for_each_stream(node, hook):
    assert await set_alarm(node, "hot", HOT, hook.url) == {
        "sensors": {"count": 0, "titles": {}},
        "name": "hot",
        "condition": HOT,
        "for_ms": 0,
        "notify": [hook.url.replace(SECRET, "***")],
        "description": "Fires when celsius in any stream is above 30.",
        "firing": [],
        "delivery_error": None,
        "warning": "has seen no value: no event matches yet",
        "more": None,
        "full_condition": None,
        "past": [],
    }
    await measure(node, "oven", 30, "warm", {"$sum": 31})
    assert await hook.next() == "[firing] hot: celsius in oven is 31, above 30"
    await measure(node, "oven", 32, None)
    await measure(node, "kiln", 900)
    assert await hook.next() == "[firing] hot: celsius in kiln is 900, above 30"
    assert [each["subject"] for each in await shown(node, "hot", "firing")] == ["kiln", "oven"]
    await measure(node, "oven", 20)
    assert await hook.next() == "[over] hot: celsius in oven is 20"
    await node.call("DELETE", "/v1/streams/kiln")
    assert await hook.next() == "[over] hot: kiln was deleted"
    assert [each["subject"] for each in await shown(node, "hot", "past")] == ["oven", "kiln"]
    assert (await node.call("GET", "/v1/alarms")).headers["Shoal-Position"] == "7"
    assert len((await set_alarm(node, "hot", HOT))["past"]) == 2
    past = await shown(node, "hot", "past")
    assert (await set_alarm(node, "hot", HOT | {"field": "volts"}))["past"] == past


async def test_a_spike_among_many_events_is_not_missed(node, hook):
    await set_alarm(
        node,
        "frost",
        {"kind": "value", "stream": "s*", "types": ["other", "read"], "field": "/celsius", "below": 0},
        hook.url,
    )
    await measure(node, "freezer", -18)
    await node.append("shed", {"event_type": "forecast", "data": {"celsius": -9}})
    await measure(node, "shed", *[5] * 250, -1, *[5] * 250)
    assert await hook.next() == "[firing] frost: /celsius in shed is -1, below 0"
    assert await hook.next() == "[over] frost: /celsius in shed is 5"


async def test_a_new_alarm_evaluates_the_current_value_but_not_earlier_ones(node, hook):
    await measure(node, "kiln", 900, 20)
    await measure(node, "oven", 20, 40)
    await set_alarm(node, "hot", HOT, hook.url)
    assert await hook.next() == "[firing] hot: celsius in oven is 40, above 30"


async def test_silence_is_detected_per_stream_except_for_the_summaries_of_a_board(node, hook):
    for stream in ("board-a", "board-a-minutes", "board-b"):
        await node.append(stream, 1)
    await set_alarm(node, "quiet", {"kind": "silent", "stream": "board-*"}, hook.url, for_ms=50)
    assert await hook.next() == "[firing] quiet: board-a has had no event for 50 milliseconds"
    assert await hook.next() == "[firing] quiet: board-b has had no event for 50 milliseconds"
    await node.call("DELETE", "/v1/streams/board-b")
    assert await hook.next() == "[over] quiet: board-b was deleted"
    await node.append("board-a", 1)
    assert await hook.next() == "[over] quiet: board-a gets events again"


@pytest.mark.slow
async def test_a_pattern_fires_if_it_matches_nothing_or_too_much(node, hook, monkeypatch):
    monkeypatch.setattr(silence_probe, "MAX_SUBJECTS", 2)
    await set_alarm(node, "none", {"kind": "silent", "stream": "x*"}, hook.url, for_ms=1)
    assert await hook.next() == "[firing] none: x* has had no event for 1 millisecond"
    await set_alarm(node, "all", {"kind": "silent", "stream": "*"}, hook.url, for_ms=600_000)
    for stream in "abc":
        await node.append(stream, 1)
    assert await hook.next() == "[firing] all: * matches more than 2 streams: narrow it"


async def test_a_subscription_fires_while_it_lags_or_is_missing(node, hook):
    await node.call("PUT", "/v1/subscriptions/mail", {"type": "stream", "selector": "orders"})
    await set_alarm(node, "slow", {"kind": "lag", "subscription": "mail", "above": 2}, hook.url)
    await node.append("orders", 1, 2, 3)
    assert await hook.next() == "[firing] slow: mail is 3 events behind"
    await node.call("POST", "/v1/subscriptions/mail/reset", {"to": "end"})
    assert await hook.next() == "[over] slow: mail is 0 events behind"
    await node.call("DELETE", "/v1/subscriptions/mail")
    assert await hook.next() == "[firing] slow: mail does not exist as a subscription"


async def test_restarts_neither_lose_nor_repeat_notifications(tmp_path, hook):
    hook.status = 500
    async with running_node(tmp_path) as node:
        await set_alarm(node, "hot", HOT, hook.url)
        await node.append("door", 1)
        await set_alarm(node, "quiet", {"kind": "silent", "stream": "door"}, for_ms=1)
        silent = await shown(node, "quiet", "firing")
        await measure(node, "kiln", 900)
        await measure(node, "oven", 31, 20)
        await shown(node, "hot", "past")
        # This saves all three notifications, so that the next start delivers and records them together.
        await set_alarm(node, "hot", HOT, hook.url)
        assert (await shown(node, "hot", "delivery_error")).endswith("/***: the server responded with 500")
    async with running_node(tmp_path) as node:
        await accept_from_now_on(node, "hot", hook)
        assert [await hook.next() for _ in range(3)] == [
            "[firing] hot: celsius in kiln is 900, above 30",
            "[firing] hot: celsius in oven is 31, above 30",
            "[over] hot: celsius in oven is 20",
        ]
    async with running_node(tmp_path) as node:
        await measure(node, "kiln", 901, 20)
        assert await hook.next() == "[over] hot: celsius in kiln is 20"
        assert await shown(node, "quiet", "firing") == silent
        assert (await node.call("POST", "/v1/verify")).json["snapshots"] == 2
    assert len({attempt["id"] for attempt in hook.attempts}) == 4


async def test_a_spike_that_was_not_evaluated_before_a_restart_is_reported_after_it(tmp_path, hook):
    async with running_node(tmp_path) as server:
        await set_alarm(server, "hot", HOT, hook.url)
    # Open the node without its server, so that alarms are not evaluated yet. A fake clock would make the spike late.
    async with opened(configured(tmp_path), Dependencies()) as node:
        payloads = [b"\xff", [], {"celsius": 31}, {"celsius": 20}]
        await node.store("main").streams.append(
            "oven", NO_STREAM, [NewEvent("read", data) for data in payloads]
        )
    async with running_node(tmp_path):
        assert await hook.next() == "[firing] hot: celsius in oven is 31, above 30"
        assert await hook.next() == "[over] hot: celsius in oven is 20"


@pytest.mark.parametrize(
    ("error", "logged"), [(Timeout("slow"), "cannot be evaluated"), (KeyError(), "'alarms' failed")]
)
async def test_evaluation_continues_after_an_error(node, hook, monkeypatch, caplog, error, logged):
    def fail(*_):
        raise error

    await set_alarm(node, "hot", HOT, hook.url)
    with monkeypatch.context() as broken:
        broken.setattr(fields, "value_at", fail)
        await measure(node, "oven", 31)
        await eventually(lambda: caplog.text, containing(logged))
    assert await hook.next() == "[firing] hot: celsius in oven is 31, above 30"


@pytest.mark.slow
async def test_a_target_that_never_responds_does_not_delay_other_targets(node, hook):
    async with tcp_server(lambda reader, _: reader.read()) as port:
        await set_alarm(node, "hot", HOT, f"http://127.0.0.1:{port}", hook.url)
        await measure(node, "oven", 31, 20)
        await eventually(lambda: len(hook.attempts), equal_to(2))
        # The attempt has not timed out yet.
        assert (await node.call("GET", "/v1/alarms/hot")).json["delivery_error"] is None
        await node.call("DELETE", "/v1/alarms/hot")


async def test_an_alarm_can_be_changed_by_sending_back_its_hidden_targets(node, hook):
    hidden = (await set_alarm(node, "hot", HOT, hook.url))["notify"]
    hook.status = 500
    await measure(node, "oven", 31)
    await accept_from_now_on(node, "hot", hook)
    await hook.next()
    assert (await set_alarm(node, "hot", HOT, *hidden, for_ms=1))["firing"]
    assert not (await set_alarm(node, "hot", HOT | {"above": 40}, *hidden))["firing"]
    assert await hook.next() == "[over] hot: the condition of the alarm was changed"


@pytest.mark.slow
async def test_alarms_are_limited_and_end_with_their_store(node, monkeypatch):
    monkeypatch.setattr(store_alarms, "MAX_ALARMS", 1)
    await set_alarm(node, "one", HOT)
    assert (await node.call("PUT", "/v1/alarms/two", {"condition": HOT})).code == "invalid-request"
    await node.call("PUT", "/v1/stores/other")
    assert (await node.call("PUT", "/v1/stores/other/alarms/two", {"condition": HOT})).status == 200
    assert (await node.call("DELETE", "/v1/stores/other")).status == 204
    await node.call("PUT", "/v1/stores/other")
    assert (await node.call("GET", "/v1/stores/other/alarms")).json == {"alarms": []}


async def test_only_admins_change_alarms_and_nobody_reads_their_secrets(tmp_path, hook, caplog):
    caplog.set_level(logging.DEBUG, "shoal")
    admin, writer = bearer(await add(tmp_path, "admin")), bearer(await add(tmp_path, "append"))
    hook.status = 500
    async with running_node(tmp_path) as node:
        node.session.headers.update(admin)
        await set_alarm(node, "full", {"kind": "disk", "above": 0}, hook.url)
        await shown(node, "full", "delivery_error")
        for path in ("alarms", "events?system=true", "streams?system=true"):
            reply = await node.call("GET", f"/v1/{path}")
            assert (reply.status, SECRET.encode() in reply.body) == (200, False)
        for method, path in (("PUT", "full"), ("DELETE", "full"), ("POST", "full/test")):
            assert (await node.call(method, f"/v1/alarms/{path}", headers=writer)).status == 403
        for method, path in (
            ("GET", "/snapshots"),
            ("DELETE", "/snapshots"),
            ("PUT", "/snapshots/9"),
            ("DELETE", ""),
        ):
            assert "NUL" in (await node.call(method, f"/v1/streams/$%00alarms{path}")).json["detail"]
    assert "cannot notify" in caplog.text
    assert SECRET not in caplog.text


async def test_a_backup_has_the_alarms_without_their_secrets(node, hook, tmp_path_factory):
    place = tmp_path_factory.mktemp("restore")
    await set_alarm(node, "hot", HOT, hook.url)
    (place / "backup").write_bytes((await node.call("GET", "/v1/backup")).body)
    await restored([await asyncio.to_thread(BackupFile, place / "backup")], place / "data")
    assert not any(SECRET.encode() in file.read_bytes() for file in place.rglob("*") if file.is_file())
    async with running_node(place / "data") as new:
        await measure(new, "oven", 31)
        await shown(new, "hot", "firing")
        assert "set it again" in await shown(new, "hot", "delivery_error")
        await set_alarm(new, "hot", HOT, hook.url)
        assert await hook.next() == "[firing] hot: celsius in oven is 31, above 30"


@pytest.mark.slow
async def test_nothing_is_written_without_alarms_or_while_a_value_hovers(node, hook):
    async def entries():
        return (await node.call("GET", "/v1/info")).json["node"]["commit_index"]

    assert (await node.call("GET", "/v1/alarms")).json == {"alarms": []}
    assert (await node.call("POST", "/v1/verify")).json["snapshots"] == 0
    await set_alarm(node, "hot", HOT)
    before = await entries()
    for _ in range(50):
        await measure(node, "oven", 31, 29)
    await measure(node, "oven", 31)
    await shown(node, "hot", "firing")
    assert await entries() - before <= 51 + 3  # firing, over, firing


@pytest.mark.slow
async def test_the_server_does_not_import_evaluation_or_delivery_code():
    unwanted = {"smtplib", "paho", "shoal.features.alarms.running_alarm", "shoal.features.alarms.state"}
    program = f"import sys, shoal.server.shoald; sys.exit(bool({unwanted} & set(sys.modules)))"
    assert await (await asyncio.create_subprocess_exec(sys.executable, "-c", program)).wait() == 0


@pytest.mark.slow
async def test_the_command_line_sets_lists_tests_and_removes(node, hook):
    async def alarm(line, code=0):
        result = await asyncio.to_thread(CliRunner().invoke, main, f"alarm {line} --url {node.url}")
        assert result.exit_code == code, result.output
        return result.output

    made = await alarm(f"set slow lag --subscription mail --above 1000 --for 10m --notify {hook.url}")
    assert "slow: Fires when subscription mail is more than 1,000 events behind for 10 minutes.\n" in made
    assert "warning: slow: there is no subscription mail" in made
    assert "slow\twarning: there is no subscription mail\t" in await alarm("list")
    await node.append("cellar", {"event_type": "read", "data": {"state": "OFF"}})
    assert 'state in any stream is "ON".' in await alarm("set leak value --field state --equals ON")
    assert "leak\tok\t" in await alarm("list")
    assert "gets no read event" in await alarm("set quiet silent --stream cellar --type read --for 1h")
    assert '"equals":"ON"' in (await alarm("list --json")).replace(" ", "")
    assert "at most 256" in await alarm("set x value --field a --equals " + "x" * 257, 2)
    assert "/***\tsent" in await alarm("test slow")
    assert await hook.next() == "[test] slow: this is a test"
    hook.status = 404
    assert (
        json.loads(await alarm("test slow --json", 1))["results"][0]["error"]
        == "the server responded with 404"
    )
    assert "needs --for and --stream" in await alarm("set x silent", 2)
    assert "takes no --type" in await alarm("set x away --type a", 2)
    assert "takes no --below" in await alarm("set x disk --above 5 --below 3", 2)
    assert "100" in await alarm("set x disk --above 150", 2)
    assert "finite" in await alarm("set x value --field a --above nan --below 3", 2)
    assert "at most 8" in await alarm("set x away" + f" --notify {hook.url}" * 9, 2)
    await alarm("remove slow")
    assert "no alarm 'slow'" in await alarm("remove slow", 4)
