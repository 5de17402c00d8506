"""Contract tests that every `Consensus` implementation must pass, run on three instances that share one log.

On both adapters, all nodes receive the same entries without gaps, and terms never decrease.
"""

from __future__ import annotations

import asyncio
import uuid
from contextlib import AsyncExitStack
from functools import partial
from itertools import pairwise
from random import Random

import msgspec
import pytest
import pytest_asyncio

from shoal.consensus.log_io import write_first_configuration
from shoal.errors import NoLeader
from shoal.node.resources import Resources, open_raft
from shoal.raft.log import Kind, Member, feature_level_of
from shoal.raft.messages import Entry
from shoal.raft.state import Own
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.free_space import Reserve
from shoal.storage.disk.generation import layout_of
from shoal.storage.disk.workers import run_job
from shoal.storage.journal.cache import JournalCache
from shoal.storage.recovery import recover
from shoal.store.common.ports import Proposed, Superseded
from shoal.testing.clock import FakeClock
from tests.support.fixtures.nodes import small
from tests.support.servers.nats import shared_nats
from tests.support.waiting import eventually


class Replica:
    """One implementation of the `Consensus` interface under test, and the entries that it has delivered."""

    def __init__(self, consensus, resources):
        self.consensus, self.resources = consensus, resources
        self.entries, self.sources, self.announced = [], [], None
        self.has_space, self.refusals = True, 0
        consensus.take, consensus.behind = self.entries.extend, self.sources.append
        consensus.accepts, consensus.changed = self._accepts, self._changed

    def _accepts(self, entries):
        refused = bool(entries) and not self.has_space
        self.refusals += refused
        return not refused

    def _changed(self):
        self.announced = (self.consensus.leader, self.consensus.serves)

    @property
    def payloads(self):
        return [entry.data for entry in self.entries if entry.kind == Kind.NORMAL]

    async def propose(self, payload):
        future = asyncio.get_running_loop().create_future()

        def done(outcome):
            if isinstance(outcome, Proposed):
                self.entries.append(Entry(outcome.index, outcome.term, int(Kind.NORMAL), payload))
            future.set_result(outcome)

        self.consensus.propose(payload, done)
        assert not future.done(), "the outcome must be reported later"
        return await asyncio.wait_for(future, 60)


class Group:
    """The replicas of one log. A subclass supplies the `Consensus` implementation for each replica."""

    def __init__(self, directory, stack):
        self.directory, self.stack = directory, stack
        self.running, self.all, self.failures = {}, [], []
        self.clock, self.electing = FakeClock(), False

    async def keep_time(self):
        """Advance the fake clock in small steps, so that a pause of the test machine cannot trigger an election."""
        while True:
            await asyncio.sleep(0.005)
            self.tick()

    def tick(self):
        self.clock.advance(5)

    async def prepare(self, name, **settings):
        config = msgspec.structs.replace(small(self.directory / name), node_id=name, **settings)
        config.data_dir.mkdir()
        means = Dependencies(clock=self.clock)
        worker, reserve = means.workers("journal", 1), Reserve(means.files, config.data_dir, 0)
        opened = await run_job(worker, partial(recover, config, means, layout_of(config), reserve))
        for job in (worker.close, opened.journal.close, opened.engine.close):
            self.stack.push_async_callback(run_job, worker, job)
        failed, own = self.failures.append, Own(name, opened.journal.identity.incarnation)
        cache = JournalCache(opened.journal, worker, release_reserve=reserve.release, failed=failed)
        self.stack.callback(cache.close)
        return Resources(config, means, own, opened, cache, worker, Random(name), reserve.release, failed)

    async def start(self, name):
        replica = self.running[name] = Replica(*await self.open(name))
        self.all.append(replica)
        self.stack.callback(replica.consensus.stop)
        replica.consensus.start()
        return replica

    def stop(self, replica):
        self.running.pop(replica.consensus.own.node_id).consensus.stop()

    async def leader(self):
        """Wait until all running replicas agree on a leader. Return the leader, followed by the other replicas."""

        def agreed():
            names = {replica.consensus.leader for replica in self.running.values()}
            found = self.running.get(names.pop())
            return found if not names and found is not None and found.consensus.serves else None

        self.electing = True
        await eventually(agreed)
        self.electing = False
        leader = agreed()
        return leader, *(replica for replica in self.running.values() if replica is not leader)

    async def delivered(self, index):
        await eventually(lambda: all(len(replica.entries) >= index for replica in self.running.values()))

    def check(self):
        """Check the invariants, at the end of every test."""
        assert self.failures == []
        longest = max((replica.entries for replica in self.all), key=len)
        assert [entry.index for entry in longest] == list(range(1, len(longest) + 1))
        assert all(before.term <= after.term for before, after in pairwise(longest))
        for replica in self.all:
            assert replica.entries == longest[: len(replica.entries)]


class RaftGroup(Group):
    def tick(self):
        self.clock.advance(50 if self.electing else 10)
        for replica in self.running.values():
            replica.consensus._on_timer()

    async def begin(self):
        self.resources = {name: await self.prepare(name, mode="cluster") for name in "abc"}
        members = [Member(name, each.own.incarnation) for name, each in self.resources.items()]
        for each in self.resources.values():
            await run_job(
                each.journal_worker, partial(write_first_configuration, each.opened.journal, members)
            )

    async def open(self, name):
        driver = await open_raft(self.resources[name])
        driver.peers = Wire(self, name)
        return driver, self.resources[name]

    async def purge(self, index):
        for replica in self.running.values():
            journal = replica.resources.opened.journal
            await run_job(replica.resources.journal_worker, partial(journal.drop_through, index))
            replica.consensus.dropped(journal.first_index)


class Wire:
    """Delivers Raft's messages between the running replicas."""

    def __init__(self, group, name):
        self.group, self.name = group, name

    def send(self, node_id, value, **_):
        asyncio.get_running_loop().call_soon(self.deliver, node_id, value)
        return True

    def deliver(self, node_id, value):
        if node_id in self.group.running:
            self.group.running[node_id].consensus.receive(self.name, value)


class JetStreamGroup(Group):
    async def begin(self):
        self.cluster_id = f"contract-{uuid.uuid4().hex}"

    async def open(self, name):
        from shoal.config.settings import NatsConfig
        from shoal.jetstream.connection import connect
        from shoal.jetstream.driver import JetStreamDriver
        from shoal.jetstream.identity import open_stream

        nats = NatsConfig(servers=tuple(shared_nats().urls))
        resources = await self.prepare(name, mode="jetstream", cluster_id=self.cluster_id, nats=nats)
        self.connection = connection = await connect(resources.config, name=name)
        self.stack.push_async_callback(connection.close)
        state = await open_stream(resources.config, connection)
        return await JetStreamDriver.open(connection, state, resources), resources

    async def purge(self, index):
        await self.connection.api(f"STREAM.PURGE.{self.connection.names.stream}", {"seq": index})


@pytest_asyncio.fixture(params=[RaftGroup, JetStreamGroup], ids=["raft", "jetstream"], loop_scope="session")
async def group(request, tmp_path):
    """A log with the running replicas a and b. Replica c may be started later."""
    async with AsyncExitStack() as stack:
        made = request.param(tmp_path, stack)
        stack.callback(asyncio.create_task(made.keep_time()).cancel)
        await made.begin()
        for name in "ab":
            await made.start(name)
        yield made
        made.check()


@pytest.mark.slow
async def test_every_replica_receives_the_same_entries_and_configurations_even_if_it_starts_late(group):
    leader, follower = await group.leader()
    assert (leader.consensus.role, follower.consensus.role) == ("leader", "follower")
    assert leader.entries[-1].term == leader.consensus.term
    payloads = [b"first", Random(1).randbytes(3_000_000), b"last"]
    for payload in payloads:
        assert (await leader.propose(payload)).term == leader.consensus.term
    raised = msgspec.structs.replace(leader.consensus.configuration, feature_level=2)
    index = await leader.consensus.change(raised)
    await group.start("c")
    await group.delivered(index)
    for replica in group.all:
        consensus = replica.consensus
        assert replica.payloads == payloads
        assert feature_level_of(replica.entries[index - 1].data) == 2
        assert consensus.configuration == raised
        assert consensus.commit_index >= consensus.durable_index >= index
        assert not consensus.is_alone
        assert not consensus.is_witness


async def test_a_follower_cannot_write_but_its_reads_include_all_committed_entries(group):
    leader, follower = await group.leader()
    assert isinstance(await follower.propose(b"refused"), Superseded)
    with pytest.raises(NoLeader):
        await follower.consensus.change(follower.consensus.configuration)
    for number in range(5):
        written = await leader.propose(b"%d" % number)
        reads = (each.consensus.read_index(confirmed=way) for each in group.all for way in (True, False))
        indexes = await asyncio.gather(*reads)
        assert min(indexes) >= written.index
        await group.delivered(max(indexes))
    assert b"refused" not in follower.payloads
    group.stop(follower)
    with pytest.raises(NoLeader):
        await follower.consensus.read_index(confirmed=True)


async def test_entries_wait_while_the_disk_is_full(group):
    late = await group.start("c")
    leader, *followers = await group.leader()
    full = late if late is not leader else followers[0]
    full.has_space = False
    written = await leader.propose(b"waits")
    await eventually(lambda: full.refusals)
    assert full.payloads == []
    full.has_space = True
    await group.delivered(written.index)


@pytest.mark.sampled
@pytest.mark.parametrize("planned", [True, False], ids=["handover", "crash"])
async def test_the_next_leader_has_a_later_term_and_all_committed_entries(group, planned):
    await group.start("c")
    old, *_ = await group.leader()
    before = await old.propose(b"before")
    if planned:
        await old.consensus.resign(30)
        assert isinstance(await old.propose(b"deposed"), Superseded)
    else:
        group.stop(old)
    new, *followers = await group.leader()
    assert new is not old
    assert new.payloads == [b"before"]
    after = await new.propose(b"after")
    assert after.term > before.term
    await group.delivered(after.index)
    name = new.consensus.own.node_id
    assert new.announced == (name, True)
    for follower in followers:
        assert (follower.payloads, follower.announced) == ([b"before", b"after"], (name, False))


@pytest.mark.slow
async def test_a_replica_whose_next_entry_is_gone_asks_for_a_copy(group):
    leader, _ = await group.leader()
    for _ in range(12):  # write more data than Raft's in-memory log holds
        written = await leader.propose(bytes(900_000))
    await group.delivered(written.index)
    await group.purge(written.index - 1)
    late = await group.start("c")
    await eventually(lambda: late.sources)
    assert late.payloads == []
