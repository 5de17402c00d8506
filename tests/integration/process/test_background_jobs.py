"""No background job fails only into the log, and a node leaves no file that it has not declared."""

from __future__ import annotations

import asyncio

import pytest

from shoal import ANY_VERSION
from shoal.base.jobs import PATIENCE, Failures
from shoal.errors import NoLeader, TooBusy
from shoal.node import scrub
from shoal.node.forecast.watch import GrowthWatch
from shoal.server.supervisor import Supervisor
from shoal.storage.dependencies import Dependencies
from shoal.store import retention
from shoal.store.documents import ATTEMPTS
from shoal.system.node_files import on_salvage
from tests.support.erasure import erased
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.nodes import events, opened, small
from tests.support.waiting import eventually


async def broken(*_, **__):
    raise KeyError("cellar")


async def until_findings(node, kinds):
    await eventually(lambda: node.findings(names=True), lambda found: [each.kind for each in found] == kinds)


@pytest.mark.parametrize(
    ("job", "step"),
    [(retention.LocalRetention, "enforce"), (scrub.Scrub, "_step"), (GrowthWatch, "_estimate")],
)
async def test_a_failing_job_is_a_finding_until_it_succeeds(tmp_path, monkeypatch, job, step):
    for module, pause in ((retention, "INTERVAL_S"), (scrub, "START_S"), (scrub, "LOOK_S")):
        monkeypatch.setattr(module, pause, 0.01)
    working = getattr(job, step)
    monkeypatch.setattr(job, step, broken)
    async with opened(small(tmp_path), Dependencies()) as node:
        await node.store("main").retention.set("*", max_count=5)
        await until_findings(node, ["job-failed"])
        assert "cellar" in str(*await node.findings(names=True))
        assert "cellar" not in repr(await node.findings(names=False))
        await node.store("main").streams.append("s", ANY_VERSION, events(1))
        monkeypatch.setattr(job, step, working)
        await until_findings(node, [])


def test_an_error_that_usually_passes_is_a_finding_only_if_it_stays(caplog):
    failures = Failures()
    for _ in range(PATIENCE):
        assert failures.findings(names=True) == []
        failures.report("the job", NoLeader("no leader"))
    failures.report("the job", NoLeader("no leader"))
    assert (
        [each.what for each in failures.findings(names=True)]
        == caplog.messages
        == ["the job failed: no leader"]
    )


async def test_a_supervised_task_is_a_finding_until_it_has_run_for_a_while(monkeypatch):
    failures, seen, done = Failures(), [], asyncio.Event()

    async def run():
        seen.append(len(failures.findings(names=True)))
        if len(seen) == 1:
            raise KeyError
        await asyncio.sleep(0.002)
        done.set()
        await asyncio.Event().wait()

    monkeypatch.setattr("shoal.server.supervisor._HEALTHY_MS", 1)
    async with Supervisor(failures) as supervisor:
        supervisor.start("task", run)
        await done.wait()
    assert (seen, failures.findings(names=True)) == ([0, 1], [])


@pytest.mark.slow
async def test_every_file_of_a_member_is_declared(tmp_path, monkeypatch):
    monkeypatch.setattr(scrub, "START_S", 0)
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(2)
        node = cluster.up["n1"].node.node
        await node.store("main").streams.append("s", ANY_VERSION, events(1))
        await node.store("main").streams.delete("s", hard=True)
        await erased(node)
    names = await asyncio.to_thread(lambda: {path.name for path in node.config.data_dir.iterdir()})
    assert {"ERASED", "verification.progress", "boots"} <= names
    assert [name for name in {*names, "ERASED.new", "notes.json"} if not on_salvage(name)] == ["notes.json"]


async def test_changes_of_a_setting_that_meet_are_all_kept_and_retries_have_an_end(tmp_path):
    async with opened(small(tmp_path), Dependencies()) as node:
        documents = node.store("main").documents

        async def load():
            return await documents.load("count", lambda content, _: int(content or 0))

        async def add_one():
            base = await load()
            await documents.save(base, b"%d" % (base.value + 1))

        outdated = await load()
        await asyncio.gather(*(documents.update(add_one) for _ in range(ATTEMPTS)))
        assert (await load()).value == ATTEMPTS
        with pytest.raises(TooBusy):
            await documents.update(lambda: documents.save(outdated, b"7"))
