"""Lets a program use a subscription with another selector or `pool_size` than its own, as during a deployment."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from msgspec.structs import replace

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


async def despite_pool_size(
    create: Callable[..., Awaitable[Subscription]], options: Mapping[str, Any]
) -> Subscription:
    """Return `create(**options)`. If another `pool_size` is stored, it stays, but the result has the given one."""
    try:
        return await create(**options)
    except AlreadyExists as error:
        if "pool_size" not in options or "pool_size" not in error.facts.get("differs", ()):
            raise
    found = await create(**{name: value for name, value in options.items() if name != "pool_size"})
    return replace(found, options=replace(found.options, pool_size=options["pool_size"]))
