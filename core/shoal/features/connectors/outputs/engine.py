"""Runs one output connector, which sends the store's events to another system in batches.

It retries during outages, and parks the events that the other system refuses.

`Output.run` connects to the *target*, lets `Place` decide where to continue, and sends batches from the *feed*, which
reads the output's subscription. Progress is saved after the target has responded, so an event may be sent twice.

A refusal comes with a *doubt* if its cause, such as a missing permission, might apply to every event. If a whole batch
is refused in that way, nothing is parked until `_look_ahead` has found a later event that the target accepts.
`Stall` decides about events on which the target fails without refusing them.

A *keeper* is a target that is another shoal store. While `keeper.ledger` is set, it saves a *receipt* with each batch,
which says how far the output has come. If that store is restored, the output continues from its receipt.
"""

# The *ledger* is the output's own record of its receipts, and of how far each can be trusted. A *round* lasts while the
# output only moves forward. Each round saves its receipts under a new random *name* (`ledger.sender`), and when it
# ends, they get a *limit*, the position beyond which they prove nothing. A *replay* is a batch of parked events that
# are sent again.

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final
from urllib.parse import quote

from shoal.base.backoff import backoff
from shoal.base.silence import unless_silent
from shoal.base.wildcard import covers
from shoal.errors import InvalidRequest
from shoal.features.connectors.connector import ConnectorContext, ConnectorError
from shoal.features.connectors.definitions import PORTS, OutputDefinition
from shoal.features.connectors.outputs.batches import BATCH_EVENTS, BatchSize
from shoal.features.connectors.outputs.courier import Courier, Delivered
from shoal.features.connectors.outputs.delivery import IS_OUTDATED, BatchOutdated
from shoal.features.connectors.outputs.place import Place
from shoal.features.connectors.outputs.stall import Stall
from shoal.features.connectors.outputs.target import (
    BrokeOff,
    KeepsReceipts,
    Origin,
    Outage,
    Target,
    WrongSetup,
)
from shoal.features.connectors.views import Counts, Refusal
from shoal.model.encoding.names import check_text, check_writable_stream_id
from shoal.model.machine.subscriptions import OUTPUT_PREFIX
from shoal.model.receipts import Progress
from shoal.model.rows import EPOCH_US, POSITION, Row
from shoal.outbound.attempt import reason_for
from shoal.store.subscriptions.output_feed import OutputFeed

CONNECT_S: Final = 20.0
SEND_S: Final = 15.0
"""`CONNECT_S` and `SEND_S` limit the target's silence. A batch may take any time while its bytes are moving."""
LINGER_S: Final = 0.05
"""The pause after the output has caught up, so that frequent small appends share one batch and one disk write."""
CONFIRM_S: Final = 300.0
"""How often an idle output asks for its receipt, so that a restored target is refilled before retention interferes."""
RECOUNT_S: Final = 3.0
FIRST_RETRY_S: Final = 0.1
OUTAGE_RETRY_S: Final = 10.0
SETUP_RETRY_S: Final = 30.0
IDLE_RETRIES: Final = 20
"""While the target accepts nothing, the first waiting event is retried this often before all of them are."""
REFUSALS_SHOWN: Final = 5
WARN_EVERY_MS: Final = 3_600_000
_HIDDEN_REFUSALS: Final = (
    "it uses MQTT 3.1.1, on which refusals cannot be seen, so an event that the broker drops counts as sent: "
    "use a broker with MQTT 5"
)

_log = logging.getLogger("shoal.connectors")


class Output:
    """Implements `Connector` for an output. Unsent events wait in the store, so at most two batches are in memory."""

    def __init__(self, definition: OutputDefinition, context: ConnectorContext) -> None:
        self._definition = definition
        self._context = context
        self._store = context.store
        self._history = context.store.history
        self._place = Place(definition, context)
        self._url = _checked_url(definition, context)
        self._target: Target | None = None
        self._prepared = asyncio.Event()
        self._size = BatchSize()
        self._stall = Stall()
        self._skipped = 0
        self._failures = 0
        self._sent_ahead: set[int] = set()
        """The positions that the target has accepted ahead of their turn, and whose progress is not saved yet."""
        self._warn_after_ms = 0

    async def run(self) -> None:
        """Send events until cancelled. Errors of the local store are raised; errors of the destination are retried."""
        # Nothing has succeeded yet, so even the first outage must be reported.
        self._failures = 1
        while True:
            self._history = self._store.history
            await self._place.prepare()
            # At a new address, only the target can say where to continue, so `status` waits for the connection.
            if not self._place.awaits_target:
                self._prepared.set()
            try:
                async with self._connected() as (target, target_id):
                    self._target = target
                    await self._use(target, target_id)
            except BatchOutdated:
                continue  # The next feed reads what is left of the batch. The store has counted the rest as lost.
            except (Outage, WrongSetup, OSError) as error:
                self._prepared.set()
                self._failures += 1
                wrong = isinstance(error, WrongSetup)
                # The first outage after a success is not reported, because the server may only have closed an idle
                # connection.
                if wrong or self._failures > 1:
                    self._context.activity.failed(_reason(error))
                longest_s, jitter = SETUP_RETRY_S if wrong else OUTAGE_RETRY_S, random.random()  # noqa: S311
                await asyncio.sleep(backoff(self._failures, FIRST_RETRY_S, longest_s, jitter))

    async def _use(self, target: Target, target_id: str | None) -> None:
        """Find out where to continue, and send until the connection must be opened again."""
        account = self._place.account
        courier = Courier(target, self._place, self._definition, self._context.activity, SEND_S)
        keeper = courier.keeper
        if account and keeper and keeper.standing and await account.learn(keeper.standing):
            return
        # This is true if the target was restored or replaced, and so may lack what was sent ahead.
        if await self._place.follow(target_id, keeper):
            self._sent_ahead = set()
        self._prepared.set()
        book = account.encoded if account else None
        keeps_appends = self._definition.keeps_appends
        with self._store.output_progress.feed(self._context.name, book, keeps_appends=keeps_appends) as feed:
            IS_OUTDATED.set(feed.is_outdated)
            if keeper:
                await courier.state_tally(feed)
                async with unless_silent(SEND_S):
                    # Shut out any other run that writes under this output's name.
                    await self._place.fence_off(keeper)
            await self._send_all(feed, courier)

    async def dismiss(self) -> None:
        """End the finding that this store is behind its target. Raises Unavailable."""
        if account := self._place.account:
            await account.load()
            await account.dismiss()

    async def test(self) -> None:
        """Check that a new connection to the output's destination can be opened. Raises ConnectorError, OSError."""
        try:
            async with self._connected():
                return
        except (Outage, WrongSetup) as error:
            raise ConnectorError(str(error)) from None

    async def status(self) -> Counts:
        """Count the events that are unsent, parked (refused by the target) or lost (removed before being sent)."""
        subscriptions = self._store.subscriptions
        name = OUTPUT_PREFIX + self._context.name
        if not self._place.is_prepared or not self._place.has_its_hold or self._place.awaits_target:
            # The request that creates an output calls this method, and must not return until the output's subscription
            # exists. Without that subscription, retention could remove events that have not been sent.
            await self._prepared.wait()
        stats = await subscriptions.stats(name)
        parked = await subscriptions.parked(name, count=REFUSALS_SHOWN) if stats.parked else []
        safe = self._context.activity.safe
        refusals = [Refusal(event.event_id, safe(event.reason)) for event in parked]
        protocol = getattr(self._target, "protocol", None)
        await self._place.lost.recount()
        if account := self._place.account:
            await account.load()
        return Counts(
            lag=stats.lag,
            skipped=self._skipped,
            parked=stats.parked,
            lost=self._place.lost.removed + (account.book.tally.lost if account else 0),
            is_behind=account is not None and account.book.is_behind,
            refusals=refusals,
            warnings=self._place.warnings.shown() + [_HIDDEN_REFUSALS] * (protocol == "MQTT 3.1.1"),
            protocol=protocol,
        )

    async def remove(self) -> None:
        """Delete the output's saved progress, so that retention no longer keeps events for this output."""
        await self._store.output_progress.remove(self._context.name)

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[tuple[Target, str | None]]:
        origin = _origin(self._context)._replace(receipt_ids=self._place.saved.ledger.asked())
        if account := self._place.account:
            await account.load()
            origin = origin._replace(report=account.introduction(continues=bool(self._place.saved.target_id)))
        target = create_target(self._url, origin, self._place.warnings.add)
        try:
            async with unless_silent(CONNECT_S):
                target_id = await target.connect()
            yield target, target_id
        finally:
            await target.close()

    async def _send_all(self, feed: OutputFeed, courier: Courier) -> None:
        """Send batches until the target fails, the feed must be opened again, or the store begins a new history.

        Progress is saved while the next batch is being sent.
        """
        activity = self._context.activity
        place = self._place
        keeper = courier.keeper
        loop = asyncio.get_running_loop()
        confirm_at_s = 0.0
        while self._history == self._store.history:
            rows = await feed.next(self._size.events, self._size.split_us)
            if not rows:
                await feed.saved()
                has_news = await courier.state_tally(feed, is_idle=True)
                if keeper and (has_news or loop.time() >= confirm_at_s):
                    await self._confirm(keeper)
                    confirm_at_s = loop.time() + CONFIRM_S
                if activity.state != "running":
                    activity.succeeded()
                self._failures = 0
                await asyncio.sleep(LINGER_S)
                wait_s = None
                if keeper:
                    # Neither a removal of parked events nor the record of that wakes the feed.
                    is_watching = has_news or (keeper.tally is not None and keeper.tally.parked)
                    wait_s = min(confirm_at_s - loop.time(), RECOUNT_S if is_watching else CONFIRM_S)
                await _woken_within(feed, wait_s)
                continue
            if keeper:
                # A replay does not advance the output, so it gets no receipt.
                keeper.ledger = None if feed.is_replay(rows) else place.saved.ledger
                await courier.state_tally(feed)
            if self._stall.wants_witness(rows):
                await self._send_witness(feed, courier, rows)
                return
            refused, doubt, accepted, skipped = await self._deliver(feed, courier, rows)
            if confirm_at_s:  # A batch shows as well as a confirmation that the target is the same.
                confirm_at_s = loop.time() + CONFIRM_S
            self._failures = 0
            await place.note(keeper.last_receipt if keeper else {})
            if feed.is_replay(rows) and accepted:
                # Earlier receipts reach beyond these events, which the target did not have then. If it is restored to
                # such a receipt, they must be sent again. So those receipts get a limit just before the first of them.
                await place.next_round(min(accepted))
                confirm_at_s = 0.0
            # Refused events are parked despite a doubt only if the target has shown that it works, by accepting part of
            # this batch or a later event. Replayed events need no such proof, because they are parked already.
            target_works = bool(accepted) or rows[0][POSITION] < max(self._sent_ahead, default=0)
            if doubt is not None and not target_works and not feed.is_replay(rows):
                await feed.saved()
                activity.failed(f"{doubt}. If the target accepts a later event, the refused ones are parked")
                if keeper:
                    keeper.ledger = None  # a receipt for a later event would cover the waiting ones
                    await courier.state_tally(feed)
                # Afterwards, `run` opens the feed again, so that this batch is sent once more.
                await self._look_ahead(feed, courier, rows)
                return
            if place.account and not feed.is_replay(rows):
                place.account.count(rows, is_partial=feed.is_partial)
            await feed.finish(rows, refused)
            early = self._sent_ahead and self._sent_ahead.intersection(row[POSITION] for row in rows)
            self._sent_ahead -= early
            self._skipped += skipped
            activity.succeeded(len(accepted) + len(early) - skipped)
            self._log_refusals(refused)
        await feed.saved()

    async def _deliver(self, feed: OutputFeed, courier: Courier, rows: Sequence[Row]) -> Delivered:
        """Send the next batch, or count it as refused if the target has shown that it fails only on these events."""
        if self._stall.blames(rows):
            reason = f"the target accepts later events, but always fails on this one: {self._stall.reason}"
            delivered = Delivered({row[POSITION]: reason for row in rows}, None, set(), 0)
        else:
            try:
                delivered = await courier.deliver(rows, self._sent_ahead, is_partial=feed.is_partial)
            except Exception as error:
                self._size.failed(rows, broke_off=isinstance(error, BrokeOff | OSError))
                if self._definition.is_order_free and not isinstance(error, WrongSetup | BatchOutdated):
                    self._stall.failed(rows, self._context.activity.safe(_reason(error)))
                await feed.saved()
                raise
        self._size.succeeded()
        self._stall = Stall()
        return delivered

    async def _send_witness(self, feed: OutputFeed, courier: Courier, rows: Sequence[Row]) -> None:
        """Send a later append without saving progress, to learn whether the target fails only on `rows`."""
        witness = self._stall.choose_witness(rows, await feed.look_ahead(BATCH_EVENTS))
        if accepted := (await courier.deliver(witness, set(), bisects=False)).accepted:
            self._sent_ahead |= accepted
            self._stall.witness_accepted()

    async def _confirm(self, keeper: KeepsReceipts) -> None:
        """Have the target save a receipt for the position reached, and bring those under former names up to date."""
        place = self._place
        ledger = self._place.saved.ledger
        async with unless_silent(SEND_S):
            keeper.last_receipt = await keeper.confirm(ledger.sender, Progress(ledger.round, place.reached))
            # A restored target has now got all events again, but its receipts under former names are still behind. They
            # are raised too, because this store would ask only for those if it were restored from a backup.
            while place.owed:
                # A receipt's id is the id of an access token, a dot, and the output's name.
                name, former = place.owed.popitem()
                await keeper.confirm(name.partition(".")[2], Progress(former.round, former.limit or 0))
        await place.note(keeper.last_receipt)

    async def _look_ahead(self, feed: OutputFeed, courier: Courier, waiting: Sequence[Row]) -> None:
        """Offer each later event once, to learn whether the target refuses everything. Return when it accepts one.

        No progress is saved. The first `waiting` append always goes first, so that a repaired target gets it in order.
        """
        first = waiting[:1]
        if self._definition.keeps_appends:
            first = [row for row in waiting if row[EPOCH_US] == waiting[0][EPOCH_US]]
        idle_retries = 0
        while idle_retries < IDLE_RETRIES:
            later = await feed.look_ahead(BATCH_EVENTS)
            for rows in (first, later):
                # Each event of `first` was refused by itself already, so halving it would only repeat that.
                delivered = await courier.deliver(rows, self._sent_ahead, bisects=rows is later)
                self._sent_ahead = delivered.accepted
                if self._sent_ahead:
                    return
            await asyncio.sleep(FIRST_RETRY_S)
            if not later:
                idle_retries += 1
                await _woken_within(feed, backoff(idle_retries, FIRST_RETRY_S, SETUP_RETRY_S))

    def _log_refusals(self, refused: Mapping[int, str]) -> None:
        if refused and (now_ms := self._context.clock.monotonic_ms()) >= self._warn_after_ms:
            self._warn_after_ms = now_ms + WARN_EVERY_MS
            name = self._context.name
            reason = next(iter(refused.values()))
            _log.warning(
                "output %r is parking events that its destination refused (see `shoal output parked`): %s",
                name,
                reason,
            )


async def _woken_within(feed: OutputFeed, timeout_s: float | None) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await feed.wait()


def create_target(url: str, origin: Origin, warn: Callable[[str], None] = _log.warning) -> Target:
    """Return an unconnected client for the external system at `url`.

    The client calls `warn` if it has to alter events in order to store them.
    Raises ValueError, whose message never quotes the URL.
    """
    # Imported late, so that a node loads only the libraries of the targets that it uses.
    match url.partition("://")[0]:
        case "shoal+http" | "shoal+https":
            from shoal.features.connectors.outputs.other_shoal import OtherShoal

            return OtherShoal(url, origin)
        case "postgresql" | "postgres":
            from shoal.features.connectors.outputs.postgresql import Postgresql

            return Postgresql(url)
        case "influxdb" | "influxdbs":
            from shoal.features.connectors.outputs.influxdb import Influxdb

            return Influxdb(url, warn)
        case "mqtt" | "mqtts":
            from shoal.features.connectors.outputs.mqtt import MqttBroker

            return MqttBroker(url, origin, warn)
    raise ValueError(
        f"the URL of an output must begin with one of {', '.join(PORTS['output'])}, followed by ://"
    )


def _origin(context: ConnectorContext) -> Origin:
    return Origin(context.name, context.store.name, context.store.history)


def _checked_url(definition: OutputDefinition, context: ConnectorContext) -> str:
    """Validate an output's definition, and return its URL with the `table` option added. Raises InvalidRequest."""
    url = definition.url
    limits = context.store.limits
    if definition.stream_pattern is not None:
        check_text(definition.stream_pattern, limits.stream_id_bytes, "/stream_pattern")
    for number, pattern in enumerate(definition.exclude or ()):
        check_text(pattern, limits.stream_id_bytes, f"/exclude/{number}")
        if covers(pattern, definition.choice.pattern):
            raise InvalidRequest(f"{pattern!r} leaves out all of the output's streams", pointer="/exclude")
    if definition.merge and not definition.is_to_shoal:
        raise InvalidRequest("only an output to another shoal can merge", pointer="/merge")
    if definition.prefix is not None:
        check_writable_stream_id(definition.prefix, limits, "/prefix")
    if definition.table is not None:
        if not url.startswith("postgres"):
            raise InvalidRequest("a table can be set only for an output to PostgreSQL", pointer="/table")
        url += f"{'&' if '?' in url else '?'}table={quote(definition.table, safe='')}"
    try:
        create_target(url, _origin(context))
    except ValueError as error:
        raise InvalidRequest(str(error), pointer="/url") from None
    return url


def _reason(error: Exception) -> str:
    return str(error) if isinstance(error, Outage | WrongSetup) else reason_for(error)
