"""Sites that sell, a centre, and links between them that can fail."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from itertools import count
from urllib.parse import quote

from tests.support.fakes.output_target import set_output, until_status
from tests.support.sites import Board
from tests.support.waiting import eventually

FIRST_SALE_US = 1_700_000_000_000_000


class Link:
    """A relay to whatever node is the centre now. It ends each connection after `limit` bytes towards the centre."""

    def __init__(self, centre):
        self.is_up = True
        self.limit = None
        self.loses_responses = False
        """Whether the connection ends only once the centre has responded to the request that passed the limit."""
        self.breaks = 0
        self._centre = centre
        self._relays = set()

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._relay, "127.0.0.1", 0)
        self.url = f"shoal+http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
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
        self.is_up, self.limit, self.loses_responses = True, None, False

    async def _relay(self, near_reader, near_writer):
        self._relays.add(asyncio.current_task())
        writers, carriers, sent = [near_writer], [], 0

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
                far_reader, far_writer = await asyncio.open_connection(*self._centre.http.address)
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


class Site(Board):
    """A kiosk. `sales` has the times of the sales that any of its cards has acknowledged."""

    def __init__(self, directory, link, prefix):
        super().__init__(directory)
        self.link, self.prefix, self.sales = link, prefix, []
        self._times = count(FIRST_SALE_US, 1_000_000)

    async def connect(self, **fields):
        await set_output(self.http, self.link.url, **{"prefix": self.prefix or None} | fields)

    async def sell(self, sales=1):
        """Book each sale in one append, as an order and in the till. Sales differ only in their time and number."""
        for _ in range(sales):
            till = await self.http.call("GET", "/v1/streams/till?direction=backward&limit=1")
            number = till.json["events"][0]["version"] + 1 if till.status == 200 else 0
            sale = {"event_type": "sold", "data": 100, "event_id": "payment", "occurred_at": (at := next(self._times))}
            writes = {f"order-{number}": sale, "till": {"event_type": "paid", "data": -100}}
            body = [{"stream_id": name, "expected_version": -2, "events": [each]} for name, each in writes.items()]
            if (await self.http.call("POST", "/v1/append", {"writes": body})).status < 300:
                self.sales.append(at)

    async def delete(self, stream, query=""):
        reply = await self.http.call("DELETE", f"/v1/streams/{stream}?{query}")
        assert reply.status < 300, reply.body

    async def sent(self, **wanted):
        return await until_status(self.http, state="running", lag=0, **wanted)

    async def reconnect(self):
        """Restart the node, and wait until the output has told the centre all that it knows."""
        self.link.repair()
        await self.restart()
        return await self.sent()


class Fleet(AsyncExitStack):
    def __init__(self, directory):
        super().__init__()
        self._directory = directory
        self._numbers = count()

    async def __aenter__(self):
        self.centre = await self.enter_async_context(Board(self._directory / "centre"))
        await self.centre.start()
        return self

    async def site(self, prefix, *, starts=True):
        link = await self.enter_async_context(Link(self.centre))
        site = await self.enter_async_context(Site(self._directory / str(next(self._numbers)), link, prefix))
        return await site.start() if starts else site

    async def sending_site(self, prefix="k1/", sales=0, **fields):
        site = await self.site(prefix)
        await site.connect(**fields)
        await site.sell(sales)
        await site.sent()
        return site

    async def events(self, pattern="*"):
        path = f"/v1/events?limit=10000&stream_pattern={quote(pattern, safe='')}"
        return (await self.centre.http.call("GET", path)).json["events"]

    async def sites(self):
        return (await self.centre.http.call("GET", "/v1/sites")).json["sites"]

    async def findings(self, node=None):
        found = (await (node or self.centre).http.call("GET", "/v1/health")).json["findings"]
        return {(each["kind"], each["data"].get("site")): each for each in found if each["kind"].startswith("site-")}

    async def finding(self, kind, site="k1/"):
        return (await eventually(self.findings, lambda found: (kind, site) in found))[kind, site]
