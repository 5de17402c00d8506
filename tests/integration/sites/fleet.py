"""Sites that sell, a centre, and links between them that can fail."""

from __future__ import annotations

from contextlib import AsyncExitStack
from itertools import count
from urllib.parse import quote

from tests.support.fakes.breaking_link import Link
from tests.support.fakes.output_target import set_output, until_status
from tests.support.sites import Board
from tests.support.waiting import eventually

FIRST_SALE_US = 1_700_000_000_000_000


class Site(Board):
    """A kiosk. `sales` has the times of the sales that any of its cards has acknowledged."""

    def __init__(self, directory, link, prefix):
        super().__init__(directory)
        self.link = link
        self.prefix = prefix
        self.sales = []
        self._times = count(FIRST_SALE_US, 1_000_000)

    async def connect(self, **fields):
        await set_output(self.http, self.link.url, **{"prefix": self.prefix or None} | fields)

    async def sell(self, sales=1):
        """Book each sale in one append, as an order and in the till. Sales differ only in their time and number."""
        for _ in range(sales):
            till = await self.http.call("GET", "/v1/streams/till?direction=backward&limit=1")
            number = till.json["events"][0]["version"] + 1 if till.status == 200 else 0
            sale = {
                "event_type": "sold",
                "data": 100,
                "event_id": "payment",
                "occurred_at": (at := next(self._times)),
            }
            writes = {f"order-{number}": sale, "till": {"event_type": "paid", "data": -100}}
            body = [
                {"stream_id": name, "expected_version": -2, "events": [each]} for name, each in writes.items()
            ]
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
        link = await self.enter_async_context(Link(lambda: self.centre.http.address[1]))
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
        return {
            (each["kind"], each["data"].get("site")): each
            for each in found
            if each["kind"].startswith("site-")
        }

    async def finding(self, kind, site="k1/"):
        return (await eventually(self.findings, lambda found: (kind, site) in found))[kind, site]
