"""Connects `shoal.jetstream.log` to NATS, the clock and the node.

`JetStreamLog` makes the decisions, and does no I/O. Each proposal, read, tick and message from NATS reaches it through
`_step`, which then performs the actions that it has queued. Stored messages arrive live, and missed ones are *fetched*.

A node becomes the leader by storing a *claim* in the stream. Before a read, it proves that it still leads by storing
any message, if need be an empty *barrier*. A follower asks the leader for the index that a read must wait for, and -1
means that there is none.

The driver stops for good in two cases that the node survives. It is `lost` if the stream lacks or contradicts entries
that this node has. It calls `behind` if NATS has purged the next entry that this node needs.
"""

# An entry's index is the sequence number of its first message in the stream. `_log.replay.sequence` is the last message
# that was read, and `_log.replay.index` stays below it only while a large entry is incomplete. `_log.known` is how far
# the stream is known to reach, so raising it makes the log fetch the missing messages.
#
# The stream is the real log. The node's journal is only a *cache* of it, which `_cache` writes in the background. To
# *compact* the log, the leader uploads a *copy* of its databases to NATS, records that in the stream, and purges old
# messages. A node that still needs those must install a copy instead.

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec
from nats import errors
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription

from shoal.base.futures import BackgroundTasks, resolve
from shoal.base.text import escape_lines
from shoal.consensus.pending import Proposals, ReadRequests
from shoal.consensus.ports import Log, NoPeers, Peers
from shoal.errors import ConfigError, DiskFull, NoLeader, NoQuorum, Timeout, Unavailable
from shoal.jetstream.client import Broken
from shoal.jetstream.connection import Connection, remembered
from shoal.jetstream.identity import CHECK_S, StreamWatch
from shoal.jetstream.log import (
    READ_MS,
    Action,
    Committed,
    Done,
    Fetch,
    Heartbeat,
    JetStreamLog,
    Outcome,
    Publish,
    ReadIndex,
    Refusal,
)
from shoal.jetstream.records import LogLost, RecordKind, Replay, decode, encode, headers
from shoal.jetstream.room import MESSAGE_BYTES, Room
from shoal.jetstream.streams import StreamState, get_message
from shoal.node.resources import Resources
from shoal.raft.entries import encode_configuration
from shoal.raft.log import Configuration, Kind
from shoal.raft.messages import Entry
from shoal.storage.disk.generation import write_atomically
from shoal.storage.disk.workers import run_job
from shoal.store.common.ports import Proposed, Superseded
from shoal.system.node_files import STREAM_FILE

TICK_S: Final = 0.05
TURNS_BEFORE_BARRIER: Final = 3
"""How many event loop iterations a read waits before the node publishes a barrier to confirm its leadership.

A write that succeeds meanwhile confirms leadership too, which makes the barrier message unnecessary.
"""
FULL_TRANSFER_INTERVAL_MS: Final = 30_000
ROOM_WAIT_S: Final = 4.0
"""How long an entry waits for a full log to be compacted. It is less than the default timeout of a request."""
FULL: Final = "the log in NATS is full: give JetStream more storage, or raise the stream's max_bytes"
_FULL_RESPONSE: Final = b"full"
"""The leader's response to a read that it cannot confirm for lack of space."""
_TAIL_ENTRIES: Final = (1, 100, 10_000)
"""How far back `_tail` reads in each of its attempts."""
PART_BYTES: Final = 1024 * 1024
_PART_BYTES_MIN: Final = 64
_HEADER_BYTES: Final = 512
"""How much of the largest possible message is kept free for headers."""
_FETCH: Final = {"batch": 1_000, "max_bytes": 2 * 1024 * 1024}
_PENDING_BYTES: Final = 32 * 1024 * 1024
_SUBJECTS: Final = {
    RecordKind.ENTRY: "entry",
    RecordKind.CONFIGURATION: "entry",
    RecordKind.CLAIM: "claim",
    RecordKind.RELEASE: "claim",
    RecordKind.BARRIER: "barrier",
    RecordKind.COPY: "copy",
}
# The numbers are values of `err_code` in JetStream's errors.
_WRONG_SEQUENCE: Final = frozenset({10071, 10164})
_STORAGE_LIMIT: Final = frozenset({10002, 10047})
_STREAM_LIMITS: Final = ("maximum bytes exceeded", "maximum messages")
_SERVER_FULL: Final = 10023
_ANY_ENTRY: Final = (Entry(0, 0, Kind.NORMAL),)
"""A stand-in with which to ask `accepts` whether the node takes entries at all."""

_log = logging.getLogger("shoal.jetstream")


class _ApiError(msgspec.Struct):
    err_code: int = 0
    description: str = ""

    def refusal(self, *, replicated: bool) -> Refusal:
        if self.err_code in _WRONG_SEQUENCE:
            return "sequence"
        if self.err_code == _SERVER_FULL:
            # If the stream has replicas, the other servers may have stored the message. Only "full" rules that out.
            return "server full" if replicated else "full"
        # NATS checks its storage limits before replicating, so a message over a limit was certainly not stored. After
        # any other error, the outcome is unknown.
        over_limit = self.err_code in _STORAGE_LIMIT or self.description.startswith(_STREAM_LIMITS)
        return "full" if over_limit else "unknown"


class _Ack(msgspec.Struct):
    seq: int = 0
    error: _ApiError | None = None


_acks = msgspec.json.Decoder(_Ack)
_heartbeats = msgspec.msgpack.Decoder(Heartbeat)


class JetStreamDriver:
    """Implements shoal.store.common.ports.Consensus with one JetStream stream."""

    is_alone = is_witness = False

    def __init__(
        self, connection: Connection, resources: Resources, log: JetStreamLog, watch: StreamWatch
    ) -> None:
        self.own = resources.own
        self.configuration = resources.opened.journal.configuration
        self.peers: Peers = NoPeers()
        # The node replaces these callbacks. `take` gets committed entries to apply, and `accepts` says whether the node
        # has space for more. `changed` reports that the leader, the term or the configuration may have changed.
        self.take: Callable[[Sequence[Entry]], None] = lambda _: None
        self.accepts: Callable[[Sequence[Entry]], bool] = lambda _: True
        self.changed: Callable[[], None] = lambda: None
        self.behind: Callable[[str], None] = lambda _: None
        self.make_room: Callable[[], Awaitable[bool]] | None = None
        """Takes one step to compact the log, and returns whether there was anything to do."""
        self.lost = ""
        """Why the stream lacks or contradicts this node's entries. The driver has then stopped."""
        # `hold` sets this text while another node has entries that NATS has lost, or while NATS can lose entries.
        self._conflict = ""
        self._tail: Sequence[Entry] = ()
        """The end of the journal, for `has_returned`. It is set only if the stream was already lost at the start."""
        # This estimates the stream's free space between two checks. Ordinary entries leave a reserve free. Barriers and
        # entries with `use_reserve` may take half of it, and the rest is for the record of a database copy.
        self._room = Room()
        # A follower takes the log for full until this time, because the leader has sent `_FULL_RESPONSE`.
        self._leader_full_until_ms = 0
        self._connection = connection
        self._client = connection.client
        self._names = connection.names
        self._cache = resources.cache
        self._failed = resources.failed
        self._now_ms = resources.dependencies.clock.monotonic_ms
        self._log = log
        self._watch = watch
        self._loop = asyncio.get_running_loop()
        self._inbox = self._client.new_inbox()
        self._proposals = Proposals()
        self._reads = ReadRequests(self._ask_read)
        self._subscriptions: list[Subscription] = []
        self._tasks = BackgroundTasks(self._fail)
        # These are the requests to the leader for a read index. `_waiting` has the futures of `_commit`.
        self._asking: set[asyncio.Task[int]] = set()
        self._waiting: set[asyncio.Future[Proposed | BaseException]] = set()
        self._running = self._performing = self._barrier_scheduled = False
        self._quiet_until_ms: dict[object, int] = {}
        self._seen: object = None
        """The (leader, term, configuration) that was last reported through `changed`."""
        self._fetching = 0
        """The first sequence number of the latest fetch. It is also the end of that fetch's reply subject."""
        self._next_full_transfer_ms = 0
        self._checked_reconnects = self._client.stats["reconnects"]
        self._server_full: tuple[int, str] | None = None
        """The last sequence number read when a server reported that it is full, and the message for the operator."""

    @classmethod
    async def open(
        cls, connection: Connection, state: StreamState | None, resources: Resources, *, lost: str = ""
    ) -> JetStreamDriver:
        """Check that the NATS stream continues where the journal ends, and subscribe. Raises Unavailable.

        `state` is None if the stream is missing. If the stream does not continue the journal, or if the caller says so
        with `lost`, the driver has the attribute `lost` and never starts.
        """
        journal = resources.opened.journal
        dependencies = resources.dependencies
        data_dir = resources.config.data_dir
        worker = resources.journal_worker

        async def remember(created: str) -> None:
            await run_job(
                worker,
                partial(write_atomically, dependencies.files, data_dir / STREAM_FILE, created.encode()),
            )

        if (created := await remembered(data_dir)) is None:
            await remember(created := "" if state is None else state.created)
        watch = StreamWatch(connection, created, remember, dependencies.clock.monotonic_ms)
        replay = Replay(journal.last_index, journal.last_term)
        tail = await run_job(worker, partial(_tail, journal))
        last = None
        try:
            last = None if lost else await watch.resume(replay, tail)
        except LogLost as error:
            lost = error.detail
        now_ms = dependencies.clock.monotonic_ms()
        log = JetStreamLog(resources.own.node_id, replay, last, resources.random, now_ms)
        driver = cls(connection, resources, log, watch)
        if lost:
            driver.lost = lost
            driver._tail = tail
            await watch.note_loss()
        else:
            driver._room.measured(watch.state, 0)
            await driver._subscribe()
        return driver

    async def _subscribe(self) -> None:
        for subject, handle in (
            (f"{self._names.live}.*", self._on_stored),
            (f"{self._inbox}.fetch.*", self._on_fetched),
            (f"{self._inbox}.ack.*", self._on_ack),
            (self._names.beat, self._on_heartbeat),
            (self._read_subject(self.own.node_id), self._on_read_request),
        ):
            receive = partial(self._receive, handle)
            self._subscriptions.append(
                await self._client.subscribe(subject, cb=receive, pending_bytes_limit=_PENDING_BYTES)
            )

    def start(self) -> None:
        """Begin to follow the stream, and to claim a term if there is no leader."""
        if not self.lost:
            self._running = True
            self._tasks.start(self._watch_stream())
            self._tasks.start(self._keep_ticking())

    def stop(self) -> None:
        """Stop all work. Reads raise NoLeader, and pending proposals get no result."""
        self._running = False
        self._tasks.cancel()
        for task in self._asking:
            task.cancel()
        self._reads.fail_all()
        for future in self._waiting:
            resolve(future, Timeout("the node stopped before the entry was committed", outcome="unknown"))
        while self._subscriptions:
            self._tasks.start(_unsubscribe(self._subscriptions.pop()))

    def hold(self, required: float, conflict: str) -> None:
        """Claim no term before `required` messages are read. With a `conflict`, neither lead nor use another leader."""
        # This keeps the node from leading a log that lacks acknowledged entries. `required` is the highest index that
        # another node has applied, and `conflict` describes entries that NATS has lost, or why it can lose them.
        self._log.required = math.inf if conflict else required
        if conflict != self._conflict:
            self._conflict = conflict
            # An empty step makes a leader with a conflict step down, and reports the change.
            self._step(lambda _now_ms: None)

    async def has_returned(self) -> bool:
        """Whether the stream that was `lost` is back, so that a new driver can continue. Raises Unavailable."""
        return await self._watch.has_returned(self._log.replay, self._tail)

    # -- state -----------------------------------------------------------------------------------

    @property
    def role(self) -> str:
        """Either "leader" or "follower"."""
        return "leader" if self.serves else "follower"

    @property
    def serves(self) -> bool:
        """Whether this node made the latest leadership claim in the log, and accepts proposals."""
        return self._running and self._log.serves

    @property
    def has_lease(self) -> bool:
        """Whether this node holds an unexpired lease, which guarantees that it has every acknowledged entry."""
        return self._running and self._log.has_lease(self._now_ms())

    @property
    def leader(self) -> str | None:
        """The id of the leader, or None if no leader's heartbeats are arriving."""
        return self._log.leader if self._running and not self._conflict else None

    @property
    def term(self) -> int:
        """The term of the most recent leader that this node has seen in the log."""
        return self._log.replay.term

    @property
    def commit_index(self) -> int:
        """The index of the last entry received from JetStream. That entry is already durable in JetStream."""
        return self._log.replay.index

    durable_index = replicated_index = commit_index

    @property
    def known_index(self) -> int:
        """The highest log index that the JetStream stream is known to have reached."""
        return self._log.known

    @property
    def stream_end(self) -> int:
        """The last sequence number that the stream had at the latest check, or that this node has read since."""
        return max(self._log.replay.sequence, self._watch.state.last_seq)

    @property
    def is_missing(self) -> bool:
        """Whether the stream lacks this node's latest entries, or seems to."""
        return bool(self.lost) or self._watch.is_missing

    @property
    def has_hole(self) -> bool:
        """Whether the stream lacks this node's next entry, although it has earlier ones."""
        return self._watch.has_hole

    @property
    def is_full(self) -> bool:
        """Whether NATS responds, but has no space even for a barrier."""
        is_refused = (
            self._log.is_full or self._now_ms() < self._leader_full_until_ms or not self._room.fits_barrier
        )
        return self._running and is_refused and not (self._connection.problem or self._watch.problem)

    @property
    def is_server_full(self) -> bool:
        """Whether a server of a NATS cluster has reported that it is full, and nothing was stored since."""
        return self._server_full is not None and self._server_full[0] == self._log.replay.sequence

    def why_unavailable(self) -> Unavailable | None:
        """Return an error that says why this node cannot use the NATS stream, or None if no problem is known."""
        if self._log.is_full and self.is_full and not self._conflict:
            return DiskFull(f"{FULL} ({self._log.refusal})")
        problem = self._conflict or self._connection.problem or self._watch.problem or self._log.refusal
        if problem is not None and self._server_full is not None and self.is_server_full:
            # Include the earlier out-of-space error, which is the likely cause. A full NATS server gives up leadership
            # of the stream, and later errors do not mention space.
            reason = self._server_full[1]
            problem = f"{problem}. Before that, {reason}" if problem not in reason else reason
        return None if problem is None else NoQuorum(problem)

    def send_bulk(self, node_id: str, value: Any) -> bool:
        """Send a message to another node. Returns False if it was dropped."""
        return self.peers.send(node_id, value, bulk=True)

    def dropped(self, first_index: int) -> None:
        """Do nothing, because no other node reads this node's journal."""

    # -- appending -------------------------------------------------------------------------------

    def propose(self, payload: bytes, done: Done, *, use_reserve: bool = False) -> None:
        """Propose one entry, and call `done` with the outcome."""
        # A large entry is split into several messages, and each costs `MESSAGE_BYTES` of storage besides its data.
        size = len(payload) + MESSAGE_BYTES * (1 + len(payload) // self._log.part_bytes)
        if not self.serves:
            # The term 0 says that the entry never reached the log.
            self._loop.call_soon(done, Superseded(0))
        elif (
            self._room.fits(size) or (use_reserve and self._room.fits_reserve(size)) or self.make_room is None
        ):
            self._step(self._log.propose, RecordKind.ENTRY, payload, done)
        else:
            self._tasks.start(self._propose_after_compaction(payload, size, done, self.make_room))

    async def _propose_after_compaction(
        self, payload: bytes, size: int, done: Done, make_room: Callable[[], Awaitable[bool]]
    ) -> None:
        term = self.term
        with suppress(TimeoutError, Unavailable, ConfigError):  # the entry is then refused below
            async with asyncio.timeout(ROOM_WAIT_S):
                await self._check()
                while not self._room.fits(size) and self._room.could_fit(size) and await make_room():
                    await self._check()
        if not self.serves or self.term != term:
            done(Superseded(self.term))
        elif self._room.fits(size):
            self._step(self._log.propose, RecordKind.ENTRY, payload, done)
        else:
            self._warn(FULL, FULL)
            done(DiskFull(FULL))

    async def change(self, configuration: Configuration) -> int:
        """Commit a configuration, and return its index. Raises NoLeader, Superseded, DiskFull."""
        data = encode_configuration(configuration)
        return await self._commit(partial(self._log.propose, RecordKind.CONFIGURATION, data))

    async def record_copy(self, payload: bytes) -> int:
        """Commit a log entry that describes a database copy, and return its index. Raises NoLeader, DiskFull."""
        try:
            return await self._commit(partial(self._log.propose, RecordKind.COPY, payload))
        except Superseded:
            raise NoLeader("the leader changed, so the database copy was not recorded in the log") from None

    async def resign(self, timeout_s: float, successor: str | None = None) -> None:
        """End this node's term, if it leads, so that `successor` or any other node takes over without a delay."""
        # If this fails, the others take over when they miss the heartbeats.
        with suppress(TimeoutError, Unavailable, Superseded):
            async with asyncio.timeout(timeout_s):
                await self._commit(partial(self._log.release, successor))

    def transfer_if_full(self) -> bool:
        """Give up leadership because the disk is full, at most once in `FULL_TRANSFER_INTERVAL_MS`.

        Returns whether this call gave up leadership.
        """
        if not self.serves or self._now_ms() < self._next_full_transfer_ms:
            return False
        self._next_full_transfer_ms = self._now_ms() + FULL_TRANSFER_INTERVAL_MS
        self._step(self._log.release, None, lambda _: None)
        return True

    async def _commit(self, propose: Callable[[Done, int], None]) -> int:
        if not self.serves:
            raise NoLeader("only the leader can do this, and this node is not the leader: try again")
        future: asyncio.Future[Proposed | BaseException] = self._loop.create_future()
        self._waiting.add(future)
        future.add_done_callback(self._waiting.discard)
        self._step(propose, partial(resolve, future))
        outcome = await future
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome.index

    def _on_ack(self, message: Msg, now_ms: int) -> None:
        record_id = int(message.subject.rpartition(".")[2])
        if not message.data:
            reason = "the stream has no leader in NATS: check that its servers run and have free storage"
            self._log.refused(record_id, "undelivered", reason, now_ms)
        elif (error := (ack := _acks.decode(message.data)).error) is None:
            self._log.acknowledged(record_id, ack.seq, now_ms)
        else:
            reason = escape_lines(f"NATS refused an entry: {error.description} ({error.err_code})")
            why = error.refusal(replicated=self._watch.state.replicas != 1)
            if error.err_code == _SERVER_FULL:
                self._server_full = (self._log.replay.sequence, f"{reason}: give JetStream more storage")
            if why != "sequence":
                self._warn(error.err_code, reason)
            self._log.refused(record_id, why, reason, now_ms)

    def _warn(self, topic: object, text: str) -> None:
        """Log a warning, but at most one a minute for each topic."""
        if self._now_ms() >= self._quiet_until_ms.get(topic, 0):
            self._quiet_until_ms[topic] = self._now_ms() + 60_000
            _log.warning("%s", text)

    # -- following -------------------------------------------------------------------------------

    def _on_stored(self, message: Msg, now_ms: int) -> None:
        if not (sequence := _sequence(message)):
            return  # not a log entry: a NATS client published it directly, bypassing the stream
        if not self.accepts(_ANY_ENTRY):
            # The node has no space. Note only that the message exists, so that it is fetched when there is space again.
            self._log.known = max(self._log.known, sequence)
            return
        record = decode(message.data)
        if record is None:
            advice = f"let only nodes publish on {self._names.log}.*"
            self._warn(
                "foreign", f"message {sequence} of the stream is not from shoal and is skipped: {advice}"
            )
        self._log.received(sequence, record, now_ms)

    def _on_fetched(self, message: Msg, now_ms: int) -> None:
        if _sequence(message):
            self._on_stored(message, now_ms)
        elif message.subject.endswith(f".{self._fetching}"):  # a NATS status message ends the fetch
            # If the first requested message has arrived, the fetch was not empty, and another one may bring more.
            self._log.fetched(now_ms, more=self._log.replay.sequence >= self._fetching)

    def _on_heartbeat(self, message: Msg, now_ms: int) -> None:
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):  # ignore messages that are not heartbeats
            self._log.on_heartbeat(_heartbeats.decode(message.data), now_ms)

    async def _watch_stream(self) -> None:
        while self._running:
            # The node's health reports these errors, and the next check may succeed.
            with suppress(Unavailable, ConfigError):
                # `_check` returns the stream's first sequence number, so NATS has purged this node's next message.
                if await self._check() > self._log.replay.sequence + 1:
                    self.stop()
                    self.changed()
                    # The argument says where a copy of the databases can be had. With Raft, it is a node's id.
                    self.behind("nats")
                    return
            await asyncio.sleep(CHECK_S)

    async def _check(self) -> int:
        """Check the stream as `StreamWatch.check` does, and note its free space."""
        # The count is taken first, because entries that arrive during the check may be missing from its result.
        stored_bytes = self._room.stored_bytes
        first_sequence = await self._watch.check(self._log.replay)
        if not self._watch.is_missing:
            self._room.measured(self._watch.state, stored_bytes)
        return first_sequence

    # -- reads -----------------------------------------------------------------------------------

    async def read_index(self, *, confirmed: bool) -> int:
        """Return the index that must be applied before a read is served. Raises NoLeader, DiskFull."""
        try:
            return await self._reads.index(confirmed=confirmed)
        except NoLeader:
            if self.is_full:
                raise DiskFull(f"{FULL}. Until then, only reads with consistency=local work") from None
            raise

    async def read_to_end(self) -> int:
        """Read every message that the stream's leader has, and return the last index. Raises Unavailable.

        This needs no space in NATS. It proves less than a barrier, as that server may just have lost its leadership.
        """
        names = self._names
        replay = self._log.replay
        while unread := await get_message(
            self._connection, names.stream, replay.sequence + 1, f"{names.log}.*"
        ):
            self._log.known = max(self._log.known, unread[0])
            await asyncio.sleep(TICK_S)
        is_behind = max(self._watch.state.last_seq, self._log.required) > replay.sequence
        if is_behind or self._watch.problem or not self._running:
            raise Unavailable(self._watch.problem or "the end of the log has not been read yet")
        return replay.index

    def _read_subject(self, node_id: str) -> str:
        return f"{self._names.beat}.read.{node_id.encode().hex()}"

    def _ask_read(self, read_id: int, confirmed: bool) -> None:  # noqa: FBT001 - a callback
        done = partial(self._reads.complete, read_id)
        if self.serves:
            self._step(partial(self._log.read, confirmed=confirmed), done)
        elif (leader := self.leader) is None:
            done(-1)
        else:
            task = self._loop.create_task(self._ask_leader(leader, confirmed=confirmed))
            self._asking.add(task)
            task.add_done_callback(partial(self._asked, done))

    async def _ask_leader(self, leader: str, *, confirmed: bool) -> int:
        try:
            subject = self._read_subject(leader)
            # With `confirmed`, the leader must first store a message. Otherwise its lease is enough.
            request = b"confirmed" if confirmed else b"lease"
            response = await self._client.request(subject, request, timeout=READ_MS / 1_000)
            self._leader_full_until_ms = self._now_ms() + READ_MS if response.data == _FULL_RESPONSE else 0
            # `_FULL_RESPONSE` is no number, so it too ends as -1 below.
            return int(response.data)
        except (errors.Error, ValueError):
            return -1

    def _asked(self, done: Callable[[int], None], task: asyncio.Task[int]) -> None:
        self._asking.discard(task)
        if self._running:
            index = -1 if task.cancelled() else task.result()
            self._log.known = max(self._log.known, index)
            done(index)

    def _on_read_request(self, message: Msg, now_ms: int) -> None:
        def respond(index: int) -> None:
            body = _FULL_RESPONSE if index < 0 and self.is_full else b"%d" % index
            self._tasks.start(self._send(message.reply, body))

        if message.reply:
            self._log.read(respond, now_ms, confirmed=message.data != b"lease")

    def _append_barrier(self, turns: int) -> None:
        if turns:
            self._loop.call_soon(self._append_barrier, turns - 1)
        else:
            self._barrier_scheduled = False
            self._step(self._log.append_barrier)

    # -- performing the actions ------------------------------------------------------------------

    async def _keep_ticking(self) -> None:
        while self._running:
            limit = min(
                self._client.max_payload, self._watch.state.max_message_bytes or PART_BYTES, PART_BYTES
            )
            self._log.part_bytes = max(_PART_BYTES_MIN, limit - _HEADER_BYTES)
            self._step(
                partial(self._log.tick, listening=self._client.is_connected and self.accepts(_ANY_ENTRY))
            )
            await asyncio.sleep(TICK_S)

    async def _receive(self, handle: Callable[[Msg, int], None], message: Msg) -> None:
        self._step(handle, message)

    def _step(self, change: Callable[..., None], *arguments: object) -> None:
        """Call `change(*arguments, now_ms)`, and then perform the actions that the log has queued as a result."""
        if not self._running:
            return
        try:
            change(*arguments, self._now_ms())
            if self._conflict and self._log.serves:
                self._log.step_down()
            # If `_perform_all` is already running further up the call stack, it will perform the new actions too.
            if not self._performing:
                self._perform_all()
        except Exception as error:  # noqa: BLE001 - nats-py would log the error and continue
            self._fail(error)

    def _perform_all(self) -> None:
        self._performing = True
        while self._log.actions and self._running:
            self._perform(self._log.actions.popleft())
        self._performing = False
        if self._log.needs_barrier and not self._barrier_scheduled and self._room.fits_barrier:
            self._barrier_scheduled = True
            self._append_barrier(TURNS_BEFORE_BARRIER)
        seen = (self.leader, self.term, self.configuration)
        if seen != self._seen:
            self._seen = seen
            for task in self._asking:  # cancel requests to the old leader, which may never respond
                task.cancel()
            self.changed()

    def _perform(self, action: Action) -> None:
        match action:
            case Publish():
                self._tasks.start(self._publish(action))
            case Outcome(done, Proposed(index, term)):
                # `done` is called by `dispatch` below, when the next action commits the entry.
                self._proposals.add(index, term, done)
            case Outcome(done, error):
                done(error)
            case Committed(entries):
                for entry in entries:
                    self._room.stored_bytes += len(entry.data) + MESSAGE_BYTES
                    if entry.kind == Kind.CONFIGURATION:
                        self.configuration = msgspec.msgpack.decode(entry.data, type=Configuration)
                self._cache.add(entries)
                self._proposals.dispatch(entries, self.take)
            case ReadIndex(done, index):
                done(index)
            case Fetch(sequence):
                self._fetching = sequence
                request = msgspec.json.encode(
                    {"seq": sequence, "next_by_subj": f"{self._names.log}.*", **_FETCH}
                )
                subject = f"{self._names.api}.DIRECT.GET.{self._names.stream}"
                self._tasks.start(self._send(subject, request, f"{self._inbox}.fetch.{sequence}"))
            case Heartbeat():
                self._tasks.start(self._send(self._names.beat, msgspec.msgpack.encode(action)))

    async def _publish(self, action: Publish) -> None:
        record = action.record
        names = self._names
        subject = f"{names.log}.{_SUBJECTS[record.kind]}"
        reply = f"{self._inbox}.ack.{record.id}"
        try:
            await self._check_after_reconnect()
            await self._client.publish(subject, encode(record), reply, headers(names.stream, action.expected))
        except (errors.Error, Unavailable, ConfigError) as error:
            why = "unknown" if isinstance(error, Broken) else "undelivered"
            self._step(self._log.refused, record.id, why, f"an entry could not be sent: {error}")

    async def _check_after_reconnect(self) -> None:
        """Check that the NATS stream was not replaced while the node was disconnected. Raises LogLost, Unavailable.

        NATS accepts a published message if the stream has the expected length. A replacement stream of the same length
        would therefore go unnoticed. A node that stays connected needs no check, because it sees the new stream's
        messages and stops.
        """
        while (reconnects := self._client.stats["reconnects"]) != self._checked_reconnects:
            # `_check` returns 0 if the stream or its latest messages seem to be missing.
            if not await self._check() and self._watch.problem is not None:
                raise NoQuorum(self._watch.problem)
            self._checked_reconnects = reconnects

    async def _send(self, subject: str, body: bytes, reply: str = "") -> None:
        # Treat a failed send as a lost message, which the caller resends if needed.
        with suppress(errors.Error):
            await self._client.publish(subject, body, reply)

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, LogLost) and self.lost:
            return
        self.stop()
        if not isinstance(error, LogLost):
            self._failed(error)
        else:
            # The node keeps running, because its cache may be the only copy of some events.
            self.lost = error.detail
            self._tasks.start(self._watch.note_loss())
            self.changed()


def _sequence(message: Msg) -> int:
    """Return the stream sequence of a republished or fetched message, or 0 for any other message."""
    return int((message.headers or {}).get("Nats-Sequence", 0))


def _tail(journal: Log) -> list[Entry]:
    """Return the journal's entries from the last one that has data, if that is not far back. Blocks.

    The list is empty if the journal is, as after installing a database copy.
    """
    # These entries are compared with the stream, to prove that it is still the same log. No-op entries all look alike,
    # so the comparison needs one with data.
    tail: list[Entry] = []
    for count in _TAIL_ENTRIES:
        tail = []
        for entry in journal.read(max(journal.last_index - count, journal.first_index - 1)):
            if entry.kind != Kind.NO_OP:
                tail.clear()
            tail.append(Entry(entry.index, entry.term, entry.kind, entry.payload))
        if not tail or tail[0].kind != Kind.NO_OP:
            break
    return tail


async def _unsubscribe(subscription: Subscription) -> None:
    with suppress(errors.Error):  # a closed connection has no subscriptions
        await subscription.unsubscribe()
