"""One cause is one finding and one incident, and a second cause is never hidden."""

from __future__ import annotations

import pytest

from shoal import ANY_VERSION, NewEvent
from shoal.base.findings import Finding, one_per_cause
from shoal.base.jobs import Failures
from shoal.errors import DiskFull
from shoal.features.alarms.views import of_alarm
from shoal.features.board_agent.agent_proxy import _with_cause
from shoal.observe.released_texts import of_text
from shoal.storage.disk.marked import MARKER
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal_device.disks.approved import _STOPPED
from shoal_device.init.health import _CARD_PROBLEMS
from tests.integration.cli.test_status import board  # noqa: F401 - a fixture
from tests.integration.process.test_findings import findings
from tests.support.fixtures.alarms import stepped
from tests.support.fixtures.http_node import running_node


async def test_each_subscription_is_one_finding_however_many_streams_and_policies_it_holds_up():
    clock = FakeClock()
    store = MemoryStore("main", clock)
    for name in ("mail", "bills"):
        await store.subscriptions.create("event_type", "t", name)
    for number in range(12):
        await store.streams.append(f"s{number}", ANY_VERSION, [NewEvent("t", each) for each in range(3)])
    for pattern in ("s*", "*"):
        await store.retention.set(pattern, max_count=1)
    stalled = Finding("subscription-stalled", "warning", "it hangs", "restart it", "mail").in_store("main")
    bills, mail = one_per_cause([*store.retention.findings(), stalled])
    assert bills.what.endswith("'bills' has not processed them (likewise in 11 more streams)")
    assert mail.kind == stalled.kind
    assert mail.remedy.startswith("restart it. ")
    assert mail.remedy.endswith("`shoal subscription delete mail`")
    assert mail.what.startswith("it hangs; old events")


@pytest.mark.slow
@pytest.mark.parametrize("mount_point_stays", [False, True])
async def test_each_pulled_disk_is_one_finding(tmp_path, mount_point_stays):
    media = tmp_path / "media"
    for folder in ("one/backups", "one/a", "two/b", "two/c"):
        (media / folder).mkdir(parents=True)
        (media / folder / MARKER).touch()
    archives = [f"{each[-1]}={media / each}" for each in ("one/a", "two/b", "two/c")]
    settings = {"backup_dir": str(media / "one/backups"), "backup_every": "1s", "archives": archives}
    async with running_node(tmp_path / "data", settings) as node:
        for folder in ("two/b", "two/c"):
            (media / folder / MARKER).unlink()
        await findings(node, "archive", "archive")
        for disk in ("one", "two"):
            (media / disk).rename(tmp_path / f"{disk}-pulled")
            if mount_point_stays:
                (media / disk).mkdir()
        found = await findings(node, "archive", "backup-failed")
    assert {each["data"]["cause"] for each in found} == {"archive b", "backup-failed"}


async def test_symptoms_that_come_and_go_are_one_incident(tmp_path):
    backup = Finding("backup-failed", "warning", "a backup failed", "")
    archive = Finding("archive", "warning", "no archive", "", "usb").due_to(backup.cause)
    firmware = _with_cause(of_text("board", "warning", f"The disk is missing, {_STOPPED}. Plug it in"), "n1")
    async with stepped(tmp_path, FakeClock()) as alarms:
        await alarms.set({"kind": "problem", "warnings": True})
        sent = []
        for symptoms in ([archive], [archive, firmware], [archive, firmware, backup], [backup], []):
            alarms.found["n1"] = one_per_cause(symptoms)
            sent.append(len(await alarms.after(30)))
    assert sent == [1, 0, 0, 0, 1]


def test_a_full_card_is_one_critical_finding_with_all_data_and_hides_no_other_failure():
    failures = Failures()
    for _ in range(3):
        failures.report("saving", DiskFull("no space"))
    failures.report("checking", OSError("broken"))
    symptoms = [
        _with_cause(of_text("board", "warning", _CARD_PROBLEMS["full"]), "n1"),
        Finding("disk-filling", "warning", "soon", "", data={"days": 0}).due_to("disk-full"),
        Finding("disk-full", "critical", "now", "", "n1").due_to("disk-full"),
    ]
    full, other = one_per_cause([*failures.findings(names=True), *symptoms])
    assert (full.kind, full.level, full.data["days"], other.subject) == (
        "disk-full",
        "critical",
        0,
        "checking",
    )


def test_each_dead_target_is_one_finding_and_a_problem_alarm_repeats_nothing():
    errors = {"a": "http://one:81/***: refused; check it", "b": "mqtt://two/t: late; http://one:81/***: late"}
    alarm = {"condition": {"kind": "problem"}, "firing": [{"message": "a backup failed"}]}
    found = [
        each
        for name, error in errors.items()
        for each in of_alarm("main", alarm | {"name": name, "delivery_error": error}, misses_values=False)
    ]
    assert [each.subject for each in one_per_cause(found)] == ["main/http://one:81/***", "main/mqtt://two/t"]


def test_a_dead_target_does_not_hide_a_failing_heartbeat():
    alarm = {"name": "a", "firing": [], "delivery_error": "http://one: late; the heartbeat http://two: late"}
    assert len(one_per_cause([*of_alarm("main", alarm, misses_values=False)])) == 2
