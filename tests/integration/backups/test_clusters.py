"""A restore that replaces a node says when the backup is of a cluster, whose other members may still run."""

import asyncio
import shutil
from hashlib import sha256
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.raft.log import Kind
from shoal.storage.backups.round_file import encode_round, members_in
from shoal.storage.transfer.backup_file import BackupWriter, Foot, members_in_foot
from shoal.storage.transfer.chunk_format import StoreAt
from shoal.types import ANY_VERSION
from shoal_host.local import service
from tests.support.backup_directories import one_round
from tests.support.fixtures.backups import back_up
from tests.support.fixtures.cli import run
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.nodes import events
from tests.support.waiting import eventually

ADVICE = "shoal cluster invite --replace"


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


@pytest.fixture
def disk(tmp_path):
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk"


@pytest.fixture
def replace(tmp_path):
    root = tmp_path / "root"
    shutil.copytree(Path(service.__file__).with_name("units"), root / "etc/systemd/system")
    (root / "var/lib/shoal").mkdir(parents=True)

    async def replace(*arguments, exit_code=0):
        done = await asyncio.to_thread(run, "restore", *map(str, arguments), "--service", "--root", str(root))
        assert done.exit_code == exit_code, done.output
        return done.stderr

    return replace


async def join(cluster, first, name, **options):
    await cluster.start(name)
    await first.change("join", address=cluster.peer_address(name), **options)
    await eventually(lambda: first.node.members.configuration.find(name) is not None)
    await cluster.ready(name)
    await cluster.restore_leader("n1")
    await first.node.node.store("main").read_barrier("linearizable")


async def test_a_node_that_grew_after_its_full_backup_is_a_cluster_without_any_append(cluster, disk, replace):
    first = await cluster.grow(1)
    await one_round(first.node.node, disk)
    assert ADVICE not in await replace(disk, "--yes")
    await join(cluster, first, "n2", role="learner")
    assert await one_round(first.node.node, disk) == ["round"]
    said = await replace(disk, exit_code=1)
    assert said.index("a cluster of 2 members") < said.index(ADVICE) < said.index("[y/N]")
    assert ADVICE in await replace(disk, "--yes", "--json")


@pytest.mark.slow
@pytest.mark.parametrize("role", ["learner", "witness"])
async def test_every_kind_of_file_follows_the_number_of_members(cluster, disk, replace, tmp_path, role):
    first = await cluster.grow(2 if role == "witness" else 1)
    node, others = first.node.node, ["n2", "other"] if role == "witness" else ["other"]
    await join(cluster, first, "other", role=role)
    cluster_of = f"a cluster of {len(others) + 1} members"
    full = await back_up(node, tmp_path / "full")
    assert cluster_of in await replace(full.path, "--yes")
    await one_round(node, disk)
    await node.store("main").streams.append("s", ANY_VERSION, events(1))
    assert await one_round(node, disk) == ["round"]
    assert cluster_of in await replace(disk, "--yes")
    copy = await asyncio.to_thread(run, "restore", str(disk), "--data-dir", str(tmp_path / "copy"))
    assert (copy.exit_code, ADVICE in copy.output) == (0, False)

    await eventually(
        lambda: role != "witness" or all(m.voter for m in first.node.members.configuration.members)
    )
    for name in reversed(others):
        await first.change("leave", node_id=name)
    await node.store("main").read_barrier("linearizable")
    assert await one_round(node, disk) == ["round"]
    assert ADVICE not in await replace(disk, "--yes")
    increment = await back_up(node, tmp_path / "increment", full)
    assert ADVICE not in await replace(full.path, increment.path, "--yes")


@pytest.mark.slow
async def test_going_back_to_before_a_node_grew_warns_too(cluster, disk, replace):
    first = await cluster.grow(1)
    await one_round(first.node.node, disk)
    await join(cluster, first, "n2", role="learner")
    await one_round(first.node.node, disk)
    full, latest = await asyncio.to_thread(lambda: sorted(disk.rglob("*.shoal"), key=lambda each: each.name))
    assert ADVICE in await replace(full, "--yes")
    await asyncio.to_thread(latest.write_bytes, b"damaged")
    await replace(full, "--yes")


def test_a_round_of_an_earlier_release_states_no_members():
    content = encode_round("0" * 16, [(Kind.NO_OP, 1, 1, b"")], 3)
    earlier = content[: content.index(b"SMEMBERS")]
    assert (members_in(content), members_in(earlier + sha256(earlier).digest())) == (3, 0)


@given(st.integers(0, 2**40), st.integers(0, 300), st.binary(max_size=40))
def test_the_end_of_a_backup_gives_its_members(index, members, noise):
    end = BackupWriter().foot(Foot(index, (StoreAt("main", 4, index, bytes(8) + noise),), members))
    assert members_in_foot(noise + end) == members
    assert members_in_foot(noise) == members_in_foot(bytes(100)) == 0
