"""Passes an input's messages through the inventory of descriptions, and keeps in the store what it learns.

A *description* is a message in which a device announces its sensors and their topics, and its own topic is the
*source*. A *state* is a reading on an announced topic. To *fetch* is to ask the broker for the messages that it
retains. The *inventory* holds this input's descriptions in memory.

The input always subscribes to the `STANDING` filters. For each batch, `read` updates the inventory, marks the messages
that are to be stored, and adds newly announced topics to `filters`. Two cases need a fetch:

- A retained state that comes before its description is passed over. `take_to_fetch` names it once it is described.
- The empty message that removes a description can be missed while the input is away. So the sources that the broker
  retains are saved, and `missing` names those that a fetch in the same session has not brought again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from shoal.base.backoff import backoff
from shoal.base.futures import uninterrupted
from shoal.errors import Unavailable
from shoal.features.connectors.connector import ConnectorContext
from shoal.features.connectors.definitions import InputDefinition
from shoal.features.connectors.mqtt.discovery.inventory import Changes, Inventory
from shoal.features.connectors.mqtt.discovery.renames import Renames
from shoal.features.connectors.mqtt.discovery.rules import FILTERS, description_limit, is_noise
from shoal.features.connectors.mqtt.mapping import Mapping
from shoal.features.connectors.mqtt.packets import Message
from shoal.features.connectors.mqtt.topics import combined, covers, has_wildcard, pattern_of
from shoal.features.connectors.views import Counts, Discovered, Refusal
from shoal.model.descriptions.types import StreamDescription
from shoal.store.documents import Revision

SAVE_AFTER_S: Final = 0.5
"""Descriptions come in bursts, so they wait this long to share their writes."""
_ZIGBEE_LIST: Final = "zigbee2mqtt/bridge/devices"
_ZIGBEE_STATES: Final = "zigbee2mqtt/+"
LARGEST_DESCRIPTION: Final = description_limit(_ZIGBEE_LIST) or 0
# Zigbee2MQTT sends a state right after its description, and does not retain it. A subscription that waited for the
# description would miss that state, so the input always subscribes to these states.
STANDING: Final = (*FILTERS, _ZIGBEE_STATES)

_LAST_SAVE_S: Final = 2.0
# A batch with more bytes of descriptions is parsed on a thread, so that it does not block the event loop.
_INLINE_BYTES: Final = 1 << 14
# These two limit each collection of topics, so that a broker's messages cannot fill the memory.
_TOPICS: Final = 5_000
_TOPIC_LENGTH: Final = 256
_SHOWN: Final = 10
_NOTHING_FOUND: Final = (
    "no sensors were found yet. Devices that retain nothing appear with their next message. Otherwise, check that "
    "this user may read homeassistant/#, zigbee2mqtt/# and tele/# (the broker's ACL), and that the devices have "
    "discovery turned on, with the prefix homeassistant. Add the topics of other sensors to the input yourself"
)
_NO_ZIGBEE_LIST: Final = (
    f"messages on zigbee2mqtt/NAME are skipped, because no list of devices has come on {_ZIGBEE_LIST}. To store "
    f"them, add a topic to the input (--topic '{_ZIGBEE_STATES}', after a --topic for each that it has). "
    "If Zigbee2MQTT is running, check that this user "
    "may read the list (the broker's ACL)"
)
_is_zigbee_state: Final = pattern_of([_ZIGBEE_STATES]).fullmatch

_log = logging.getLogger("shoal.connectors")


class _Retained(msgspec.Struct, frozen=True):
    """The topics of the descriptions that the broker was seen to retain during one session of one input."""

    input_id: str = ""
    began_ms: int = 0
    topics: frozenset[str] = frozenset()


def _decode(content: bytes | None, _secrets: bytes | None) -> _Retained:
    return msgspec.json.decode(content or b"{}", type=_Retained)


async def _saved(context: ConnectorContext) -> Revision[_Retained]:
    return await context.store.documents.load(f"inputs/{context.name}/retained", _decode)


class _Read(NamedTuple):
    """What the inventory made of some messages. `problems` has the refusals of each description, which may be none."""

    messages: list[Message]
    problems: dict[str, list[str]]
    changes: Changes
    # These are the inventory's filters and its numbers of devices and topics. Each is None if it cannot have changed.
    filters: list[str] | None
    counts: tuple[int, int] | None


def _read(inventory: Inventory, messages: Sequence[Message], topics: Sequence[str]) -> _Read:
    marked = []
    problems = {}
    for message, topic in zip(messages, topics, strict=True):
        # Only the topics of descriptions have a limit. A payload is shorter than `size` if it was cut off on receipt.
        limit = description_limit(topic)
        if limit is not None and message.size > min(limit, len(message.payload)):
            problems[topic] = [
                f"the description was refused, because it has {message.size} bytes, but the limit is {limit}"
            ]
        elif topic and ((reasons := inventory.read(topic, message.payload)) or limit is not None):
            problems[topic] = reasons
        marked.append(message._replace(discovered=bool(topic) and inventory.stores(topic, message.payload)))
    changes = inventory.changes()
    return _Read(
        marked,
        problems,
        changes,
        inventory.filters() if changes.filters else None,
        inventory.counts() if changes.sources or changes.filters else None,
    )


def _text(topic: bytes) -> str:
    """Return "" for a topic that is not valid UTF-8."""
    try:
        return topic.decode()
    except UnicodeDecodeError:
        return ""


class Discoverer:
    """The discovery of one input. Call `load` first, run `keep_saving`, and give `read` every message in order.

    `filters` is what the input should subscribe to. `is_due` is set when the subscriptions must be brought up to date,
    or retained messages must be fetched. `live` has the topics that have had a new message on this connection, which
    is at least as new as the retained one.
    """

    def __init__(self, definition: InputDefinition, mapping: Mapping, context: ConnectorContext) -> None:
        self._definition = definition
        self._mapping = mapping
        self._context = context
        self._inventory = Inventory({})
        self._renames = Renames({})
        self.filters = combined([*definition.topics, *STANDING])
        # `_settled` is true for good once all retained messages have been read, so that finding nothing is worth a
        # warning. `_caught_up` is true once this connection has emptied the broker's queue, so that messages are new.
        self.is_due = self._settled = self._caught_up = False
        self.live: set[bytes] = set()
        self._named: list[str] = []
        """The filters that the descriptions ask for, without those that the input excludes."""
        self._counts = (0, 0)
        """The numbers of devices and of topics."""
        # These are the changed descriptions by their source, until they are stored. An empty list removes a source.
        self._unsaved: dict[str, list[StreamDescription]] = {}
        self._refused: dict[str, str] = {}
        self._not_kept: dict[str, str] = {}
        """Why the store has refused the descriptions of each source. `_refused` has the inventory's refusals."""
        self._save_error: str | None = None
        self._changed = asyncio.Event()
        self._saving = asyncio.Lock()
        self._retained: set[str] = set()
        """The sources that the broker is known to retain in the session that began at `_began_ms`."""
        self._began_ms = 0
        self._seen: set[str] = set()
        """The sources that have had a message since `begin_fetch`."""
        self._asked: set[str] = set()
        """The sources for which this connection has requested a fetch, to learn whether they are retained."""
        # A topic whose retained state may have been skipped waits in `_passed_over` until a description names it. It
        # then moves to `_to_fetch`, which the input empties through `take_to_fetch`.
        self._passed_over: set[str] = set()
        self._to_fetch: set[str] = set()
        self._has_zigbee_list = False
        self._unannounced: set[str] = set()
        """The topics of Zigbee2MQTT that were skipped, because its list of devices has not come."""

    async def load(self) -> None:
        """Load the stored descriptions, without which queued states would be passed over. Raises Unavailable."""
        context = self._context
        stored = await context.store.descriptions.of_input(context.name)
        inventory = self._inventory = await asyncio.to_thread(Inventory, stored)
        filters, self._counts = await asyncio.to_thread(lambda: (inventory.filters(), inventory.counts()))
        self._set_filters(filters)
        self._has_zigbee_list = _ZIGBEE_LIST in stored
        if (saved := await _saved(context)).value.input_id == context.id:
            self._began_ms = saved.value.began_ms
            self._retained = {*saved.value.topics}
        else:  # This tells `forget` that there may be descriptions.
            await context.store.documents.save(saved, msgspec.json.encode(_Retained(context.id)))
        # The stream template may have changed.
        self._unsaved = {source: self._with_streams(each) for source, each in stored.items()}
        self._renames = Renames(self._unsaved)
        self._changed.set()

    def topics(self) -> list[str]:
        """Return the topics and filters of the discovered sensors."""
        return [each.topic for found in self._inventory.sources().values() for each in found if each.topic]

    def connected(self, session_began_ms: int, *, resumed: bool) -> None:
        """Prepare for a new connection."""
        self._asked = set()
        self.live = set()
        self._caught_up = False
        if not resumed or session_began_ms != self._began_ms:
            self._began_ms = session_began_ms
            # A broker that has lost the session has probably lost its retained messages too. The devices still exist,
            # so `missing` must not report their descriptions as removed.
            self._retained = set()

    async def read(self, messages: Sequence[Message]) -> list[Message]:
        """Learn from the messages, and return them with `discovered` set."""
        topics = [_text(each.topic) for each in messages]
        pairs = zip(messages, topics, strict=True)
        if sum(len(each.payload) for each, topic in pairs if description_limit(topic)) <= _INLINE_BYTES:
            return self._take(_read(self._inventory, messages, topics), topics)

        async def read_on_thread() -> list[Message]:
            return self._take(await asyncio.to_thread(_read, self._inventory, messages, topics), topics)

        # The thread changes the inventory, which reports each change only once, and outlives a broken connection.
        return await uninterrupted(read_on_thread())

    def _take(self, result: _Read, topics: Sequence[str]) -> list[Message]:
        """Act on what the inventory has learnt, and return the messages."""
        marked = []
        for message, topic in zip(result.messages, topics, strict=True):
            self._note(message, topic)
            if message.size and not message.discovered and self._needs_zigbee_list(topic):
                _add(self._unannounced, topic)
            # A replayed message is a retained one that a subscription has caused. With MQTT 3.1.1, a new filter also
            # replays the topics that it shares with others, and those may already have had a newer message.
            old = message.replayed and not message.shows_retain and message.topic in self.live
            marked.append(message._replace(outdated=True) if old else message)
            # The inventory can refuse a state too. Such a refusal is over once the topic has a good message.
            if message.discovered and topic not in result.problems:
                self._refused.pop(topic, None)
        for topic, reasons in result.problems.items():
            self._refuse(self._refused, topic, "; ".join(reasons))
        if result.filters is not None:
            self._set_filters(result.filters)
        # There are counts only if the inventory has changed.
        if result.counts is not None:
            self._counts = result.counts
            sources = result.changes.sources
            changed = {source: self._with_streams(each) for source, each in sources.items()}
            # If a device was renamed, `follow` adds a description that lets its new stream continue the former one.
            self._unsaved |= changed | self._renames.follow(changed)
            self._changed.set()
            described = {each.topic for found in sources.values() for each in found if each.topic}
            self._unannounced -= described
            self._fetch_again(described)
        self.is_due = self.is_due or result.filters is not None or bool(self._to_fetch)
        return marked

    def _note(self, message: Message, topic: str) -> None:
        """Record a message's topic as a source, as one with a new state, or as one that was passed over."""
        # `shows_retain` says that the broker passes on the publisher's flag `retained` in new messages, which needs
        # MQTT 5. Otherwise any new message may be a retained one. Only the topics of descriptions have a
        # `description_limit`, and a message with a `size` of 0 removes a description.
        may_be_retained = not message.retained and not message.shows_retain
        if description_limit(topic) is not None:
            _add(self._seen, topic)
            self._has_zigbee_list |= topic == _ZIGBEE_LIST and message.size > 0
            if not message.size or not may_be_retained:
                self._mark(topic, retained=message.retained and message.size > 0)
            elif topic not in self._retained and _add(self._asked, topic):
                self._to_fetch.add(topic)  # With MQTT 3.1.1, only a fetch shows whether it is retained.
        # This state is stored, because a description or the input's own definition names its topic.
        elif message.discovered or self._mapping.is_own_topic(topic):
            if self._caught_up and not message.replayed:
                _add(self.live, message.topic)
        elif topic and (message.retained or may_be_retained) and not self._mapping.excludes(topic):
            # A fetch skips the topics in `live`. This state is not stored, so a later fetch must be able to bring it.
            self.live.discard(message.topic)
            _add(self._passed_over, topic)  # Its description may follow.

    def _needs_zigbee_list(self, topic: str) -> bool:
        if self._has_zigbee_list or not _is_zigbee_state(topic):
            return False
        return not (is_noise(topic) or self._mapping.is_own_topic(topic) or self._mapping.excludes(topic))

    def _fetch_again(self, described: set[str]) -> None:
        """Ask for the retained states that were passed over because they came before their descriptions."""
        matches = pattern_of(filter(has_wildcard, described)).fullmatch
        again = {topic for topic in self._passed_over if topic in described or matches(topic)}
        self._passed_over -= again
        self._to_fetch |= again

    def _mark(self, topic: str, *, retained: bool) -> None:
        if not retained and topic in self._retained:
            self._retained.remove(topic)
            self._changed.set()
        elif retained and _add(self._retained, topic):
            self._changed.set()

    def _set_filters(self, named: list[str]) -> None:
        exclude = self._definition.exclude
        self._named = [
            text
            for text in named
            if not (
                any(covers(each, text) for each in exclude)
                if has_wildcard(text)
                else self._mapping.excludes(text)
            )
        ]
        self.filters = combined([*self._definition.topics, *STANDING, *self._named])
        exact = {*self.filters}
        matches = pattern_of(filter(has_wildcard, self.filters)).fullmatch
        self.live = {each for each in self.live if _text(each) in exact or matches(_text(each))}

    def _with_streams(self, descriptions: Iterable[StreamDescription]) -> list[StreamDescription]:
        """Give each description the stream id of its topic. Drop those whose topic gives no valid id."""
        # The descriptions of excluded topics are kept, because their streams may have readings from before.
        with_ids = []
        for each in descriptions:
            # A description without a topic, such as that of a rename, already has its stream id.
            if each.topic is None:
                with_ids.append(each)
            elif (stream := self._mapping.stream_of(each.topic)) is not None:
                # MQTT's wildcard `+` becomes the `*` of a stream pattern, unless the stream id omits that level.
                is_pattern = has_wildcard(each.topic) and "+" in stream
                with_ids.append(
                    replace(
                        each, stream=stream.replace("+", "*") if is_pattern else stream, is_pattern=is_pattern
                    )
                )
        return with_ids

    def _refuse(self, refused: dict[str, str], topic: str, reason: str) -> None:
        """Remember why a description is not used, or forget it if `reason` is empty."""
        topic = topic[:_TOPIC_LENGTH]
        safe = self._context.activity.safe
        former = refused.pop(topic, None)
        if reason and len(refused) < _TOPICS:
            refused[topic] = safe(reason)
            if former is None and len(refused) <= _SHOWN:
                _log.warning("%s, topic %s: %s", self._context.activity.label, safe(topic), refused[topic])

    def begin_fetch(self) -> None:
        """Call this before all retained messages are fetched, so that `missing` can tell which have not come."""
        self._seen = set()
        self._caught_up = True

    def fetched(self, topics: Iterable[bytes]) -> None:
        """Record that the broker retains messages with these topics."""
        for topic in map(_text, topics):
            if description_limit(topic) is not None:
                _add(self._seen, topic)
                self._mark(topic, retained=True)

    def missing(self) -> list[str]:
        """Return the descriptions that the broker retained earlier in this session, but has not sent again."""
        return sorted(self._retained - self._seen)

    def take_to_fetch(self) -> set[str]:
        """Return the topics whose retained messages are needed although their subscriptions are not new."""
        topics, self._to_fetch = self._to_fetch, set()
        return topics

    async def settle(self) -> None:
        """Record that the input has everything that the broker retains."""
        if not self._settled:
            await self.save()
            self._settled = True

    async def keep_saving(self) -> None:
        """Save changes until cancelled."""
        try:
            while True:
                await self._changed.wait()
                await asyncio.sleep(SAVE_AFTER_S)
                self._changed.clear()
                await self.save()
        except asyncio.CancelledError:
            if self._context.store.leads:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_LAST_SAVE_S):
                        await self.save()
            raise

    async def before_acknowledging(self, messages: Iterable[Message]) -> None:
        """Save the changes first if the broker would not send one of these descriptions again."""
        # A message with a packet id gets acknowledged. After that, only a retained one can be fetched again.
        sent_only_once = (each for each in messages if each.packet_id and not (each.retained and each.size))
        if any(description_limit(_text(each.topic)) for each in sent_only_once):
            await self.save()

    async def save(self) -> None:
        """Save changes, and retry while the store is unavailable."""
        for attempt in count(1):
            try:
                async with self._saving:
                    # The failed attempt may have been committed after all, and this one must build on its result.
                    if attempt > 1:
                        await self._context.store.read_barrier(None)
                    await self._save_changes()
            except Unavailable as error:
                self._save_error = f"the descriptions cannot be stored now: {error.detail}"
                await asyncio.sleep(backoff(attempt, 0.05, 2))
            else:
                self._save_error = None
                return

    async def _save_changes(self) -> None:
        retained = _Retained(self._context.id, self._began_ms, frozenset(self._retained))
        if saving := dict(self._unsaved):
            refused = await self._context.store.descriptions.replace(self._context.name, saving)
            for topic, descriptions in saving.items():
                self._refuse(self._not_kept, topic, refused.get(topic, ""))
                # A description that has changed during the write stays unsaved.
                if self._unsaved[topic] is descriptions:
                    del self._unsaved[topic]
        # This comes last, so that a removal that was interrupted is noticed again.
        if (base := await _saved(self._context)).value != retained:
            await self._context.store.documents.save(base, msgspec.json.encode(retained))

    def added_to(self, counts: Counts) -> Counts:
        """Return `counts` with what was discovered and refused."""
        safe = self._context.activity.safe
        refused = [*(self._refused | self._not_kept).items()]
        found = Discovered(*self._counts, settled=self._settled)
        warnings = [self._save_error] if self._save_error else []
        if len(refused) > _SHOWN:
            warnings.append(f"{len(refused)} descriptions were refused, and the last {_SHOWN} are listed")
        if self._settled and self._unannounced and not self._has_zigbee_list:
            warnings.append(_NO_ZIGBEE_LIST)
        elif self._settled and not found.topics:
            warnings.append(_NOTHING_FOUND)
        return replace(
            counts,
            refusals=[*counts.refusals, *(Refusal(safe(topic), why) for topic, why in refused[-_SHOWN:])],
            warnings=[*counts.warnings, *warnings],
            discovery=found,
        )


def _add(topics: set[Any], topic: str | bytes) -> bool:
    """Add a topic unless it is too long or the set is full, and return whether it was added."""
    added = topic not in topics and len(topics) < _TOPICS and len(topic) <= _TOPIC_LENGTH
    if added:
        topics.add(topic)
    return added


async def forget(context: ConnectorContext) -> None:
    """Remove what an input has discovered. Raises Unavailable."""
    if (saved := await _saved(context)).value.input_id:
        await context.store.descriptions.remove_input(context.name)
        await context.store.documents.save(saved, b"{}", urgent=True)
