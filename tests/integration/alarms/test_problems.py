"""An alarm of the kind `problem` tells the owner of each finding once, with its remedy."""

from __future__ import annotations

import asyncio

import pytest
from click.testing import CliRunner

from shoal.base.findings import Finding
from shoal.testing.clock import FakeClock
from shoal_host.group import main
from tests.support.fixtures.alarms import hurry, stepped, webhook
from tests.support.fixtures.cluster import in_process_cluster

CRITICAL, ALL = {"kind": "problem"}, {"kind": "problem", "warnings": True}


def disk(level, percent, node="n1"):
    return Finding("disk", level, f"{percent} % are used", "Free some space", data={"node": node})


async def test_only_critical_findings_fire_and_each_node_has_its_own(tmp_path):
    async with stepped(tmp_path, FakeClock()) as alarms:
        await alarms.set(CRITICAL)
        alarms.found["n1"] = [disk("warning", 91), Finding("alarm-firing", "critical", "a fires", "", "a")]
        assert await alarms.after(5) == []
        for node in ("n1", "n2"):
            alarms.found[node] = [disk("critical", 99, node)]
            assert await alarms.after() == [f"firing: {node}: 99 % are used. Free some space"]
        alarms.found["n1"], alarms.members["n2"] = [], False
        assert await alarms.after(60) == ["over: this problem is solved: n1: 99 % are used"]
        assert alarms.alarms.get("a").view().warning == "could not check n2"


async def test_a_finding_notifies_again_when_it_gets_worse_and_not_when_its_words_change(tmp_path):
    async with stepped(tmp_path, FakeClock()) as alarms:
        await alarms.set(ALL)
        for level, percent, expected in (
            ("info", 80, 0),
            ("warning", 91, 1),
            ("warning", 92, 0),
            ("critical", 99, 1),
        ):
            alarms.found["n1"] = [disk(level, percent)]
            assert await alarms.after(5) == [f"firing: n1: {percent} % are used. Free some space"] * expected


async def test_what_all_members_report_fires_once_and_a_restart_does_not_end_it(tmp_path):
    clock, shared = FakeClock(), [Finding("nats", "critical", "NATS is full", "Raise its limit")]
    async with stepped(tmp_path, clock) as alarms:
        alarms.found = {"n1": shared, "n2": shared}
        await alarms.set(CRITICAL)
        assert await alarms.after() == ["firing: NATS is full. Raise its limit"]
    async with stepped(tmp_path, clock) as alarms:
        assert await alarms.after(10) == []
        assert await alarms.after(10) == ["over: this problem is solved: NATS is full"]


@pytest.mark.slow
async def test_the_owner_hears_of_a_job_that_fails_on_a_follower(tmp_path, monkeypatch):
    hurry(monkeypatch)

    async def next_about(words):
        while words not in (text := await hook.next()):  # the machine may have warnings of its own
            pass
        return text

    async with webhook() as hook, in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(2)
        command = ["alarm", "set", "trouble", "problem", "--warnings", "--notify", hook.url]
        done = await asyncio.to_thread(
            CliRunner().invoke, main, [*command, "--url", cluster.up["n1"].http.url]
        )
        assert "trouble: Fires when a node has a critical problem or a warning." in done.stdout
        failures = cluster.up["n2"].node.node.workplace.failures
        failures.report("the chore", OSError("no room"))
        text = await next_about("chore")
        assert text.startswith("[firing] trouble: n2: the chore failed: no room")
        assert "Check the disk" in text
        failures.clear("the chore")
        assert (await next_about("chore")).startswith("[over]")


@pytest.mark.parametrize(
    ("finding", "news"),
    [
        (Finding("backup-failed", "warning", "", "", data={"node": "n1"}), "backups work again on n1"),
        (
            Finding("connector-failing", "warning", "", "", "barn/input/a"),
            "the problem with input a of store barn is solved",
        ),
        (
            Finding("alarm-sensor-lost", "warning", "", "", "main/zigbee2mqtt/attic"),
            "Attic is no longer watched",
        ),
    ],
)
async def test_an_all_clear_has_no_internal_names(tmp_path, finding, news):
    async with stepped(tmp_path, FakeClock()) as alarms:
        alarms.found["n1"] = [finding]
        await alarms.set(ALL)
        alarms.found["n1"] = []
        assert (await alarms.after())[1:] == [f"over: {news}"]


async def test_a_problem_that_only_gets_milder_is_not_called_solved(tmp_path):
    async with stepped(tmp_path, FakeClock()) as alarms:
        alarms.found["n1"] = [disk("critical", 99)]
        await alarms.set(CRITICAL)
        alarms.found["n1"] = [disk("warning", 97)]
        assert "still a warning" in (await alarms.after())[-1]


async def test_a_restart_ends_no_problem_that_is_slow_to_find_or_has_another_name_now(tmp_path):
    clock, low = FakeClock(), Finding("disk-low", "warning", "low", "")
    stalled = Finding("subscription-stalled", "warning", "stuck", "", "main/mail")
    async with stepped(tmp_path, clock) as alarms:
        alarms.found["n1"] = [stalled, low]
        await alarms.set(ALL)
        await alarms.after()
    async with stepped(tmp_path, clock) as alarms:
        alarms.found["n1"] = [low.due_to("disk-full")]
        assert await alarms.after(330) == ["firing: low"]
        assert await alarms.after(330) == ["over: subscription mail is no longer stuck"]
