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
async def stop_signals(call: Call) -> AsyncIterator[set[asyncio.Task[None]]]:
    """Tasks that end when the client disconnects, when its token is revoked, and when the server shuts down."""
    context = call.context
    watching = {asyncio.create_task(_closing(context.closing))}
    protocol = call.request.protocol
    if isinstance(protocol, Connection):
        watching.add(asyncio.create_task(protocol.lost()))
    if call.access.token is not None:
        watching.add(asyncio.create_task(context.authenticator.wait_revoked(call.access)))
    try:
        yield watching
    finally:
        await cancel(*watching)


async def _closing(event: asyncio.Event) -> None:
    await event.wait()


async def cancel(*tasks: asyncio.Task[Any]) -> None:
    """Cancel tasks and wait for them. Raises what they raised, except ShuttingDown, which is expected here."""
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception) and not isinstance(result, ShuttingDown):
            raise result


async def run(call: Call, work: Coroutine[Any, Any, T], otherwise: T) -> T:
    """The result of `work`, or `otherwise` if the server shuts down before it is finished.

    Cancels `work` and raises ConnectionResetError if the client disconnects, or Unauthorized if its token is revoked.
    """
    task = asyncio.create_task(work)
    async with stop_signals(call) as ending:
        try:
            await asyncio.wait({task, *ending}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            task.cancel()
            # Retrieve the result, because asyncio logs an exception that is never retrieved.
            await asyncio.gather(task, return_exceptions=True)
    if not task.cancelled():  # it may have finished before it was cancelled, and its result must not be lost
        return task.result()
    if call.gone:
        raise ConnectionResetError("the client disconnected before its response")
    if call.context.closing.is_set():
        return otherwise
    raise Unauthorized("the token was revoked during the request")
