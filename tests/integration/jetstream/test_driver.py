"""Tests the JetStream adapter against real NATS servers: what it sends, when it stops, and how it handles faults."""

from __future__ import annotations

import asyncio
import os
import shutil
import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from shoal.base.futures import resolve
from shoal.config import Config, load
from shoal.errors import DiskFull, NoLeader, StorageError
from shoal.jetstream import identity
from shoal.jetstream.client import Broken
from shoal.jetstream.connection import Connection, connect
from shoal.jetstream.driver import JetStreamDriver
from shoal.jetstream.records import Record, RecordKind, encode, headers
from shoal.jetstream.requirements import log_settings
from shoal.jetstream.streams import ensure_streams, stream_state
from shoal.node.node import Node
from shoal.raft.log import Configuration, Kind
from shoal.raft.messages import Entry
from shoal.raft.state import Own
from shoal.storage.dependencies import Dependencies
from shoal.store.common.ports import Proposed, Superseded
from shoal.system.node_files import STREAM_FILE
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.local.nats_servers import NatsServers
from tests.support import waiting
from tests.support.servers.nats import nats_servers, shared_nats
from tests.support.simulation.seeds import FIRST_SEED
from tests.support.waiting import containing, eventually


class Replica:
    """Runs a JetStream driver alone, without a node. `entries` stands in for the journal, and survives restarts."""

    def __init__(self, config: Config, connection: Connection) -> None:
        self.config, self.connection = config, connection
        self.entries: list[Entry] = []
        self.errors: list[BaseException] = []
        self.behind: list[str] = []

    async def start(self) -> None:
        entries, loop = self.entries, asyncio.get_running_loop()
        journal = SimpleNamespace(
            first_index=1,
            last_index=len(entries),
            last_term=entries[-1].term if entries else 0,
            configuration=Configuration(),
            read=lambda after: [
                SimpleNamespace(index=e.index, term=e.term, kind=e.kind, payload=e.data)
                for e in entries[after:]
            ],
        )
        resources = SimpleNamespace(
            config=self.config,
            dependencies=Dependencies(),
            own=Own(self.config.node_id, b""),
            opened=SimpleNamespace(journal=journal),
            cache=SimpleNamespace(add=entries.extend),
            journal_worker=SimpleNamespace(
                submit=lambda job, done: loop.run_in_executor(None, job).add_done_callback(
                    lambda future: done(future.result())
                )
            ),
            random=Random(),
            failed=self.errors.append,
        )
        state = await identity.open_stream(self.config, self.connection)
        self.driver = await JetStreamDriver.open(self.connection, state, resources)
        self.driver.behind = self.behind.append
        self.driver.start()

    def propose(self, payload: bytes) -> asyncio.Future[Proposed | BaseException]:
        future = asyncio.get_running_loop().create_future()
        self.driver.propose(payload, partial(resolve, future))
        return future

    @property
    def payloads(self) -> list[bytes]:
        return [entry.data for entry in self.entries if entry.kind == Kind.NORMAL]


class Lab:
    """Starts test replicas and nodes that share one JetStream log, and closes them after the test."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.directory, self.stack = directory, stack
        self.cluster_id = uuid.uuid4().hex
        self.replicas: list[Replica] = []

    def servers(self, count: int, **options: str) -> NatsServers:
        return self.stack.enter_context(nats_servers(self.directory / "nats", count, **options))

    async def connect(self, name: str, urls: Sequence[str] = ()) -> tuple[Config, Connection]:
        (self.directory / name).mkdir(exist_ok=True)
        settings = {
            "mode": "jetstream",
            "nats.servers": ",".join(urls or shared_nats().urls),
            "cluster_id": self.cluster_id,
            "node_id": name,
            "data_dir": str(self.directory / name),
        }
        config = load(settings, {}, None)
        connection = await connect(config, name)
        self.stack.push_async_callback(connection.close)
        return config, connection

    async def replica(self, name: str, urls: Sequence[str] = ()) -> Replica:
        """Start a replica, and wait until it knows a leader. The first replica that is started becomes the leader."""
        replica = Replica(*await self.connect(name, urls))
        await replica.start()
        self.stack.callback(lambda: replica.driver.stop())  # noqa: PLW0108 - a restart replaces the driver
        self.replicas.append(replica)
        await eventually(lambda: replica.driver.leader)
        return replica

    async def append(self, payload: bytes) -> Proposed:
        """Append through the current leader. Retry if the leader changes, which can happen on a slow test machine."""
        while True:
            await eventually(lambda: any(r.driver.serves for r in self.replicas))
            leader = max((r for r in self.replicas if r.driver.serves), key=lambda r: r.driver.term)
            outcome = await leader.propose(payload)
            if not isinstance(outcome, Superseded):
                assert isinstance(outcome, Proposed)
                return outcome

    async def agree(self, index: int) -> None:
        await eventually(lambda: all(len(r.entries) >= index for r in self.replicas))
        for replica in self.replicas:
            assert (replica.errors, replica.driver.lost) == ([], "")
            assert replica.entries[:index] == self.replicas[0].entries[:index]
            assert [entry.index for entry in replica.entries[:index]] == list(range(1, index + 1))


@pytest.fixture
async def lab(tmp_path: Path) -> AsyncIterator[Lab]:
    async with AsyncExitStack() as stack:
        yield Lab(tmp_path, stack)


async def publish(connection: Connection, record: Record, expected: int) -> None:
    names = connection.names
    await connection.client.publish(
        f"{names.log}.entry", encode(record), headers=headers(names.stream, expected)
    )


async def recreate(connection: Connection) -> None:
    await connection.api(f"STREAM.DELETE.{connection.names.stream}")
    await ensure_streams(connection)


async def test_large_entries_reach_live_followers_and_late_ones(lab: Lab) -> None:
    await lab.replica("a")
    await lab.replica("b")
    payloads = [b"", os.urandom(1024 * 1024 - 512), os.urandom(1024 * 1024), os.urandom(3_000_000), b"end"]
    outcomes = [await lab.append(payload) for payload in payloads]
    late = await lab.replica("c")
    await lab.agree(outcomes[-1].index)
    assert late.payloads == payloads
    assert [late.entries[outcome.index - 1].data for outcome in outcomes] == payloads


async def test_an_entry_whose_connection_broke_while_it_was_sent_is_not_reported_as_lost(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its commands would be proposed again, and so be applied twice."""
    leader = await lab.replica("a")
    client = leader.connection.client
    send = client.publish

    async def send_and_break(subject: str, *rest: object) -> None:
        await send(subject, *rest)
        if subject.endswith(".entry"):
            leader.driver._log.step_down()
            raise Broken(ConnectionResetError())

    monkeypatch.setattr(client, "publish", send_and_break)
    outcome = await leader.propose(b"once")
    await eventually(lambda: leader.payloads == [b"once"])
    assert isinstance(outcome, Proposed)


async def test_a_follower_with_a_full_disk_fetches_the_entries_later(lab: Lab) -> None:
    await lab.replica("a")
    follower = await lab.replica("b")
    follower.driver.accepts = lambda _: False
    outcome = await lab.append(b"x")
    await eventually(lambda: follower.driver.known_index >= outcome.index)
    assert follower.payloads == []
    follower.driver.accepts = lambda _: True
    await lab.agree(outcome.index)


async def test_reads_of_one_iteration_share_a_barrier(lab: Lab) -> None:
    only = await lab.replica("a")
    outcome = await lab.append(b"x")
    indexes = await asyncio.gather(*(only.driver.read_index(confirmed=True) for _ in range(50)))
    assert (set(indexes), len(only.entries)) == ({outcome.index}, outcome.index + 1)


async def test_every_node_skips_late_entries_of_an_old_term_and_messages_of_other_programs(lab: Lab) -> None:
    old, new = await lab.replica("a"), await lab.replica("b")
    await old.driver.resign(10, "b")
    await eventually(lambda: new.driver.serves)
    client, names, claimed = old.connection.client, old.connection.names, len(new.entries)
    # NATS rejects the first publish, whose expected sequence number is stale, and stores the second.
    for expected in (claimed - 1, claimed):
        await publish(old.connection, Record(RecordKind.ENTRY, 1, 7 + expected, data=b"late"), expected)
    for subject in (f"{names.log}.entry", f"{names.live}.entry", names.beat):
        await client.publish(subject, b"hello")
    await lab.agree(claimed + 2)
    await lab.agree((await lab.append(b"x")).index)
    assert old.payloads == [b"x"]


async def test_a_message_of_a_later_release_stops_the_node(lab: Lab) -> None:
    only = await lab.replica("a")
    body = bytearray(encode(Record(RecordKind.ENTRY, 1, 7)))
    body[6] += 1
    await only.connection.client.publish(f"{only.connection.names.log}.entry", bytes(body))
    await eventually(lambda: only.errors)
    assert isinstance(only.errors[0], StorageError)
    assert "install the release that wrote it" in str(only.errors[0])
    with pytest.raises(NoLeader):
        await only.driver.read_index(confirmed=True)


async def test_a_full_stream_refuses_an_entry_and_continues_when_it_has_space(lab: Lab) -> None:
    only = await lab.replica("a")
    names = only.connection.names
    settings = {key: value for key, value in log_settings(names).items() if value}
    await only.connection.api(f"STREAM.UPDATE.{names.stream}", settings | {"max_bytes": 1_500_000})
    refusal = await only.propose(bytes(2_000_000))  # needs several NATS messages, and only the first fits
    assert isinstance(refusal, DiskFull)
    assert "maximum bytes" in str(refusal)
    await eventually(lambda: only.driver.why_unavailable() is None)
    await lab.append(b"small")
    assert (only.payloads, only.driver.why_unavailable()) == ([b"small"], None)


async def test_a_full_server_refuses_entries_at_once(lab: Lab, caplog: pytest.LogCaptureFixture) -> None:
    only = await lab.replica("a", lab.servers(1, jetstream="sync_interval: always, max_file_store: 1MB").urls)
    outcomes = [await only.propose(bytes(600_000)) for _ in range(4)]
    assert [type(outcome) for outcome in outcomes] == [Proposed, Proposed, DiskFull, DiskFull]
    assert caplog.text.count("insufficient resources") == 1


async def test_a_node_whose_next_entry_was_purged_asks_for_a_copy(lab: Lab) -> None:
    await lab.replica("a")
    follower = await lab.replica("b")
    follower.driver.stop()
    outcomes = [await lab.append(b"x") for _ in range(3)]
    await follower.connection.api(
        f"STREAM.PURGE.{follower.connection.names.stream}", {"seq": outcomes[-1].index}
    )
    await follower.start()
    await eventually(lambda: follower.behind)
    assert (follower.payloads, follower.errors) == ([], [])


async def test_a_node_reports_an_entry_that_is_missing_in_the_middle(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.jetstream.driver.CHECK_S", 0.02)
    leader = await lab.replica("a")
    await lab.append(b"x")
    await leader.driver.record_copy(b"")
    await lab.append(b"y")
    names = leader.connection.names
    await leader.connection.api(f"STREAM.PURGE.{names.stream}", {"filter": f"{names.log}.copy"})
    late = await lab.replica("b")
    await eventually(lambda: str(late.driver.why_unavailable()), containing("NATS has lost entry 3"))
    assert late.payloads == [b"x"]


async def test_a_changed_creation_time_alone_does_not_stop_a_node(lab: Lab) -> None:
    only = await lab.replica("a")
    await lab.append(b"x")
    await only.driver.resign(10)
    only.driver.stop()
    file = only.config.data_dir / STREAM_FILE
    created = file.read_text()
    file.write_text("2020-01-01T00:00:00Z")
    await only.start()
    await lab.append(b"y")
    assert (only.payloads, file.read_text()) == ([b"x", b"y"], created)


@pytest.mark.parametrize("refilled", [False, True])
async def test_a_stream_that_lost_its_last_entries_is_refused(lab: Lab, *, refilled: bool) -> None:
    first, second = await lab.replica("a"), Replica(*await lab.connect("b"))
    second.entries = [*first.entries, Entry(2, 1, Kind.NORMAL, b"lost")]
    if refilled:
        await lab.append(b"other")
    await second.start()
    assert ("differs" if refilled else "ends at entry 1, but the node has 2") in second.driver.lost


@pytest.mark.parametrize(
    "tail",
    [
        [Entry(2, 1, Kind.NORMAL, b"lost"), Entry(3, 1, Kind.NO_OP)],
        [Entry(2, 1, Kind.NO_OP), Entry(3, 1, Kind.NO_OP)],
        [Entry(2, 1, Kind.NORMAL, b"other"), Entry(3, 2, Kind.NO_OP)],
    ],
)
async def test_another_history_is_detected_although_both_end_with_a_no_op(
    lab: Lab, tail: list[Entry]
) -> None:
    first, second = await lab.replica("a"), Replica(*await lab.connect("b"))
    second.entries = [*first.entries, *tail]
    await lab.append(b"other")
    await first.driver.read_index(confirmed=True)
    await second.start()
    assert "differs" in second.driver.lost


async def test_a_node_leaves_a_recreated_stream_and_keeps_its_events(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.jetstream.driver.CHECK_S", 0.02)
    config, connection = await lab.connect("a")

    async def open_node() -> Node:
        state = await identity.open_stream(config, connection)
        return await Node.open(config, consensus=partial(JetStreamDriver.open, connection, state))

    def databases() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in config.data_dir.rglob("*.db")}

    async with await open_node() as node:
        await node.leadership.made
        await next(iter(node.stores.values())).streams.append("s", ANY_VERSION, [NewEvent("kept", 1)])
        await node.hold()
        await recreate(connection)
        await eventually(lambda: node.consensus.lost, containing("recreated"))
    await lab.replica("b")
    for _ in range(10):
        await lab.append(b"x")
    async with await open_node() as node:
        assert "differs" in node.consensus.lost
    await connection.api(f"STREAM.DELETE.{connection.names.stream}")
    async with await open_node() as node:
        assert "does not exist" in node.consensus.lost
    assert any(b"kept" in content for content in (await asyncio.to_thread(databases)).values())


async def test_a_leader_that_was_disconnected_appends_nothing_to_a_recreated_stream(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.jetstream.driver.CHECK_S", 600)
    old = await lab.replica("a")
    client, names = old.connection.client, old.connection.names
    _, admin = await lab.connect("admin")
    # Make the leader miss new messages, as if disconnected.
    await old.driver._subscriptions.pop(0).unsubscribe()
    await client.flush()
    await recreate(admin)
    await admin.client.request(f"{names.log}.claim", encode(Record(RecordKind.CLAIM, 1, 7, data=b"b")), 30)
    client._socket.close()
    await eventually(lambda: client.stats["reconnects"] and client.is_connected)
    proposed = old.propose(b"x")
    await eventually(lambda: old.driver.lost or proposed.done())
    assert "differs" in old.driver.lost
    assert (await stream_state(admin)).last_seq == 1


@pytest.mark.slow
async def test_a_full_cluster_is_named_although_the_stream_then_loses_its_leader(lab: Lab) -> None:
    only = await lab.replica("a", lab.servers(3, jetstream="sync_interval: always, max_file_store: 1MB").urls)
    for _ in range(8):
        only.propose(bytes(300_000))
    await eventually(lambda: only.driver._server_full)
    assert only.driver.is_server_full
    assert not only.driver.serves  # the node has stepped down, so appends fail at once instead of timing out
    await eventually(lambda: str(only.driver._log.refusal), containing("no leader"))
    assert "give JetStream more storage" in str(only.driver.why_unavailable())


async def three_servers(lab: Lab) -> tuple[NatsServers, Replica, Replica]:
    """Start three NATS servers, and a shoal leader and follower.

    Each shoal node connects to a different server, neither of which leads the NATS stream.
    """
    nats = lab.servers(3)
    _, connection = await lab.connect("admin", nats.urls)
    await ensure_streams(connection)
    leader = await asyncio.to_thread(nats.stream_leader, connection.names.stream)
    nats.servers.sort(key=lambda server: server is leader)
    return nats, await lab.replica("a", [nats.servers[0].url]), await lab.replica("b", [nats.servers[1].url])


@pytest.mark.slow
async def test_an_entry_and_a_read_that_a_paused_server_holds_lose_to_a_claim(lab: Lab) -> None:
    nats, old, new = await three_servers(lab)
    await lab.append(b"before")
    nats.servers[0].pause()
    held = old.propose(b"held")
    await eventually(lambda: new.driver.serves)
    outcome = await new.propose(b"after")
    assert not old.driver.has_lease
    reads = [asyncio.ensure_future(old.driver.read_index(confirmed=each)) for each in (True, False)]
    await asyncio.sleep(0)
    nats.servers[0].resume()
    assert isinstance(await held, Superseded)
    for read in reads:
        with suppress(NoLeader):
            assert await read >= outcome.index
    await lab.agree((await lab.append(b"last")).index)
    assert old.payloads == [b"before", b"after", b"last"]


@pytest.mark.slow
async def test_a_follower_catches_up_after_its_server_was_killed(lab: Lab) -> None:
    nats, _, follower = await three_servers(lab)
    nats.servers[1].kill()
    outcome = await lab.append(b"x")
    await lab.agree(outcome.index)
    assert follower.payloads == [b"x"]


@pytest.mark.slow
async def test_appends_wait_while_one_server_is_empty_and_another_is_outdated(lab: Lab) -> None:
    nats, leader, _ = await three_servers(lab)
    outdated, emptied, complete = nats.servers
    outdated.kill()
    await lab.append(b"kept")
    emptied.kill()
    complete.kill()
    await asyncio.to_thread(shutil.rmtree, emptied.directory / "store")
    outdated.start()
    emptied.start()
    appending = asyncio.ensure_future(lab.append(b"later"))
    done, _ = await asyncio.wait([appending], timeout=12)  # longer than an election in NATS
    assert not done
    complete.start()
    await lab.agree((await appending).index)
    await lab.replica("c", nats.urls)
    await lab.agree(len(leader.entries))
    assert leader.payloads == [b"kept", b"later"]


@pytest.mark.slow
async def test_no_acknowledged_entry_is_lost_and_no_refused_one_stored_under_server_faults(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting, "TIMEOUT_S", 60)
    random, nats = Random(FIRST_SEED), lab.servers(3)
    for name in ("_on_ack", "_on_stored", "_on_heartbeat"):
        handle = getattr(JetStreamDriver, name)
        monkeypatch.setattr(
            JetStreamDriver, name, lambda *a, handle=handle: random.random() < 0.05 or handle(*a)
        )
    replicas = [await lab.replica(name, nats.urls) for name in "abc"]
    stored: dict[int, bytes] = {}

    async def write(replica: Replica) -> None:
        while writing:
            payload = random.randbytes(random.choice([16] * 200 + [1_200_000]))
            if isinstance(outcome := await replica.propose(payload), Proposed):
                assert stored.setdefault(outcome.index, payload) == payload
            else:
                assert isinstance(outcome, Superseded)
            await asyncio.sleep(0.005)

    writing = True
    writers = asyncio.gather(*map(write, replicas))
    for fault in ("kill", "pause", "all", "pause", "kill"):
        count = len(stored)
        await eventually(lambda count=count: len(stored) > count + 30)
        await max(replicas, key=lambda r: r.driver.serves).driver.resign(0.01)
        leader = await asyncio.to_thread(nats.stream_leader, replicas[0].connection.names.stream)
        victims = nats.servers if fault == "all" else [leader or random.choice(nats.servers)]
        for server in victims:
            server.pause() if fault == "pause" else server.kill()
        await asyncio.sleep(random.uniform(0.5, 6))
        for server in victims:
            server.resume() if fault == "pause" else server.start()
    writing = False
    await writers
    late = await lab.replica("d", nats.urls)
    await lab.agree(len(max((r.entries for r in replicas), key=len)))
    assert {e.index: e.data for e in late.entries if e.kind == Kind.NORMAL} == stored
