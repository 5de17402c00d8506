"""The disks of a quorum are rolled back, while another member or a backup still has the acknowledged events."""

from __future__ import annotations

import asyncio
import json
import os
import shutil

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from shoal.cluster import cluster_node, stale_members
from shoal.cluster.announcement import decode_announcement
from shoal.raft.history import after_fork
from shoal.system.node_files import FORKS_FILE
from tests.support.backup_directories import one_round
from tests.support.fixtures.cli import run
from tests.support.fixtures.cluster import in_process_cluster, voters
from tests.support.fixtures.nodes import image
from tests.support.waiting import containing, equal_to, eventually


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


def snapshot(cluster, *names):
    for name in names:
        image(cluster.directory / name, cluster.directory / f"{name}.image")


def roll_back(cluster, *names):
    for name in names:
        shutil.rmtree(cluster.directory / name)
        shutil.copytree(cluster.directory / f"{name}.image", cluster.directory / name)


async def append(member, *numbers):
    for number in numbers:
        await member.http.append("s", number)


async def read(member, consistency="linearizable"):
    reply = await member.http.call("GET", f"/v1/streams/s?consistency={consistency}")
    return [event["data"] for event in reply.json["events"]] if reply.status == 200 else reply.status


async def findings(member):
    found = (await member.http.call("GET", "/v1/health")).json["findings"]
    return [each for each in found if each["kind"] == "history-forked"]


def history(member):
    return member.node.node.store("main").history


async def lose_events(cluster, *rolled_back, loses_power=None):
    """Stop a cluster that has the events 1 to 4, and set disks back to when it had only the first."""
    first = cluster.up["n1"]
    await append(first, 1)
    names = sorted(cluster.up)
    await eventually(
        lambda: {len(cluster.up[n].node.stale_members._saved.connected) for n in names} == {len(names) - 1}
    )
    await eventually(
        lambda: len({each.node._driver.durable_index for each in cluster.up.values()}), equal_to(1)
    )
    snapshot(cluster, *rolled_back)
    await append(first, 2, 3, 4)
    await eventually(
        lambda: len({each.node._driver.durable_index for each in cluster.up.values()}), equal_to(1)
    )
    before = history(first)
    if loses_power:
        snapshot(cluster, loses_power)
        rolled_back += (loses_power,)
    for name in reversed(names):
        await cluster.stop(name)
    roll_back(cluster, *rolled_back)
    return before


async def until_set_apart(cluster, name, before):
    await eventually(lambda: all(each.node.view()["forked"] == [name] for each in cluster.up.values()))
    others = [each for other, each in cluster.up.items() if other != name]
    await eventually(lambda: all(history(each) != before and each.node._driver.leader for each in others))


@pytest.mark.slow
@pytest.mark.parametrize("meanwhile", ["nothing", "more events", "a hard delete and a restart"])
async def test_the_survivor_keeps_its_events_and_the_quorum_begins_a_new_history(
    cluster, monkeypatch, meanwhile
):
    await cluster.grow()
    before = await lose_events(cluster, "n2", "n3")
    monkeypatch.setattr(stale_members, "RETURN_S", 0.1)
    for name in ("n2", "n3"):
        await cluster.start(name)
    leader, new = await cluster.leader(), [] if meanwhile == "nothing" else [*range(10, 20)]
    await append(leader, *new)
    if "delete" in meanwhile:
        last = leader.node._driver.commit_index
        await leader.http.append("erased", 0)
        assert (await leader.http.call("DELETE", "/v1/streams/erased?hard=true")).status < 300
        for name in ("n2", "n3"):
            await cluster.stop(name)
            await cluster.start(name)
        await eventually(
            lambda: all(each.node._driver.core.log.first_index > last for each in cluster.up.values())
        )
        await cluster.leader()
    await cluster.start("n1")
    await until_set_apart(cluster, "n1", before)
    after = history(cluster.up["n2"])
    for name in ("n1", "n2", "n3"):
        await cluster.stop(name)
    survivor = await cluster.start("n1")
    assert len(await findings(survivor)) == 1, "it needs no other member to remember"
    for name in ("n2", "n3"):
        await cluster.start(name)
    await until_set_apart(cluster, "n1", before)
    for member in cluster.up.values():
        (finding,) = await findings(member)
        assert (finding["level"], finding["data"]["members"]) == ("critical", ["n1"])
    assert (await read(survivor, "local"), await read(survivor)) == ([1, 2, 3, 4], 503)
    assert [await read(cluster.up[name]) for name in ("n2", "n3")] == [[1, *new]] * 2
    assert (history(survivor), history(cluster.up["n3"])) == (before, after)


async def rescue(member, path):
    """Return the events in a member's local backup, and whether the command has warned of missing ones."""
    done = await asyncio.to_thread(run, "backup", str(path), "--local", "--url", member.http.url)
    assert done.exit_code == 0, done.output
    exported = await asyncio.to_thread(run, "export", f"{path}.jsonl", "--backup", str(path))
    assert exported.exit_code == 0, exported.output
    lines = map(json.loads, path.with_suffix(".jsonl").read_text().splitlines())
    return [each["data"] for each in lines if "data" in each], "keep its data" in done.output


@pytest.mark.slow
async def test_a_rescue_has_the_last_append_before_a_power_cut_or_says_so(cluster, monkeypatch, tmp_path):
    async def start_survivor():
        roll_back(cluster, "n1")
        with monkeypatch.context() as patch:
            patch.setattr(cluster_node, "TICK_S", 3_600)  # The owner may be faster than its first tick.
            survivor = await cluster.start("n1")
            await asyncio.sleep(0)
        return survivor

    async def rescue_outside(name):
        survivor = await start_survivor()
        await eventually(lambda: read(survivor, "local"), equal_to([1, 2, 3, 4]))
        assert survivor.node.view()["forked"] == ["n1"]
        return await rescue(survivor, tmp_path / name)

    await cluster.grow()
    await lose_events(cluster, "n2", "n3", loses_power="n1")
    monkeypatch.setattr(stale_members, "RETURN_S", 0.1)
    assert await rescue(await start_survivor(), tmp_path / "alone") == ([1, 2, 3], True)
    await cluster.stop("n1")
    for name in ("n2", "n3"):
        await cluster.start(name)
    await append(await cluster.leader(), 10)
    assert await rescue_outside("outside") == ([1, 2, 3, 4], False)
    # After another power cut, it has saved the proof, but not the applied entry.
    await cluster.close()
    shutil.copy(tmp_path / "n1" / FORKS_FILE, tmp_path / "n1.image")
    assert await rescue_outside("restarted") == ([1, 2, 3, 4], False)


@pytest.mark.slow
async def test_a_member_that_joins_later_leaves_the_survivor_alone(cluster, monkeypatch):
    await cluster.grow()
    before = await lose_events(cluster, "n2", "n3")
    monkeypatch.setattr(stale_members, "RETURN_S", 0.1)
    for name in ("n2", "n3"):
        await cluster.start(name)
    leader = await cluster.leader()
    await cluster.start("n1")
    await until_set_apart(cluster, "n1", before)
    await cluster.start("n4")
    await leader.change("join", address=cluster.peer_address("n4"))
    await eventually(lambda: voters(leader), equal_to(4))
    await leader.change("transfer-leader", node_id="n4")
    await until_set_apart(cluster, "n1", before)
    await append(cluster.up["n4"], 10)
    assert await read(cluster.up["n1"], "local") == [1, 2, 3, 4]


@pytest.mark.slow
async def test_no_side_is_named_until_one_has_a_quorum(cluster, monkeypatch):
    await cluster.grow()
    before = await lose_events(cluster, "n2", "n3")
    monkeypatch.setattr(stale_members, "RETURN_S", 0.1)
    for name in ("n2", "n3"):
        await cluster.start(name)
    await cluster.leader()
    await cluster.ready("n2")
    await cluster.stop("n3")
    await cluster.start("n1")
    await eventually(lambda: all(each.node.view()["disputed"] for each in cluster.up.values()))
    for member in cluster.up.values():
        (finding,) = await findings(member)
        assert finding["what"].startswith("n1 and n2 have different")
        assert "remove" not in finding["remedy"]
    await cluster.start("n3")
    await until_set_apart(cluster, "n1", before)


@pytest.mark.slow
async def test_a_member_that_joined_after_the_images_reports_the_fork(cluster):
    first = await cluster.grow(2)
    snapshot(cluster, "n1", "n2")
    await cluster.start("n3")
    await first.change("join", address=cluster.peer_address("n3"))
    await eventually(lambda: voters(first), equal_to(3))
    await append(first, 1)
    await cluster.ready("n3")
    assert await read(cluster.up["n3"]) == [1]
    await cluster.close()
    roll_back(cluster, "n1", "n2")
    for name in ("n1", "n2"):
        await cluster.start(name)
    await cluster.leader()
    survivor = await cluster.start("n3")
    await eventually(lambda: survivor.node.view()["forked"], equal_to(["n3"]))
    assert await read(survivor, "local") == [1]


@pytest.mark.slow
async def test_a_survivors_uncommitted_list_does_not_split_the_quorum(cluster):
    """A survivor that still leads may have met only one of the others when it proposes a new history."""
    await cluster.grow()
    own, other, third = (cluster.up[name].node for name in ("n1", "n2", "n3"))
    seen = other.members.discovered["n1"]
    announced = decode_announcement(seen.hello.members)
    latest = after_fork(own.members.configuration, [other._driver.own.incarnation], os.urandom)
    for committed, expected in ((own.members.configuration, False), (latest, True)):
        members = msgpack.encode(replace(announced, latest=latest, committed=committed))
        other._forked.hear(replace(seen, hello=replace(seen.hello, members=members)))
        assert other._forks.has_forked(third._driver.own.incarnation) is expected


@pytest.mark.slow
async def test_a_quorum_of_old_copies_waits_for_the_recovery_that_the_good_member_advises(cluster):
    await cluster.grow()
    for name in ("n2", "n3"):
        await cluster.stop(name)
        snapshot(cluster, name)
        await cluster.start(name)
        await cluster.ready(name)
    good = cluster.up["n1"]
    await append(good, 1)
    for name in ("n2", "n3"):
        await cluster.stop(name)
    roll_back(cluster, "n2", "n3")
    for name in ("n2", "n3"):
        await cluster.start(name)
    await eventually(
        lambda: good.node.view()["status"], containing("run on n2, n3, so those do not vote. Stop them, run")
    )
    for name in ("n2", "n3"):
        await cluster.stop(name)
    await eventually(
        lambda: "cannot be reached" in good.node.view()["status"] and not good.node.members.running()
    )
    await good.change("recover", node_id="n1", cluster_id="reef")
    await cluster.ready("n1")
    assert await read(good) == [1]


@pytest.mark.slow
async def test_after_a_crash_the_election_waits_for_the_member_with_the_longest_log(cluster):
    await cluster.grow()
    before = await lose_events(cluster, "n2", "n3")
    pair = [await cluster.start(name) for name in ("n2", "n3")]
    await asyncio.sleep(4)  # longer than any election
    assert [each.node._driver.leader for each in pair] == [None, None]
    assert "waits up to 15 s for n1" in (await pair[0].http.call("GET", "/readyz")).json["detail"]
    await cluster.start("n1")
    await cluster.leader()
    for name, member in cluster.up.items():
        await cluster.ready(name)
        assert (await read(member), await findings(member), history(member)) == ([1, 2, 3, 4], [], before)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["an orderly stop", "a crash after the member was gone"])
async def test_nobody_waits_without_cause(cluster, monkeypatch, how):
    monkeypatch.setattr(stale_members, "RETURN_S", 3_600)
    await cluster.grow()
    pair = [cluster.up[name].node.stale_members for name in ("n1", "n2")]
    await eventually(lambda: all("n3" in each._saved.connected for each in pair))
    if "crash" in how:
        await cluster.stop("n3")
        await eventually(lambda: all("n3" not in each._saved.connected for each in pair))
        snapshot(cluster, "n1", "n2")
    await cluster.close()
    if "crash" in how:
        roll_back(cluster, "n1", "n2")
    for name in ("n1", "n2"):
        await cluster.start(name)
    await append(await cluster.leader(), 1)


@pytest.mark.slow
async def test_the_backups_of_a_follower_prove_that_all_disks_went_back(cluster, tmp_path):
    first = await cluster.grow()
    (disk := tmp_path / "disk").mkdir()
    await append(first, 1)
    await eventually(
        lambda: len({each.node._driver.durable_index for each in cluster.up.values()}), equal_to(1)
    )
    snapshot(cluster, *cluster.up)
    await append(first, 2)
    await one_round(first.node.node, disk)
    await one_round(cluster.up["n3"].node.node, disk)
    assert await findings(cluster.up["n3"]) == [], "another member's backups are no fork"
    before = history(first)
    await cluster.close()
    roll_back(cluster, "n1", "n2", "n3")
    for name in ("n1", "n2", "n3"):
        await cluster.start(name)
    leader = await cluster.leader()
    name, follower = next(each for each in cluster.up.items() if each[1] is not leader)
    await cluster.ready(name)
    await one_round(follower.node.node, disk)
    assert history(leader) == history(follower) != before
    assert len(await findings(follower)) == 1
    await follower.change("accept", node_id=name)
    assert await findings(follower) == []
