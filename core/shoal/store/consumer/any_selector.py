"""Lets a program use a subscription whose selector is not the one that it expects, as during a deployment."""

from __future__ import annotations

import logging
from collections.abc import Awaitable

from shoal.errors import AlreadyExists
from shoal.model.machine.subscriptions import USE_AS_IT_IS
from shoal.store.api import Subscriptions
from shoal.types import Subscription

_log = logging.getLogger("shoal.store")


async def despite_selector(creating: Awaitable[Subscription], subscriptions: Subscriptions) -> Subscription:
    """Return the result of `creating`, or the existing subscription if only its selector differs."""
    try:
        return await creating
    except AlreadyExists as error:
        if error.facts.get("differs") != ["selector"]:
            raise
        _log.warning("%s", error.detail.removesuffix(USE_AS_IT_IS))
        return await subscriptions.get(error.facts["subscription"])
