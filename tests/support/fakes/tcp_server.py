"""A TCP server for tests that leaves no connection open.

`asyncio.start_server` closes only its listening socket. A connection that outlives its test raises a ResourceWarning
when the garbage collector finds it, and that fails whichever test happens to run then.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@asynccontextmanager
async def tcp_server(handle: Handler) -> AsyncIterator[int]:
    """Serve on a free port of 127.0.0.1 and yield the port. Handlers that still run at the end are cancelled."""
    loop = asyncio.get_running_loop()
    handlers: list[asyncio.Task[None]] = []
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as connections:

        def accept() -> None:
            connection = connections.enter_context(listener.accept()[0])
            handlers.append(loop.create_task(_serve(handle, connection)))

        listener.setblocking(False)
        loop.add_reader(listener, accept)
        try:
            yield listener.getsockname()[1]
        finally:
            loop.remove_reader(listener)
            for handler in handlers:
                handler.cancel()
            for handler in handlers:
                with suppress(
                    asyncio.CancelledError, ConnectionError
                ):  # A client may disconnect at any time.
                    await handler


async def _serve(handle: Handler, connection: socket.socket) -> None:
    reader, writer = await asyncio.open_connection(sock=connection)
    try:
        await handle(reader, writer)
    finally:
        writer.close()
