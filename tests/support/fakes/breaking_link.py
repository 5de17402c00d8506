"""A link between a site and its centre that can be down, or break each connection."""

import asyncio
from contextlib import suppress


class Link:
    """A relay to the centre's present port. It ends each connection after `limit` bytes towards the centre."""

    def __init__(self, port_of_centre):
        self.is_up = True
        self.limit = None
        self.loses_responses = False
        """Whether the connection ends only once the centre has responded to the request that passed the limit."""
        self.breaks = 0
        self._port_of_centre = port_of_centre
        self._relays = set()

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._relay, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        self.url = f"shoal+http://{self.address}"
        return self

    async def __aexit__(self, *exc):
        self._server.close()
        await self.cut()
        await self._server.wait_closed()

    async def cut(self):
        self.is_up = False
        for relay in (relays := [*self._relays]):
            relay.cancel()
        await asyncio.gather(*relays, return_exceptions=True)

    def repair(self):
        self.is_up = True
        self.limit = None
        self.loses_responses = False

    async def _relay(self, near_reader, near_writer):
        self._relays.add(asyncio.current_task())
        writers = [near_writer]
        carriers = []
        sent = 0

        async def carry(reader, writer, *, is_request):
            nonlocal sent
            with suppress(OSError):
                while data := await reader.read(1_024):
                    sent += len(data) * is_request
                    if self.limit is not None and sent > self.limit and is_request != self.loses_responses:
                        self.breaks += 1
                        return
                    writer.write(data)

        try:
            if self.is_up:
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._port_of_centre())
                writers.append(far_writer)
                carriers.append(asyncio.create_task(carry(near_reader, far_writer, is_request=True)))
                carriers.append(asyncio.create_task(carry(far_reader, near_writer, is_request=False)))
                await asyncio.wait(carriers, return_when=asyncio.FIRST_COMPLETED)
        except (OSError, asyncio.CancelledError):
            pass  # The centre is down, or the link was cut.
        finally:
            for carrier in carriers:
                carrier.cancel()
            for writer in writers:
                writer.transport.abort()
            self._relays.discard(asyncio.current_task())
