"""The default targets of a store serve every alarm that has none of its own."""

from __future__ import annotations

import asyncio
import json
import logging

import pytest
from click.testing import CliRunner

from shoal.errors import Unavailable
from shoal.features.alarms import store_alarms
from shoal.features.alarms.state import decode_all
from shoal.node import outages
from shoal.store.documents import PrivateCollection
from shoal.testing.clock import FakeClock
from shoal_host.group import main
from tests.integration.alarms.test_failing_node import fail, stops
from tests.support.fixtures.alarms import HOT, SECRET, hurry, measure, set_alarm, shown, stepped, webhook
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import equal_to, eventually

A, B, C = (f"http://127.0.0.1:1/{SECRET}-{letter}" for letter in "abc")
ELSEWHERE = f"http://127.0.0.1:2/{SECRET}"
FIRING = "[firing] hot: celsius in oven is 31, above 30"


@pytest.fixture(autouse=True)
def hurried(monkeypatch, tmp_path):
    hurry(monkeypatch)
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))


def masked(url):
    return url.rpartition("/")[0] + "/***"


async def alarm(node, line, code=0, **options):
    result = await asyncio.to_thread(CliRunner().invoke, main, f"alarm {line} --url {node.url}", **options)
    assert result.exit_code == code, result.output
    assert SECRET not in result.output
    return result.output


async def set_defaults(node, *urls):
    reply = await node.call("PUT", "/v1/alarm-targets", {"notify": urls})
    assert reply.status == 200, reply.body
    return reply.json


async def test_only_alarms_without_targets_use_the_defaults(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    async with webhook() as phone, webhook() as other, running_node(tmp_path) as node:
        assert "`shoal alarm notify URL`" in await alarm(node, "set hot value --field celsius --above 30")
        await set_alarm(node, "own", HOT, other.url)
        await set_alarm(node, "muted", HOT, "none")
        said = await alarm(node, f"notify {phone.url}")
        assert "Alarms that use them: hot, trouble\nCreated the alarm trouble" in said
        await measure(node, "oven", 31)
        assert await phone.next() == FIRING
        assert (await other.next()).startswith("[firing] own")
        await shown(node, "muted", "firing")
        assert "notifies nobody" in await alarm(node, "test muted")
        assert f"{masked(phone.url)}\tsent" in await alarm(node, "test hot")
        assert [each["text"] for each in phone.attempts] == [FIRING, "[test] hot: this is a test"]
        listed = await alarm(node, "list")
        assert f"{masked(phone.url)} (default)" in listed
        assert "a critical problem or a warning for 5 minutes" in listed
        for before in json.loads(await alarm(node, "list --json"))["alarms"]:
            rule = {key: before[key] for key in ("condition", "for_ms", "notify")}
            assert (await node.call("PUT", f"/v1/alarms/{before['name']}", rule)).status == 200
        assert await alarm(node, "list") == listed
        assert "Alarms that notify nobody: hot, trouble" in await alarm(node, "notify --none")
        assert "(default)" not in await alarm(node, "list")
    assert SECRET not in caplog.text


@pytest.mark.slow
async def test_the_command_changes_the_defaults_only_when_it_is_told_to(tmp_path):
    async with webhook() as phone, running_node(tmp_path) as node:
        assert await alarm(node, "notify", env={"SHOAL_NOTIFY": A}) == "Default targets: none\n"
        assert "Created" not in await alarm(node, "notify --none")
        await alarm(node, "notify -", input=f"{phone.url}\n")
        assert "Created" not in await alarm(node, f"notify {masked(phone.url)} {A}")
        before = await alarm(node, "notify")
        for line, reason in (
            (f"notify {A} --none", "either"),
            ("notify -", "has no URL"),
            ("notify none", "none is no URL"),
            ("notify ''", "must begin with"),
            (f"notify {masked(ELSEWHERE)}", "give the whole URL"),
            ("notify" + f" {A}" * 9, "at most 8"),
            (f"set x away --notify none --notify {A}", "sole target"),
            (f"set x away --notify default --notify {A}", "cannot be combined"),
        ):
            assert reason in await alarm(node, line, 2, input="")
        assert (await node.call("PUT", "/v1/alarm-targets", {})).status == 400
        for method in ("GET", "DELETE"):
            assert (await node.call(method, "/v1/alarms/")).status in {400, 404}
        assert await alarm(node, "notify") == before
        await alarm(node, "test trouble", 1)
        assert await phone.next() == "[test] trouble: this is a test"
        assert (await (await node.fresh()).call("GET", "/v1/alarm-targets")).json["notify"] == []


@pytest.mark.slow
async def test_a_heartbeat_removes_no_target(tmp_path):
    async with webhook() as own, webhook() as check, running_node(tmp_path) as node:
        await set_defaults(node, A)
        beating = f"set trouble problem --heartbeat {check.url}"
        assert f"notifies {masked(A)} (default)" in await alarm(node, beating)
        await eventually(lambda: check.beats, equal_to(1))
        await set_defaults(node, B)
        await eventually(lambda: check.beats, equal_to(2))
        await alarm(node, f"set trouble problem --notify {own.url}")
        for _ in range(2):
            assert f"notifies {masked(own.url)}\n" in await alarm(node, beating)
        await alarm(node, "test trouble")
        assert await own.next() == "[test] trouble: this is a test"
        assert "(default)" in await alarm(node, f"{beating} --notify default")
        await alarm(node, "set trouble problem --notify none")
        assert "notifies nobody" in await alarm(node, beating)
        assert "(default)" in await alarm(node, "set trouble --unset notify")


async def test_a_former_default_that_another_alarm_notifies_gets_only_that_alarm(tmp_path):
    async with webhook() as phone, webhook() as hook, running_node(tmp_path) as node:
        await set_defaults(node, phone.as_phone)
        await set_alarm(node, "hot", HOT)
        await set_alarm(node, "own", HOT | {"above": 40}, phone.as_phone)
        hook.status = 503
        await set_defaults(node, hook.url)
        await measure(node, "oven", 31)
        await shown(node, "hot", "delivery_error")
        await measure(node, "oven", 41)
        assert await phone.next() == "[firing] own: celsius in oven is 41, above 40"
        hook.status = 200
        assert await hook.next() == FIRING


@pytest.mark.parametrize(
    ("name", "condition", "limit", "created"),
    [
        ("hot", HOT, 2, "trouble"),
        ("hot", HOT, 1, None),
        ("trouble", HOT, 2, None),
        ("board", {"kind": "problem"}, 2, None),
    ],
)
async def test_trouble_is_created_only_if_it_is_missing_and_fits(
    tmp_path, monkeypatch, name, condition, limit, created
):
    monkeypatch.setattr(store_alarms, "MAX_ALARMS", limit)
    async with stepped(tmp_path, FakeClock()) as home:
        await home.set(condition, name=name)
        assert (await home.alarms.set_defaults((A,))).created == created
        assert len(home.alarms.list().alarms) == 1 + bool(created)


async def without_targets(home, condition, for_s=0):
    await home.set(condition, for_s)
    rule = home.alarms.get("a").state.rule
    await home.alarms.set("a", type(rule)(rule.condition, rule.for_ms))


async def test_new_defaults_restart_no_wait_and_only_an_added_one_repeats_what_fires(tmp_path):
    async with stepped(tmp_path, FakeClock()) as home:
        await home.alarms.set_defaults((A,))
        await without_targets(home, {"kind": "away"}, for_s=600)
        home.members["n2"] = False
        assert await home.after(30) == []  # too short a wait to be stored
        await home.alarms.set_defaults((B,))
        assert await home.after(571) == ["firing: n2 does not respond"]
        await home.alarms.set_defaults((C,))
        (repeat,) = await home.after(601)
        assert repeat.startswith("firing: n2 does not respond, firing since ")
        await home.alarms.set_defaults((C,))
        assert await home.after(601) == []


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize(
    ("urls", "waiting", "groups"),
    [
        ((B,), [1], {0: 8}),
        ((B, ELSEWHERE, A), [1, 0, 2], {0: 8, 2: 7}),
        ((C, B), [2, 1], {1: 8}),  # a corrected secret
        ((ELSEWHERE,), [2], {}),
        ((), [], {}),
    ],
)
async def test_queues_follow_their_targets(tmp_path, monkeypatch, urls, waiting, groups, crashes):
    save = PrivateCollection.save

    async def save_only_defaults(self, changes):
        if "a" in changes:
            raise Unavailable("the power is cut")
        await save(self, changes)

    async with stepped(tmp_path, FakeClock()) as home:
        await home.alarms.set_defaults((A, B))
        await without_targets(home, HOT)
        running = home.alarms.get("a")
        for subject in ("first", "second"):
            running.report(subject, "happened")
        first, second = running.state.outbox
        running.state.delivered(1, first)
        running.state.groups = {0: {second.id: 7}, 1: {second.id: 8}}
        await home.alarms.save()
        items = await PrivateCollection(home.store.private_document, "alarms").load()
        assert SECRET.encode() not in b"".join((*items["a"], items[""].content))
        assert decode_all(items)[0]["a"].targets == (A, B)
        with monkeypatch.context() as patch:
            if crashes:
                patch.setattr(PrivateCollection, "save", save_only_defaults)
                with pytest.raises(Unavailable):
                    await home.alarms.set_defaults(urls)
            else:
                await home.alarms.set_defaults(urls)
    async with stepped(tmp_path, FakeClock()) as home:
        state = home.alarms.get("a").state
        assert (state.targets, state.waiting) == (urls, waiting)
        assert state.groups == {target: {second.id: number} for target, number in groups.items()}


async def test_two_defaults_that_have_lost_their_secrets_are_set_again(tmp_path):
    async with stepped(tmp_path, FakeClock()) as home:
        await home.alarms.set_defaults((A, B))
        running = home.alarms.get("trouble")
        running.report("outage", "happened")
        running.state.groups = {target: {running.state.outbox[0].id: 1} for target in (0, 1)}
        await home.alarms.save()
        collection = PrivateCollection(home.store.private_document, "alarms")
        await collection.save({"": (await collection.load())[""]._replace(secrets=None)})  # as in a backup
    async with stepped(tmp_path, FakeClock()) as home:
        assert home.alarms.get("trouble").state.targets == (masked(A), masked(B))
        await home.alarms.set_defaults((A, B))
        assert home.alarms.get("trouble").state.waiting == [1, 1]


@pytest.mark.slow
async def test_a_new_leader_delivers_what_waits_for_a_default_target(tmp_path, monkeypatch):
    async with webhook() as late, webhook() as hook, in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(3)
        node, late.status = cluster.up["n3"].http, 503
        await alarm(node, f"notify {late.url}")
        await set_alarm(node, "hot", HOT)
        await measure(node, "oven", 31)
        await shown(node, "hot", "delivery_error")
        findings = (await cluster.up["n1"].http.call("GET", "/v1/health")).json["findings"]
        (remedy,) = [each["remedy"] for each in findings if each["kind"] == "alarm-undelivered"]
        assert "a loopback address" in remedy
        assert "`shoal alarm notify URL`" in remedy
        await alarm(node, f"notify {hook.url} {masked(late.url)}")
        assert (repeat := await hook.next()).startswith(f"{FIRING}, firing since")
        await cluster.restore_leader("n2")
        await measure(node, "oven", 20)
        over = "[over] hot: celsius in oven is 20"
        # The new leader may not know that the repeat was delivered, and then sends it with the same id.
        await eventually(lambda: hook.attempts[-1]["text"], equal_to(over))
        assert len({each["id"] for each in hook.attempts}) == 2
        late.status = 200
        assert [await late.next() for _ in range(3)] == [FIRING, repeat, over]
        assert len({each["id"] for each in late.attempts}) == 3


@pytest.mark.slow
async def test_the_defaults_hear_of_a_failing_follower_and_of_the_outage(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.model.time.outages.BRIEF_MS", 0)
    monkeypatch.setattr(outages, "ELECTION_MS", 0)
    async with webhook() as hook, in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(2)
        await eventually(lambda: not leader.shoald._host.outages.may_be_untold())
        await set_defaults(leader.http, hook.url)
        await cluster.up["n2"].node.node.store("main").read_barrier(None)
        await fail(cluster.up["n2"].shoald)
        await cluster.stop("n2")
        assert stops(hook) == [await hook.next()]
        await eventually(lambda: leader.node.node.leadership.leader is None)
        await cluster.start("n2")
        assert "It works again now" in await hook.next()
