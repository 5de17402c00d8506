"""The consumers of a subscription: which of them are known, which is active, and what each has leased."""

from __future__ import annotations

from shoal.errors import AlreadyExists, TooBusy
from shoal.model.delivery.window import NOBODY, Grant
from shoal.types import SubscriptionOptions

MAX_CONSUMERS = 1_000


class _Consumer:
    __slots__ = ("busy", "grant", "last_activity", "leased", "seen_ms", "waited_for")

    def __init__(self) -> None:
        self.busy = False
        self.seen_ms = 0
        self.grant = NOBODY
        self.last_activity = (0, 0)
        self.leased: set[int] = set()
        self.waited_for = ""

    @property
    def can_time_out(self) -> bool:
        """Whether the consumer must settle or extend an event, or make a new call, to stay registered.

        An open call counts as activity until one of its events is overdue. After that, the call proves nothing: a
        kernel or a proxy still accepts data for a consumer that is frozen or whose machine has lost its power.
        """
        return not self.busy or self.grant.late


class Consumers:
    """The consumers in the order in which they registered. A consumer is *busy* while it pulls or is connected."""

    def __init__(self) -> None:
        self._known: dict[str, _Consumer] = {}
        self._calls = 0

    @property
    def names(self) -> list[str]:
        """The names of all registered consumers."""
        return list(self._known)

    @property
    def count(self) -> int:
        """How many consumers are registered."""
        return len(self._known)

    def begin_call(self, name: str, now_ms: int, *, pushed: bool = False) -> None:
        """Register a consumer that begins to pull, or that connects to have events `pushed` to it.

        Raises AlreadyExists while another call with its name is open, and TooBusy if there are too many consumers.
        """
        consumer = self._known.get(name)
        if consumer is None:
            if len(self._known) >= MAX_CONSUMERS:
                raise TooBusy(
                    f"the subscription has {MAX_CONSUMERS} consumers already", retry_after_ms=30_000
                )
            consumer = self._known[name] = _Consumer()
        if consumer.busy:
            raise AlreadyExists(
                f"consumer {name!r} is already pulling or connected; give each consumer a unique name",
                consumer=name,
            )
        consumer.busy = True
        consumer.seen_ms = now_ms
        self._calls += 1
        consumer.grant = Grant(name, self._calls, pushed=pushed)

    def end_call(self, name: str, now_ms: int) -> None:
        """End the consumer's call. It stays registered."""
        consumer = self._known.get(name)
        if consumer is not None:
            consumer.busy = False
            consumer.seen_ms = now_ms

    def receive(self, grant: Grant, now_ms: int) -> None:
        """Record activity: the consumer has settled or extended an event of that call."""
        grant.last_seen_ms = now_ms
        consumer = self._known.get(grant.consumer)
        if consumer is not None:
            consumer.seen_ms = now_ms
            consumer.last_activity = (grant.number, now_ms)

    def last_seen_ms(self, grant: Grant) -> int:
        """When the consumer last settled or extended an event of that call or of an earlier one."""
        consumer = self._known.get(grant.consumer)
        number, last_seen_ms = (0, 0) if consumer is None else consumer.last_activity
        return max(grant.last_seen_ms, last_seen_ms) if number <= grant.number else grant.last_seen_ms

    def mark_late(self, grant: Grant, now_ms: int) -> None:
        """Note that a lease of that call has expired. From now on, the open call does not count as activity."""
        if not grant.late and self.is_latest_call(grant) and self._known[grant.consumer].busy:
            self._known[grant.consumer].seen_ms = now_ms
        grant.late = True

    def is_latest_call(self, grant: Grant) -> bool:
        """Whether the consumer is registered and has made no call after that one."""
        consumer = self._known.get(grant.consumer)
        return consumer is not None and consumer.grant is grant

    def leave(self, name: str) -> list[int]:
        """Remove a consumer. Returns the positions that it had leased."""
        consumer = self._known.pop(name, None)
        return [] if consumer is None else sorted(consumer.leased)

    def active(self) -> str | None:
        """The consumer that gets all events with strategy `single`: the one that registered first."""
        return next(iter(self._known), None)

    def is_active(self, name: str, options: SubscriptionOptions) -> bool:
        """Whether the consumer is registered and may get events."""
        return self.active() == name if options.strategy == "single" else name in self._known

    def newly_waits_for(self, name: str) -> str | None:
        """The active consumer, if consumer `name` has to wait for it and that has not been logged yet."""
        consumer, active = self._known.get(name), self.active()
        if consumer is None or active is None or consumer.waited_for == active:
            return None
        consumer.waited_for = active
        return active

    # -- leases ----------------------------------------------------------------------------------

    def grant(self, name: str) -> Grant:
        """The grant of the last call of a registered consumer."""
        return self._known[name].grant

    def leased(self, name: str) -> int:
        """How many events the consumer has leased."""
        consumer = self._known.get(name)
        return 0 if consumer is None else len(consumer.leased)

    def is_known(self, name: str) -> bool:
        """Whether the consumer is registered."""
        return name in self._known

    def add_lease(self, name: str, position: int) -> None:
        """Count an event as leased by a registered consumer."""
        self._known[name].leased.add(position)

    def remove_lease(self, name: str, position: int) -> None:
        """Remove an event from those that the consumer has leased."""
        consumer = self._known.get(name)
        if consumer is not None:
            consumer.leased.discard(position)

    def without_leases(self) -> Consumers:
        """A copy with the same consumers and no leases."""
        new = Consumers()
        for name, consumer in self._known.items():
            again = new._known[name] = _Consumer()
            again.busy, again.seen_ms = consumer.busy, consumer.seen_ms
            again.grant = Grant(name, pushed=consumer.grant.pushed)
        return new

    # -- time ------------------------------------------------------------------------------------

    def timed_out(self, now_ms: int, timeout_ms: int) -> list[str]:
        """The consumers that have been inactive for `timeout_ms`."""
        return [
            name
            for name, consumer in self._known.items()
            if consumer.can_time_out and now_ms - consumer.seen_ms >= timeout_ms
        ]

    def next_timeout_ms(self, timeout_ms: int) -> int | None:
        """The time at which the next consumer times out, if it stays inactive."""
        silent = [consumer.seen_ms for consumer in self._known.values() if consumer.can_time_out]
        return min(silent) + timeout_ms if silent else None
