"""Copies the databases to a node that is too far behind to catch up from the log. This is Raft's snapshot.

The sender has at most `WINDOW_CHUNKS` chunks in flight, and sends at most `RATE_BYTES_S`. An interrupted transfer
resumes where it stopped, even after a restart. When the copy is complete and verified, the receiver closes its storage,
installs the copy (`shoal.storage.transfer.install`), and reopens.

A transfer takes these steps, unless the sender aborts it with `CopyEnded`:

1. The receiver sends `AskCopy`, with a random id for the transfer and a cursor that says what it already has.
2. The sender sends the first *part*, the events, as `CopyChunk`s. The receiver acknowledges each with `CopyTaken`.
3. The sender fixes the state of its databases at one log entry (`hold`), and sends the rest as the second part.

A witness has no databases, and gets only the first chunk, which lists the members.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

import msgspec

from shoal.base.findings import STALLED_MS
from shoal.base.futures import cancel_and_wait
from shoal.cluster.member_progress import MemberProgress
from shoal.errors import DiskFull, ShoalError, ShuttingDown, TransferRefused
from shoal.node.forks import Forks
from shoal.node.node import Node
from shoal.raft.entry_ids import EntryId
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.transfer.exporter import Exporter
from shoal.storage.transfer.importer import Importer, ManifestOnly, witness_receiver

WINDOW_CHUNKS: Final = 16
RATE_BYTES_S: Final = 16 * 1024 * 1024
SILENCE_S: Final = 10.0
"""The receiver asks again if the sender is silent for this long."""
RETRY_S: Final = 2.0
SENDING_MAX: Final = 2

REPAIR_PAUSE_MAX_S: Final = 15
_SENDING: Final = "copying the databases to another member"
_log = logging.getLogger("shoal.cluster")


class AskCopy(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """Requests a copy of the databases. `cursor` describes what the receiver already has."""

    transfer: int
    cursor: bytes


class CopyChunk(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """One chunk of a database transfer to another node. `number` counts from 0.

    The first chunk of each part has the `bounds` of terms, without which the receiver could not recognise a fork among
    the entries that it skips.
    """

    transfer: int
    number: int
    data: bytes
    bounds: tuple[EntryId, ...] = ()


class CopyTaken(msgspec.Struct, frozen=True, array_like=True, tag=24, gc=False):
    """Acknowledges the first `count` chunks. Either node repeats it while it works on a long step."""

    transfer: int
    count: int


class CopyEnded(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """Tells the receiver that the sender has aborted the transfer of the databases."""

    transfer: int
    why: str


CopyMessage = AskCopy | CopyChunk | CopyTaken | CopyEnded

Send = Callable[[str, Any], bool]


class _Sending:
    """The state of one outgoing transfer of the databases."""

    def __init__(self, node_id: str, ask: AskCopy) -> None:
        self.node_id = node_id
        self.ask = ask
        # These count the chunks that were sent, and those that the receiver has acknowledged.
        self.sent = 0
        self.taken = 0
        self.index: int | None = None
        """An entry that the copy includes, once its state is fixed."""
        self.moved = asyncio.Event()
        """Set when the receiver has reported how many chunks it has `taken`."""
        self.has_worked = False
        """Whether the exporter has made progress since the last `CatchUp.tick`."""

    def step(self) -> None:
        self.has_worked = True


class CatchUp:
    """Sends and receives copies of the databases. `arrived` is called when a received copy is ready to install."""

    def __init__(self, node: Node, forks: Forks, send: Send, arrived: Callable[[], None]) -> None:
        self._node = node
        self._forks = forks
        # The bounds are the ids of the first and the last entry of each term in the sender's log. They are held here
        # until the copy is complete, and then go to `Forks`, which has no log entries to learn them from.
        self._bounds: Sequence[EntryId] = ()
        self._send = send
        self._arrived = arrived
        self._loop = asyncio.get_running_loop()
        self._sending: dict[str, tuple[_Sending, asyncio.Task[None]]] = {}
        self._receiving: asyncio.Task[None] | None = None
        # `receive` queues the messages of the incoming transfer here for `_receive_copy`. Each attempt has a new queue.
        self._chunks: asyncio.Queue[CopyChunk | CopyTaken | CopyEnded] = asyncio.Queue()
        # These are the random id of the incoming transfer, and the number of its chunks that were imported.
        self._transfer = self._taken = 0
        # The importer's thread sets `_has_worked` through `_step`, and `tick` clears it when it tells the sender.
        self._has_worked = self._closing = False
        self.source = ""
        """The node that this node is getting a copy from, if any."""
        self.progress: dict[str, MemberProgress] = {}
        """The members that are catching up. The monitor adds those that need no copy, and removes all."""
        self._worker: Worker | None = None
        # The importer outlives an interrupted attempt. When its copy is complete, the node takes it over, and this is
        # None again.
        self._importer: Importer | None = None
        # These are the number of fetches that `repair_from` has started, and the earliest time for the next one.
        self._repairs = 0
        self._repair_at_s = 0.0

    @property
    def is_sending(self) -> bool:
        """Whether this node is sending a copy to any member."""
        return bool(self._sending)

    # -- receiving -------------------------------------------------------------------------------

    def fetch(self, source: str) -> None:
        """Start fetching the databases from the node `source`, unless a fetch is already in progress."""
        if self._receiving is None:
            self.source = source
            self._receiving = self._loop.create_task(self._receive(source))

    def repair_from(self, sources: Sequence[str]) -> None:
        """Fetch databases in place of damaged ones. The `sources` take turns, because they may be damaged too."""
        if sources and self._receiving is None and self._loop.time() >= self._repair_at_s:
            self._repairs += 1
            self._repair_at_s = self._loop.time() + min(self._repairs, REPAIR_PAUSE_MAX_S)
            self.fetch(sources[self._repairs % len(sources)])

    async def _receive(self, source: str) -> None:
        _log.warning(
            "the log cannot give this node complete databases: copying the databases from %s", source
        )
        try:
            copy = await self._receive_copy(source)
        except (TransferRefused, DiskFull, TimeoutError, ConnectionError) as error:
            _log.warning(
                "copying the databases from %s was interrupted and will be resumed: %s",
                source,
                str(error) or "the node does not respond",
            )
            await asyncio.sleep(RETRY_S)
        except Exception as error:  # noqa: BLE001 - stop the node, or it would stay behind forever
            self._node.fail(error)
        else:
            _log.warning(
                "the databases from %s are complete: this node now switches to these copies",
                source,
            )
            self._forks.add_bounds(self._bounds)
            self._node.install_at_close(copy)
            self._importer = None
            self._arrived()
            # Leave `_receiving` set, so that no second transfer starts before the node switches databases.
            return
        self._receiving = None
        self.source = ""

    async def _receive_copy(self, source: str) -> Importer | ManifestOnly:
        importer = self._importer
        if importer is None:
            importer = self._importer = await run_job(self._thread(), self._node.make_importer)
            importer.on_step = self._step
        self._transfer = transfer = self._node.random.getrandbits(48)
        self._chunks = asyncio.Queue()
        cursor = await run_job(self._thread(), lambda: importer.cursor)
        if not self._send(source, AskCopy(transfer, cursor)):
            raise ConnectionError("the node cannot be reached")
        self._taken = 0
        while not importer.complete:
            async with asyncio.timeout(SILENCE_S):
                message = await self._chunks.get()
            if isinstance(message, CopyEnded):
                raise TransferRefused(message.why)
            # From the sender, this is only a sign of life, which restarts the timeout.
            if isinstance(message, CopyTaken):
                continue
            if message.number != self._taken:
                raise ConnectionError("a chunk was lost")
            if self._taken == 0 or message.bounds:
                self._bounds = message.bounds
            if self._taken == 0:
                # The result is None unless the chunk lists this node as a witness, which needs no further chunks.
                manifest = witness_receiver(
                    message.data, self._node.config.cluster_id, self._node.consensus.own
                )
                if manifest is not None:
                    return manifest
            await run_job(self._thread(), partial(importer.feed, message.data))
            self._taken += 1
            self._send(source, CopyTaken(transfer, self._taken))
        # This reads every event. If it waited until the node has closed, the node would seem dead for that long.
        await run_job(self._thread(), importer.verify)
        return importer

    def _step(self) -> bool:
        """Note that the importer is still working. This is a progress handler of SQLite, in which False continues."""
        # Closing interrupts only an unfinished copy. A complete one must still be installed while the node closes.
        if self._closing and self._importer is not None:
            raise ShuttingDown("the node is closing")
        self._has_worked = True
        return False

    # -- sending ---------------------------------------------------------------------------------

    def receive(self, sender: str, message: CopyMessage) -> None:
        """Handle a database transfer message from another node."""
        # `CopyTaken` travels both ways. The second branch is for the incoming transfer, the third for outgoing ones.
        if isinstance(message, AskCopy):
            self._begin_sending(sender, message)
        elif message.transfer == self._transfer and sender == self.source:
            self._chunks.put_nowait(message)
        elif isinstance(message, CopyTaken):
            self._advance(sender)
            sending, _ = self._sending.get(sender, (None, None))
            if sending is not None and sending.ask.transfer == message.transfer:
                sending.taken = message.count
                sending.moved.set()
                # Each acknowledgement renews the time for which the journal is kept (see `_send_copy`).
                if sending.index is not None:
                    self._node.jobs.erasure.copy_is_sent(sending.index)

    def _advance(self, node_id: str, share: float = 0.0) -> None:
        # This notes that the member is making progress. `share` is the fraction of the events that it has.
        if progress := self.progress.get(node_id):
            progress.advance(self._node.dependencies.clock.monotonic_ms(), share)

    def _begin_sending(self, node_id: str, ask: AskCopy) -> None:
        _, previous_task = self._sending.pop(node_id, (None, None))
        if previous_task is not None:
            previous_task.cancel()
        if len(self._sending) >= SENDING_MAX:
            self._send(node_id, CopyEnded(ask.transfer, "the sender is busy copying to other nodes"))
            return
        sending = _Sending(node_id, ask)
        self._sending[node_id] = (sending, self._loop.create_task(self._run(sending)))

    async def _run(self, sending: _Sending) -> None:
        exporter = self._node.make_exporter()
        failures = self._node.workplace.failures
        _log.info("copying the databases to %s", sending.node_id)
        try:
            # This raises Unavailable if this node has no databases itself, as on a witness.
            self._node.replica.require_stores()
            await self._send_copy(sending, exporter)
        except (ShoalError, TimeoutError, ConnectionError) as error:
            if exporter.damage is not None:
                self._node.report_damage(exporter.damage)
            _log.warning(
                "copying the databases to %s was interrupted: %s",
                sending.node_id,
                str(error) or "the node does not respond",
            )
            self._send(sending.node_id, CopyEnded(sending.ask.transfer, str(error)))
        except Exception as error:  # noqa: BLE001 - reported to the receiver, which tries again
            failures.report(_SENDING, error)
            self._send(sending.node_id, CopyEnded(sending.ask.transfer, f"the sender failed: {error}"))
        else:
            failures.clear(_SENDING)
        finally:
            await run_job(self._thread(), exporter.close)
            if self._sending.get(sending.node_id, (None, None))[0] is sending:
                del self._sending[sending.node_id]

    async def _send_copy(self, sending: _Sending, exporter: Exporter) -> None:
        now_ms = self._node.dependencies.clock.monotonic_ms()
        exporter.on_step = sending.step
        progress = self.progress.setdefault(sending.node_id, MemberProgress(now_ms))
        progress.begin_copy(self._node.engine.applied_index, now_ms)
        members = self._node.consensus.configuration.members
        witness = any(m.witness and m.node_id == sending.node_id for m in members)
        if witness:
            # A witness receives only the first chunk of the Raft snapshot, which lists the members. Commit to SQLite
            # first, so that the list includes the witness.
            await self._node.hold()
        elif any(each.positions or each.snapshot for each in self._node.engine.damage):
            # The copy would need these damaged events or snapshots. Other damage may lie in parts that are not sent.
            raise TransferRefused("its own databases are damaged")
        await run_job(self._thread(), partial(exporter.begin, sending.ask.cursor or None))
        if witness:
            await self._send_all(sending, exporter, islice(exporter.events(), 1))
            self._send(sending.node_id, CopyEnded(sending.ask.transfer, "a witness does not store databases"))
            return
        await self._send_all(sending, exporter, exporter.events())
        # Erasing a permanently deleted stream drops old journal entries. Tell that job to keep those after the copy for
        # a while, or frequent deletes would leave the receiver in need of one copy after another.
        sending.index = self._node.engine.applied_index
        self._node.jobs.erasure.copy_is_sent(sending.index)
        await self._node.hold(exporter.hold)
        await self._send_all(sending, exporter, exporter.rest())
        # Everything is sent, so the cluster's status now shows that the receiver is verifying its copy.
        progress.step = "check"

    async def _send_all(self, sending: _Sending, exporter: Exporter, chunks: Iterator[bytes]) -> None:
        bounds = tuple(self._forks.bounds())
        while (data := await run_job(self._thread(), partial(next, chunks, None))) is not None:
            while sending.sent - sending.taken >= WINDOW_CHUNKS:
                sending.moved.clear()
                async with asyncio.timeout(STALLED_MS / 1000):
                    await sending.moved.wait()
            if not self._send(sending.node_id, CopyChunk(sending.ask.transfer, sending.sent, data, bounds)):
                raise ConnectionError("the connection broke")
            sending.sent += 1
            bounds = ()
            if sending.taken:
                self._advance(sending.node_id, exporter.share)
            await asyncio.sleep(pause_s(len(data)))

    # -- both ------------------------------------------------------------------------------------

    def tick(self, *, is_arriving: bool) -> None:
        """Tell the other node of each transfer if this one has worked on it. Called once a second.

        `is_arriving` says that a message from `source` is on its way over a slow link, so neither node may give up.
        """
        if is_arriving:
            self._chunks.put_nowait(CopyTaken(self._transfer, self._taken))
        if (self._has_worked or is_arriving) and self.source:
            self._has_worked = False
            self._send(self.source, CopyTaken(self._transfer, self._taken))
        for sending, _ in self._sending.values():
            if sending.has_worked:
                sending.has_worked = False
                self._send(sending.node_id, CopyTaken(sending.ask.transfer, sending.taken))
                self._advance(sending.node_id)

    def _thread(self) -> Worker:
        if self._worker is None:
            self._worker = self._node.dependencies.workers("copy", 1)
        return self._worker

    async def close(self) -> None:
        """Cancel all Raft snapshot transfers. Received data is kept, so that a transfer can resume later."""
        self._closing = True
        tasks = [task for _, task in self._sending.values()]
        if self._receiving is not None:
            tasks.append(self._receiving)
        await cancel_and_wait(*tasks)
        if self._importer is not None:
            await run_job(self._thread(), self._importer.close)
        if self._worker is not None:
            await run_job(self._worker, self._worker.close)


def pause_s(size: int) -> float:
    """Return how long to pause after sending `size` bytes, to limit the transfer rate.

    The pause is capped so that the receiver does not time out.
    """
    return min(size / RATE_BYTES_S, SILENCE_S / 2)
