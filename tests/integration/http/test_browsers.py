"""Tests which browser requests a node accepts, based on headers such as `Origin` and `Sec-Fetch-Site`."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.errors import ConfigError
from shoal.http.protocol.routing import Route
from tests.support.fixtures.http_node import HttpNode, configured, running_node
from tests.support.fixtures.tokens import add, bearer
from tests.support.routes import ROUTES

pytestmark = pytest.mark.asyncio(loop_scope="module")

FOREIGN = "https://news.example"
NAMED = "https://dashboard.example"
CHROME = {
    "User-Agent": "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 Chrome/131.0.0.0 Safari/537.36",
    "Accept-Language": "en-GB,en;q=0.9",
    "sec-ch-ua-platform": '"Linux"',
}
IMAGE = {"Accept": "image/avif,image/webp,*/*;q=0.8", "Sec-Fetch-Mode": "no-cors", "Sec-Fetch-Dest": "image"}
SCRIPT = {"Accept": "*/*", "Sec-Fetch-Mode": "cors", "Sec-Fetch-Dest": "empty"}

ADMITTED = {
    "a program": {},
    "an address that was typed": CHROME | {"Sec-Fetch-Site": "none", "Sec-Fetch-Mode": "navigate"},
    "the board's own page": CHROME | SCRIPT | {"Sec-Fetch-Site": "same-origin"},
    "its own page through a proxy": CHROME
    | SCRIPT
    | {"Sec-Fetch-Site": "same-origin", "Origin": "https://board.example"},
    "an older browser on its own page": {"Origin": "http://LOCALHOST:4589", "Host": "localhost:4589"},
    "a name below localhost": {"Host": "shoal.localhost:8080"},
    "another address of this machine": {"Host": "127.8.9.10"},
    "IPv6": {"Host": "[::1]:4589"},
    "a name with its final dot": {"Host": "localhost.:4589"},
}
REFUSED = {
    "a script of another site": CHROME | SCRIPT | {"Sec-Fetch-Site": "cross-site", "Origin": FOREIGN},
    "an image of another site": CHROME | IMAGE | {"Sec-Fetch-Site": "cross-site"},
    "another port of localhost": CHROME
    | SCRIPT
    | {"Sec-Fetch-Site": "same-site", "Origin": "http://127.0.0.1:3000"},
    "a form of an older browser": {"Origin": FOREIGN},
    "a page in a sandbox": {"Origin": "null"},
    "a file that was opened": CHROME | {"Sec-Fetch-Site": "cross-site", "Origin": "null"},
    "another port, in an older browser": {"Origin": "http://localhost:3000", "Host": "localhost:4589"},
    "a name that was made to point here": CHROME
    | SCRIPT
    | {"Sec-Fetch-Site": "same-origin", "Host": "news.example:4589"},
    "a name that begins like an own one": {"Host": "localhost.news.example"},
    "an address that begins like an own one": {"Host": "127.0.0.1.news.example"},
    "every address of this machine": {"Host": "0.0.0.0:4589"},
    "no name": {"Host": ""},
}


def _called(route: Route[object]) -> str:
    path = route.paths()[0]
    for name, value in {
        "stream_id": "s",
        "version": "0",
        "store": "main",
        "name": "p",
        "event_id": "e",
        "correction": "c",
        "service": "store",
        "sha256": "0" * 64,
    }.items():
        path = path.replace(f"{{{name}}}", value)
    return path


@pytest.mark.parametrize("who", ADMITTED)
async def test_programs_and_the_nodes_own_pages_are_admitted(shared_node: HttpNode, who: str) -> None:
    node = await shared_node.fresh()
    assert (await node.append("s", 1, headers=ADMITTED[who])).status == 201
    assert (await node.call("GET", "/v1/events", headers=ADMITTED[who])).json["head"] == 1


@pytest.mark.parametrize("who", REFUSED)
async def test_pages_of_other_sites_neither_read_nor_write(shared_node: HttpNode, who: str) -> None:
    node = await shared_node.fresh()
    assert (await node.append("s", 1, headers=REFUSED[who])).code == "forbidden"
    assert (await node.call("GET", "/v1/events", headers=REFUSED[who])).code == "forbidden"
    assert (await node.call("GET", "/v1/events")).json["head"] == 0


@pytest.mark.slow
async def test_no_route_is_open_to_a_page_of_another_site(shared_node: HttpNode) -> None:
    for route in ROUTES:
        for headers in ({"Sec-Fetch-Site": "cross-site"}, {"Host": "news.example"}):
            reply = await shared_node.call(route.method, _called(route), headers=headers)
            assert reply.status == 403, (route.method, route.path, reply)


async def test_a_second_host_header_hides_no_foreign_one(shared_node: HttpNode) -> None:
    for hosts in (b"Host: localhost\r\nHost: news.example", b"Host: news.example\r\nHost: localhost"):
        response = await shared_node.raw(
            b"GET /livez HTTP/1.1\r\n" + hosts + b"\r\nConnection: close\r\n\r\n"
        )
        assert response.split()[1] in {b"400", b"403"}


async def test_a_refusal_names_the_setting_that_allows_the_request(shared_node: HttpNode) -> None:
    by_name = await shared_node.call("GET", "/v1/info", headers={"Host": "board.lan"})
    assert "'board.lan'" in by_name.json["detail"]
    assert "http.allowed_hosts" in by_name.json["detail"]
    by_page = await shared_node.call("GET", "/v1/info", headers={"Origin": FOREIGN})
    assert FOREIGN in by_page.json["detail"]
    assert "http.allowed_origins" in by_page.json["detail"]


async def test_with_tokens_any_host_and_origin_is_accepted(tmp_path: Path) -> None:
    token = bearer(await add(tmp_path, "append"))
    async with running_node(tmp_path) as node:
        for number, headers in enumerate((ADMITTED | REFUSED).values()):
            reply = await node.append(f"s{number}", 1, headers=headers | token)
            assert reply.status == 201
            assert (await node.call("GET", "/v1/events", headers=headers)).status == 401


async def test_allowed_hosts_are_served(tmp_path: Path) -> None:
    async with running_node(tmp_path, {"http.allowed_hosts": ["board.lan"]}) as node:
        assert (await node.call("GET", "/v1/info", headers={"Host": "Board.LAN:80"})).status == 200
        assert (await node.call("GET", "/v1/info", headers={"Host": "other.lan"})).status == 403


@pytest.mark.slow
async def test_an_allowed_origin_can_use_every_route_and_read_every_response(tmp_path: Path) -> None:
    page = CHROME | SCRIPT | {"Sec-Fetch-Site": "cross-site", "Origin": NAMED}
    async with running_node(tmp_path, {"http.allowed_origins": [f"{NAMED}:443"]}) as node:
        appended = await node.append("t", *["x" * 50_000] * 3, headers=page)
        assert (appended.status, appended.headers["Access-Control-Allow-Origin"]) == (201, NAMED)
        for media in ("application/json", "application/x-ndjson"):
            reply = await node.call("GET", "/v1/streams/t", headers=page | {"Accept": media})
            assert (reply.status, reply.headers["Access-Control-Allow-Origin"]) == (200, NAMED)
            assert "ETag" in reply.headers["Access-Control-Expose-Headers"]
        live = page | {"Accept": "text/event-stream"}
        async with node.session.get(f"{node.url}/v1/events", headers=live) as tail:
            assert (tail.status, tail.headers["Access-Control-Allow-Origin"]) == (200, NAMED)
        for foreign in (FOREIGN, "null", f"{NAMED}:8443", f"{NAMED}.news.example"):
            reply = await node.call("GET", "/v1/events", headers=page | {"Origin": foreign})
            assert reply.status == 403
            assert "Access-Control-Allow-Origin" not in reply.headers
        for route in ROUTES:
            reply = await node.call(route.method, _called(route), headers=page)
            assert reply.status != 403 or b"has no tokens yet" in reply.body
            assert reply.headers["Access-Control-Allow-Origin"] == NAMED, (route.method, route.path)
            assert "Origin" in reply.headers.getall("Vary"), (route.method, route.path)  # type: ignore[attr-defined]


async def test_a_preflight_from_an_allowed_origin_succeeds(tmp_path: Path) -> None:
    """A preflight request has no token, although the actual request has one."""
    token = bearer(await add(tmp_path, "append"))
    asks = {
        "Origin": NAMED,
        "Access-Control-Request-Method": "POST",
        "Access-Control-Request-Headers": "authorization,content-type",
    }
    async with running_node(tmp_path, {"http.allowed_origins": NAMED}) as node:
        allowed = await node.call("OPTIONS", "/v1/streams/s", headers=asks)
        assert allowed.status == 204
        assert allowed.headers["Access-Control-Allow-Origin"] == NAMED
        assert allowed.headers["Access-Control-Allow-Methods"] == "POST"
        assert allowed.headers["Access-Control-Allow-Headers"] == "authorization,content-type"
        assert (await node.append("s", 1, headers=token | {"Origin": NAMED})).status == 201
        refused = await node.call("OPTIONS", "/v1/streams/s", headers=asks | {"Origin": FOREIGN})
        assert refused.status == 405
        assert "Access-Control-Allow-Origin" not in refused.headers


@pytest.mark.parametrize(
    "origin", ["*", "null", "dashboard.example", f"{NAMED}/", f"{NAMED}/page", "file://"]
)
async def test_an_allowed_origin_is_one_that_a_browser_could_send(tmp_path: Path, origin: str) -> None:
    with pytest.raises(ConfigError, match="origin"):
        configured(tmp_path, {"http.allowed_origins": [origin]})
