"""Subscribes on an input's connection, and passes on its messages and the broker's retained messages in order.

Subscribing makes a broker put all retained messages into the session's queue, where they can crowd out new messages.
They are therefore fetched on a second, temporary connection, at QoS 0.

The input calls `subscribe`, then `catch_up` to empty the session's queue, then `fetch_retained`, and from then on
`receive`. A fetch keeps receiving on the input's own connection. It drops a retained message whose topic has had a new
one there, so that an old value never follows a newer one.
"""

# A *replay* gets the retained messages on the input's own connection instead, by subscribing again. It is the only way
# if the broker allows no second connection.
#
# A replay may also be preferred if the retained messages are too few to crowd the queue, because it shows the QoS with
# which each was published. A session that has missed nothing has already received every message of QoS 1. So a replayed
# message of QoS 1 is known to be old, and need not be stored again.
#
# Usually a broker sets the RETAIN flag only on replayed messages, so the flag identifies them. With `shows_retain`
# (MQTT 5's "retain as published"), new messages may have it too, and only the time of arrival suggests a replay.
#
# The messages pass through the *inbox*, which may *gather* them for a while to save writes, to the *recorder*, which
# stores them as events. Only then are they acknowledged.

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from contextlib import closing
from typing import Any, Final, TypeVar

from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.subscribeoptions import SubscribeOptions

from shoal.base.futures import cancel_and_wait
from shoal.features.connectors.mqtt.copies import ids_for_all, subscription_ids
from shoal.features.connectors.mqtt.inbox import Inbox
from shoal.features.connectors.mqtt.link import Link
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.mqtt.topics import has_wildcard, pattern_of
from shoal.outbound.attempt import ExchangeFailed

T = TypeVar("T")

HINT: Final = "check that the broker is running"
FEW_RETAINED: Final = 50
"""This many retained messages leave room in a broker's queue."""
LINGER_S: Final = 1.0
"""How long to wait for a broker that looks up its retained messages in the background."""

_SHORT_BACKLOG: Final = 10
"""A broker that has queued fewer messages than this is assumed to have dropped none."""
_BATCH_FILTERS: Final = 50
_HELD_BYTES: Final = 1 << 25
_POLL_S: Final = 0.05


class _FetchFailed(Exception):
    """The temporary connection has failed."""


Requests = dict[int | None, Sequence[str]]
"""The filters of requests to subscribe, by packet id."""


def _batches(filters: Sequence[str]) -> list[list[str]]:
    return [[*filters[at : at + _BATCH_FILTERS]] for at in range(0, len(filters), _BATCH_FILTERS)]


def _request(link: Link, filters: Sequence[str], options: SubscribeOptions, ids: dict[str, int]) -> Requests:
    # A request can carry only one subscription id, so the filters are grouped by their ids. 0 stands for none.
    groups: dict[int, list[str]] = {}
    for text in filters:
        groups.setdefault(ids.get(text, 0), []).append(text)
    requests: Requests = {}
    for subscription_id, group in groups.items():
        properties = None
        if subscription_id:
            properties = Properties(PacketTypes.SUBSCRIBE)  # type: ignore[no-untyped-call]
            properties.SubscriptionIdentifier = subscription_id
        for batch in _batches(group):
            wanted: list[Any] = [(text, options if link.is_version_5 else options.QoS) for text in batch]
            requests[link.client.subscribe(wanted, properties=properties)[1]] = batch
    link.flush()
    return requests


async def _denied(
    link: Link, requests: Requests, receive: Callable[[], Awaitable[object]], qos: int
) -> dict[str, str]:
    # `link.granted` collects the broker's responses. Each has a code for each filter: the granted QoS, or a failure.
    while requests.keys() - link.granted.keys():
        await receive()
    return {
        text: str(reason).lower() if reason.is_failure else "it grants only QoS 0"
        for number, group in requests.items()
        for text, reason in zip(group, link.granted.pop(number), strict=False)
        if reason.value != qos
    }


async def subscribe(
    link: Link, filters: Sequence[str], receive: Callable[[], Awaitable[object]], options: SubscribeOptions
) -> dict[str, str]:
    """Subscribe, and call `receive` until the broker has responded. Return the denied filters with the reasons."""
    return await _denied(link, _request(link, filters, options, {}), receive, options.QoS)


class Receiver:
    """Reads one connection. Its methods raise ExchangeFailed and OSError, and only one may run at a time.

    `put` adds messages to `inbox`. `shows_retain` says whether the session's subscriptions keep the RETAIN flag of new
    messages. `crowded` becomes true if many retained messages had to pass through the session's queue. `changing`
    says that filters will be added. `retained` has the topics that the last fetch found on the temporary connection.
    """

    def __init__(
        self,
        link: Link,
        filters: Sequence[str],
        put: Callable[[list[Message]], Awaitable[None]],
        inbox: Inbox,
        *,
        shows_retain: bool,
        changing: bool,
    ) -> None:
        self._link = link
        self._put = put
        self._inbox = inbox
        self._shows_retain = shows_retain
        # A broker may send a message once for each filter that it matches. MQTT 5's subscription ids let the recorder
        # recognise such copies. Only overlapping filters need ids, unless filters are `changing`, and may overlap
        # later.
        has_ids = link.is_version_5 and getattr(
            link.client.broker_limits, "SubscriptionIdentifierAvailable", True
        )
        self._ids = subscription_ids(filters) if has_ids and not changing else {}
        self._ids_for_all = has_ids and changing
        self._subscribed = {*filters}
        self._requests: Requests = {}
        """The requests from `add` whose responses `added` has not collected yet."""
        self.retained: set[bytes] = set()
        self._replaying = self._missed_nothing = False
        """`_replaying` is true from a subscription that replays retained messages until the end of `catch_up`."""
        # This counts all messages on the input's own connection.
        self._received = 0
        self.crowded = False
        # These topics have had a new message, so their retained one can be dropped. None means that no topics are
        # collected. A resumed session collects them only during a fetch, because its first messages come from the
        # broker's queue and may be older than the retained ones. A new session has no such queue, and starts at once.
        self._newer: set[bytes] | None = None if link.client.session_present else set()

    @property
    def had_short_backlog(self) -> bool:
        """Whether so few messages have arrived on this connection that the broker's queue cannot have been full."""
        return self._received < _SHORT_BACKLOG

    async def receive(self) -> None:
        """Wait for data from the broker, and pass on its messages."""
        if messages := await self._link.receive(HINT):
            self._received += len(messages)
            marked = []
            for message in map(self._marked, messages):
                if self._newer is not None and not message.replayed:
                    self._newer.add(message.topic)
                marked.append(message)
            await self._put(marked)

    def _marked(self, message: Message) -> Message:
        """Set the flags by which the recorder tells old messages from new ones.

        `replayed` marks a retained message that a subscription has caused. `outdated` marks one that the session has
        got before, or has got a newer one for.
        """
        # Only a message of QoS 1 has a packet id. It was queued for the session when it was published.
        old = (self._missed_nothing and bool(message.packet_id)) or message.topic in (self._newer or ())
        return message._replace(
            replayed=message.retained and (self._replaying or not self._shows_retain),
            shows_retain=self._shows_retain and self._link.is_version_5,
            # With `shows_retain`, a new message that arrives during a replay cannot be told from a replayed one.
            outdated=old and self._replaying and not self._shows_retain,
        )

    async def subscribe(self, filters: Sequence[str], *, replay: bool = False) -> dict[str, str]:
        """Subscribe at QoS 1, and return the denied filters. MQTT 3.1.1 always replays the retained messages."""
        self._replaying = bool(filters) and (replay or not self._link.is_version_5)
        return await _denied(self._link, self._request(filters, replay=replay), self.receive, 1)

    def _request(self, filters: Sequence[str], *, replay: bool) -> Requests:
        self._subscribed.update(filters)
        handling = (
            SubscribeOptions.RETAIN_SEND_ON_SUBSCRIBE if replay else SubscribeOptions.RETAIN_DO_NOT_SEND
        )
        options = SubscribeOptions(1, retainAsPublished=self._shows_retain, retainHandling=handling)
        return _request(
            self._link, filters, options, ids_for_all(filters) if self._ids_for_all else self._ids
        )

    def add(self, filters: Sequence[str]) -> None:
        """Subscribe to the new ones among `filters`, without waiting. This may be called from `put`."""
        self._requests |= self._request(
            [each for each in filters if each not in self._subscribed], replay=False
        )

    async def added(self) -> dict[str, str]:
        """Wait for the broker's responses to `add`, and return the denied filters."""
        requests, self._requests = self._requests, {}
        return await _denied(self._link, requests, self.receive, 1)

    def keep_only(self, filters: Sequence[str], former: Sequence[str] = ()) -> bool:
        """Unsubscribe from all other filters, including `former` ones. Return whether there were any."""
        gone = sorted({*self._subscribed, *former} - {*filters})
        self._subscribed.difference_update(gone)
        for batch in _batches(gone):
            self._link.client.unsubscribe(batch)
        self._link.flush()
        return bool(gone)

    async def catch_up(self, *, gathering: bool = False) -> None:
        """Receive the messages that wait at the broker. With `gathering`, do not hurry those in the inbox.

        MQTT does not mark their end. But while messages wait, a broker responds to acknowledgements with as many new
        messages as it may send. So they have ended when a round trip brings none, or fewer than the previous one.
        """
        previous_count = 0
        while True:
            # `drained` has all waiting messages stored and acknowledged now. `settled` waits only for those that are
            # due.
            await (self._inbox.settled() if gathering else self._inbox.drained())
            received_before = self._received
            self._link.ping()
            while self._link.awaits_pong:
                await self.receive()
            count = self._received - received_before
            if count == 0 or count < previous_count:
                break
            previous_count = count
        self._replaying = False

    async def fetch_retained(
        self,
        filters: Sequence[str],
        connect: Callable[[], Coroutine[Any, Any, Link]] | None,
        done: Callable[[], Awaitable[None]],
        *,
        missed_nothing: bool,
        newer: Collection[bytes] | None = None,
    ) -> None:
        """Pass on the retained messages, after `catch_up`. Without `connect`, use the input's own connection.

        `missed_nothing` says that the session has got every message of QoS 1 since the last fetch. `done` is called
        as soon as the messages are stored, and again after each wait for further ones.

        A later fetch on the same connection gives the topics that have had a new message as `newer`. Its filters
        need not be subscriptions of the session, but become so if the temporary connection fails.
        """
        self._missed_nothing = missed_nothing
        self._newer = {*(self._newer or ()), *(newer or ())}
        is_only_connection = True
        self.retained = set()
        try:
            if connect is not None:
                with closing(await self._meanwhile(connect())) as temporary:
                    filters = await self._fetch(temporary, filters, done, first=newer is None)
                is_only_connection = False
        except _FetchFailed:
            pass  # The broker may allow only one connection, so use that one.
        # What is left is replayed: all filters without a second connection, and otherwise those from `_fetch`.
        if filters:
            received_before = self._received
            await self.subscribe(filters, replay=True)
            await self.catch_up()
            self.crowded = is_only_connection and self._received - received_before > FEW_RETAINED
        self._missed_nothing = False
        self._newer = None
        await done()

    async def _fetch(
        self, other: Link, filters: Sequence[str], done: Callable[[], Awaitable[None]], *, first: bool
    ) -> Sequence[str]:
        """Pass on the retained messages from `other`. Return the filters to subscribe to again on the own link."""
        # `first` marks a fetch without `newer`, as after connecting. Only such a fetch returns any filters.
        fetched: list[Message] = []

        async def receive() -> None:
            fetched.extend(each for each in await other.receive(HINT) if each.retained)
            if sum(len(each.payload) + len(each.topic) for each in fetched) > _HELD_BYTES:
                raise ExchangeFailed("too many retained messages arrived at once")

        # This fills `fetched` until the broker has responded to a ping, or until it has more than `FEW_RETAINED`
        # messages. If it stays empty, the broker has nothing more to send for now.
        async def read(after_s: float = 0) -> None:
            await asyncio.sleep(after_s)
            if not other.awaits_pong:
                other.ping()
            while other.awaits_pong and len(fetched) <= FEW_RETAINED:
                await receive()

        await self._meanwhile(subscribe(other, filters, receive, SubscribeOptions(0)))
        await self._meanwhile(read())
        if first and len(fetched) <= FEW_RETAINED and not self._shows_retain:
            # The session's own connection shows the QoS of each message, which can prove that the message is old.
            return filters
        # A broker may lose subscriptions in a crash, so they should be renewed. With MQTT 5, the input has done that
        # already. With MQTT 3.1.1, renewing one replays its retained messages, which would crowd the queue after all.
        # So only the filters that match no retained message are returned for renewal, and `unmatched` tracks those.
        unmatched = {*filters} if first and not self._link.is_version_5 else set()
        # The second pass catches the messages of a broker that looks them up in the background.
        for after_s in (0, LINGER_S):
            await self._meanwhile(read(after_s))
            while fetched:
                topics = {each.topic.decode(errors="replace") for each in fetched}
                wildcards = [text for text in unmatched if has_wildcard(text)]
                unmatched -= topics | {
                    text for text in wildcards if any(map(pattern_of([text]).fullmatch, topics))
                }
                self.retained.update(each.topic for each in fetched)
                await self._pass_on(fetched)
                fetched.clear()
                await self._meanwhile(read())
            # This also shows whether the input's own connection has survived.
            await self.catch_up(gathering=True)
            await done()
        return [text for text in filters if text in unmatched]

    async def _pass_on(self, retained: list[Message]) -> None:
        # A message that has arrived on the input's own connection meanwhile is the same one, or a newer one.
        await self.catch_up()
        by_topic = {each.topic: each for each in retained if each.topic not in (self._newer or ())}
        await self._put([self._marked(each)._replace(replayed=True) for each in by_topic.values()])
        await self._inbox.drained()

    async def _meanwhile(self, work: Coroutine[Any, Any, T]) -> T:
        """Do work on the temporary connection, while receiving on the input's own. Raises _FetchFailed too."""
        task = asyncio.create_task(work)
        try:
            while not (await asyncio.wait([task], timeout=_POLL_S))[0]:
                await self.catch_up(gathering=True)
        except BaseException:
            if not task.done():
                await cancel_and_wait(task)
            elif task.exception() is None and isinstance(unused := task.result(), Link):
                unused.close()
            raise
        try:
            return task.result()
        except (ExchangeFailed, OSError) as error:
            raise _FetchFailed from error
