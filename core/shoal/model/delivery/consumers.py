"""The consumers of a subscription: which of them are known, which is active, and what each has leased.

With the strategy `single`, the first consumer that pulls gets the turn. After a change of leader, that would usually be
a standby, because the active consumer is busy. So consumers say whom they have last seen active (see `recall`).
"""

# The consumer that has the *turn* is *active*, and gets all events. The others are *standbys*. The *key* of a pull is
# an id that the request shares with its repeats.

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable

from shoal.errors import AlreadyExists, TooBusy
from shoal.model.delivery.item import NO_GRANT, Grant
from shoal.types import SubscriptionOptions

MAX_CONSUMERS = 1_000
RETURN_MS = 4_000
"""How long a new leader keeps the turn for a consumer that has not called it yet."""
REMEMBERED_PULLS = 128
"""How many of a consumer's pulls are recognised when a copy arrives late, as it may from a node that was paused."""


class _Consumer:
    __slots__ = (
        "busy",
        "grant",
        "is_awaited",
        "last_activity",
        "leased",
        "pulls",
        "receipt",
        "seen_ms",
        "series",
        "waited_for",
    )

    def __init__(self) -> None:
        self.busy = False
        """Whether the consumer has a call open."""
        self.is_awaited = False
        """Whether a new leader keeps the turn for this consumer, which has not called it yet."""
        self.seen_ms = 0
        # A grant records the events of one call. This is the latest one, and is `late` once a lease in it expires.
        self.grant = NO_GRANT
        self.last_activity = (0, 0)
        """The number of the call whose event it last acked, nacked or extended, and when it did."""
        self.leased: set[int] = set()
        self.pulls = deque[int](maxlen=REMEMBERED_PULLS)
        """The hashes of the keys of the latest pulls that leased events. A key itself may be long."""
        self.receipt = ""
        """The last lease that a pull has returned. A pull that repeats it continues `series`."""
        self.series: object = None
        self.waited_for = ""
        """The active consumer that this standby was last told about."""

    @property
    def can_time_out(self) -> bool:
        """Whether the inactivity timeout applies: the consumer is disconnected, or has let a lease expire."""
        return not self.busy or self.grant.late

    def deadline_ms(self, timeout_ms: int) -> int:
        """Return when the consumer times out, if it can."""
        return self.seen_ms + (min(timeout_ms, RETURN_MS) if self.is_awaited else timeout_ms)


class Consumers:
    """The consumers of a subscription, in order of registration. A *call* is one pull request or push connection."""

    def __init__(self) -> None:
        self._known: dict[str, _Consumer] = {}
        self._active: str | None = None
        self._former = ""
        """The consumer that was active at the previous leader, once `recall` has given it the turn."""
        # This numbers the calls, so that a later grant has a higher number.
        self._calls = 0
        # The dispatcher sets this when it resumes a subscription in a cluster.
        self.may_be_claimed = False
        """Whether the consumer that was active at the previous leader may still take the turn."""

    @property
    def names(self) -> list[str]:
        """The names of all registered consumers, beginning with the active one."""
        return sorted(self._known, key=lambda name: name != self._active)

    @property
    def count(self) -> int:
        """How many consumers are registered."""
        return len(self._known)

    @property
    def has_calls(self) -> bool:
        """Whether a call is open."""
        return any(each.busy for each in self._known.values())

    def begin_call(self, name: str, now_ms: int, *, pushed: bool = False) -> None:
        """Register the start of a pull request or, if `pushed`, of a push connection.

        Raises AlreadyExists if the consumer already has one open, and TooBusy if there are too many consumers.
        """
        consumer = self._register(name)
        if consumer.busy:
            raise AlreadyExists(
                f"consumer {name!r} is already pulling or connected; give each consumer a unique name",
                consumer=name,
                pull_id=consumer.grant.key,
            )
        if self._active is None:
            self._active = name
        consumer.busy = True
        consumer.seen_ms = now_ms
        self._calls += 1
        consumer.grant = Grant(name, self._calls, pushed=pushed)

    def _register(self, name: str) -> _Consumer:
        consumer = self._known.get(name)
        if consumer is None:
            if len(self._known) >= MAX_CONSUMERS:
                raise TooBusy(
                    f"the subscription has reached its limit of {MAX_CONSUMERS} consumers",
                    retry_after_ms=30_000,
                )
            consumer = self._known[name] = _Consumer()
        return consumer

    def recall(self, name: str, former: str, now_ms: int, connected: Container[str]) -> bool:
        """Note a call of `name`, which has last seen `former` active. Return whether `former` has got the turn.

        A consumer that names itself takes the turn, unless another already has events. One that names another reserves
        a free turn for it, which must call within `RETURN_MS` unless it is `connected`. A consumer that names nobody is
        new, and waits for no one. Raises TooBusy.
        """
        if (caller := self._known.get(name)) is not None and caller.is_awaited:
            caller.is_awaited = False
            caller.seen_ms = now_ms
        if not (self.may_be_claimed and former):
            return False
        # What a standby says may be outdated, so the turn can still be claimed until a consumer names itself.
        self.may_be_claimed = is_standby = former != name
        if self._active is not None and (is_standby or self.leased(self._active)):
            return False
        consumer = self._register(former)
        consumer.is_awaited = is_standby and former not in connected
        consumer.seen_ms = now_ms
        self._active = self._former = former
        return True

    def record_former_activity(self, now_ms: int) -> None:
        """Record an ack, nack or extension of a previous leader's lease, which comes from its active consumer."""
        if (consumer := self._known.get(self._former)) is not None:
            consumer.seen_ms = now_ms

    def continue_series(self, name: str, received: str | None) -> None:
        """Let the consumer's open pull follow its earlier ones, if the last lease that it was sent is `received`.

        None stands for a caller in this process, to which no response can be lost.
        """
        consumer = self._known[name]
        if consumer.receipt and received in (None, consumer.receipt):
            consumer.grant.series = consumer.series

    def latest_series(self, name: str) -> list[object]:
        """Return the series of the consumer's latest call, and that of its latest pull that has leased events."""
        consumer = self._known.get(name)
        return [] if consumer is None else [consumer.grant.series, consumer.series]

    def end_series(self) -> None:
        """Note that consumers may lack events that are leased to them."""
        for consumer in self._known.values():
            consumer.receipt = ""

    def remember_pull(self, name: str, key: str, last_lease: str) -> None:
        """Record that the pull `key` of a registered consumer has leased events."""
        consumer = self._known[name]
        consumer.receipt = last_lease
        consumer.series = consumer.grant.series
        if key:
            consumer.pulls.append(hash(key))

    def forget_pull(self, grant: Grant) -> None:
        """Let a repeat of the pull for `grant` count as a new one, because its events were not sent."""
        if self.has_pulled(grant.consumer, grant.key):
            self._known[grant.consumer].pulls.remove(hash(grant.key))

    def has_pulled(self, name: str, key: str) -> bool:
        """Return whether an earlier copy of the consumer's pull `key` has leased events."""
        return name in self._known and hash(key) in self._known[name].pulls

    def positions(self, name: str) -> list[int]:
        """Return the positions of the events that are leased to a registered consumer."""
        return sorted(self._known[name].leased)

    def end_call(self, name: str, now_ms: int) -> None:
        """End the consumer's pull or push connection. The consumer stays registered."""
        consumer = self._known.get(name)
        if consumer is not None:
            consumer.busy = False
            consumer.seen_ms = now_ms

    def record_activity(self, grant: Grant, now_ms: int) -> None:
        """Record that a consumer acked, nacked or extended a leased event.

        `grant` tracks the pull request or push connection that delivered the event.
        """
        grant.last_seen_ms = now_ms
        consumer = self._known.get(grant.consumer)
        if consumer is not None:
            consumer.seen_ms = now_ms
            consumer.last_activity = (grant.number, now_ms)

    def last_seen_ms(self, grant: Grant) -> int:
        """Return when the consumer last acked, nacked or extended an event of the batch `grant` or an older batch."""
        consumer = self._known.get(grant.consumer)
        number, last_seen_ms = (0, 0) if consumer is None else consumer.last_activity
        # The result extends the leases of `grant`. A consumer that works on an older batch has yet to reach this one,
        # but work on a newer batch is no sign that it will return to it.
        return max(grant.last_seen_ms, last_seen_ms) if number <= grant.number else grant.last_seen_ms

    def mark_late(self, grant: Grant, now_ms: int) -> None:
        """Record that a lease in the leased batch `grant` has expired.

        Its consumer may be hung. From now on that consumer can time out for inactivity, even while it is connected.
        """
        # The timeout begins now, because a connected consumer may have waited long for events without any activity.
        if not grant.late and self.is_latest_call(grant) and self._known[grant.consumer].busy:
            self._known[grant.consumer].seen_ms = now_ms
        grant.late = True

    def is_latest_call(self, grant: Grant) -> bool:
        """Return whether the leases in `grant` were given to the consumer's latest pull or push request.

        Returns False if the consumer has left.
        """
        consumer = self._known.get(grant.consumer)
        return consumer is not None and consumer.grant is grant

    def leave(self, name: str) -> list[int]:
        """Remove a consumer. Returns the positions that it had leased."""
        consumer = self._known.pop(name, None)
        if name == self._active:
            self.may_be_claimed = False
            # A consumer without an open call may be gone too. If none has one, the next call gets the turn.
            self._active = next((other for other, each in self._known.items() if each.busy), None)
        return [] if consumer is None else sorted(consumer.leased)

    def active(self) -> str | None:
        """Return the consumer whose turn it is. With strategy `single`, it receives all events."""
        return self._active

    def is_active(self, name: str, options: SubscriptionOptions) -> bool:
        """Return whether the consumer is registered and may receive events."""
        return self.active() == name if options.strategy == "single" else name in self._known

    def is_late(self, name: str) -> bool:
        """Return whether a push consumer let a lease expire and has not responded since."""
        grant = self.grant(name)
        return grant.pushed and grant.late

    def may_lease(self, name: str, options: SubscriptionOptions) -> bool:
        """Return whether the consumer may receive events, which requires that it is active and not `is_late`."""
        return self.is_active(name, options) and not self.is_late(name)

    def unreported_active(self, name: str) -> str | None:
        """Return the active consumer's name, so that the standby consumer `name` can be told whom it waits for.

        Return None if `name` has already been told about that same active consumer.
        """
        consumer = self._known.get(name)
        active = self.active()
        if consumer is None or active is None or consumer.waited_for == active:
            return None
        consumer.waited_for = active
        return active

    # -- leases ----------------------------------------------------------------------------------

    def grant(self, name: str) -> Grant:
        """Return the record of the events sent to a consumer in its latest pull or on its push connection."""
        return self._known[name].grant

    def leased(self, name: str) -> int:
        """How many events the consumer has leased."""
        consumer = self._known.get(name)
        return 0 if consumer is None else len(consumer.leased)

    def is_known(self, name: str) -> bool:
        """Whether the consumer is registered."""
        return name in self._known

    def add_leases(self, name: str, positions: Iterable[int]) -> None:
        """Record that a registered consumer has leased the events at `positions`."""
        self._known[name].leased.update(positions)

    def remove_leases(self, name: str, positions: Iterable[int]) -> None:
        """Record that the consumer no longer leases the events at `positions`."""
        consumer = self._known.get(name)
        if consumer is not None:
            consumer.leased.difference_update(positions)

    def without_leases(self) -> Consumers:
        """A copy with the same consumers and no leases, for use after a reset of the subscription."""
        new = Consumers()
        new._active = self._active
        for name, consumer in self._known.items():
            again = new._known[name] = _Consumer()
            again.busy = consumer.busy
            again.seen_ms = consumer.seen_ms
            again.is_awaited = consumer.is_awaited
            again.grant = Grant(name, pushed=consumer.grant.pushed)
            again.grant.key = consumer.grant.key
            again.pulls = consumer.pulls
        return new

    # -- time ------------------------------------------------------------------------------------

    def timed_out(self, now_ms: int, timeout_ms: int) -> list[str]:
        """The consumers that have been inactive for `timeout_ms`."""
        return [
            name
            for name, consumer in self._known.items()
            if consumer.can_time_out and now_ms >= consumer.deadline_ms(timeout_ms)
        ]

    def next_timeout_ms(self, timeout_ms: int) -> int | None:
        """Return the earliest time at which a consumer can time out, or None if no consumer can."""
        silent = (each for each in self._known.values() if each.can_time_out)
        return min((each.deadline_ms(timeout_ms) for each in silent), default=None)
