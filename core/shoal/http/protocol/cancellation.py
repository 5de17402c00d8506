"""Stops long requests (live responses and long polls) when their result is no longer needed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from shoal.errors import ShuttingDown, Unauthorized
from shoal.http.protocol.connections import Connection
from shoal.http.protocol.context import Call

T = TypeVar("T")


@asynccontextmanager
async def stop_signals(call: Call) -> AsyncIterator[set[asyncio.Task[Any]]]:
    """Yield tasks that finish when the client disconnects, its token is revoked, or the server shuts down."""
    context = call.context
    signals: set[asyncio.Task[Any]] = {asyncio.create_task(context.closing.wait())}
    protocol = call.request.protocol
    if isinstance(protocol, Connection):
        signals.add(asyncio.create_task(protocol.lost()))
    if call.access.token is not None:
        signals.add(asyncio.create_task(context.authenticator.wait_revoked(call.access)))
    try:
        yield signals
    finally:
        await cancel(*signals)


async def cancel(*tasks: asyncio.Task[Any]) -> None:
    """Cancel tasks and wait for them. Re-raise the first error, ignoring ShuttingDown, which is expected here."""
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception) and not isinstance(result, ShuttingDown):
            raise result


async def run(call: Call, work: Coroutine[Any, Any, T], default: T) -> T:
    """Return the result of `work`, or `default` if the server shuts down first.

    Raises ConnectionResetError if the client disconnects, and Unauthorized if the client's token is revoked. In both
    cases `work` is cancelled.
    """
    task = asyncio.create_task(work)
    async with stop_signals(call) as signals:
        try:
            await asyncio.wait({task, *signals}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            task.cancel()
            # Await the task, or asyncio would log its exception as never retrieved.
            await asyncio.gather(task, return_exceptions=True)
    # If the task finished before it could be cancelled, return its result.
    if not task.cancelled():
        return task.result()
    if call.disconnected:
        raise ConnectionResetError("the client disconnected before the response was sent")
    if call.context.closing.is_set():
        return default
    raise Unauthorized("the token was revoked during the request")
