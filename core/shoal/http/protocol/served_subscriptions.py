"""The interface of a store's subscriptions that the HTTP API uses."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any, Protocol

from shoal.store.api import SubscriptionCheck, Subscriptions
from shoal.types import Beginning, Delivered, Subscription


class ServedSubscriptions(Subscriptions, Protocol):
    """A store's subscriptions, with calls that take options by name, and with delivery by push."""

    async def create_or_find(self, name: str, fields: Mapping[str, Any]) -> tuple[Subscription, bool]:
        """As `create`, with `type`, `selector`, `start_from` and options in `fields`. Returns whether it is new too."""

    async def change(
        self, name: str, fields: Mapping[str, Any], check: SubscriptionCheck | None = None
    ) -> Subscription:
        """As `update`, with options in `fields`.

        `check`, here and below, raises if the caller may not use the subscription.
        """

    async def unsubscribe(self, *key: str, check: SubscriptionCheck | None = None) -> None: ...
    async def reset(
        self, name: str, to: Beginning | int, check: SubscriptionCheck | None = None
    ) -> Subscription: ...
    async def replay_parked(
        self,
        name: str,
        limit: int | None = None,
        check: SubscriptionCheck | None = None,
        *,
        position: int | None = None,
    ) -> int: ...
    async def skip_parked(
        self, name: str, *, position: int | None = None, check: SubscriptionCheck | None = None
    ) -> int: ...

    async def keep_alive(self, name: str, consumer: str, wait_ms: int) -> str | None:
        """Wait for `wait_ms` while a consumer runs. Cancelling this means that the consumer's process has ended.

        Returns the consumer that gets the events at present, or None if several do.
        """

    async def give_back(self, name: str, leases: Sequence[str]) -> None:
        """Return leases of events that did not reach the consumer. They are delivered again at once."""

    def push(
        self, name: str, consumer: str, prefetch: int | None, check: SubscriptionCheck | None
    ) -> AsyncGenerator[list[Delivered], None]:
        """Yield batches of leased events without end. Closing the generator means that the consumer has disconnected.

        Raises NotFound, also if the subscription is deleted later, and AlreadyExists if a consumer with this name is
        connected.
        """
