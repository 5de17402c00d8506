"""Member discovery: a client fetches the member list periodically, and whenever a node fails."""

from __future__ import annotations

import json
from typing import Any

import pytest

import shoal
from shoal.client.members import MIN_REFRESH_MS, REFRESH_MS, MemberDiscovery, is_node_url
from shoal.client.node_selection import Endpoint, NodePool
from shoal.errors import ConfigError, Forbidden, NotFound, Unreachable
from shoal.testing.clock import FakeClock


def member(node_id: str, url: str, role: str = "follower", *, alive: bool = True) -> dict[str, Any]:
    return {
        "id": node_id,
        "url": url,
        "role": role,
        "match_index": None,
        "lag": None,
        "alive": alive,
        "addresses": [f"{node_id}:4590"],
    }


def view(
    *members: dict[str, Any], leader: str | None = None, node_id: str = "A", removed: bool = False
) -> bytes:
    """Returns a response body of `GET /v1/cluster`."""
    quorum = {"size": 2, "alive": 3, "margin": 1}
    known = {
        "cluster_id": "c",
        "node_id": node_id,
        "role": "follower",
        "leader": leader,
        "term": 3,
        "met": [],
    }
    return json.dumps(
        known | {"status": "member", "removed": removed, "quorum": quorum, "members": members}
    ).encode()


class Discovery:
    """Member discovery for the nodes at `urls`. A test sets the response of each URL in `responses`."""

    def __init__(self, *urls: str) -> None:
        self.clock = FakeClock()
        self.nodes = NodePool(urls)
        self.responses: dict[str, Any] = {}
        self.requests: list[str] = []
        tls = all(url.startswith("https") for url in urls)
        self.members = MemberDiscovery(self.nodes, self._ask, self.clock.monotonic_ms, tls=tls)

    async def _ask(self, node: Endpoint) -> bytes:
        self.requests.append(node.url)
        found = self.responses.get(node.url, Unreachable("nobody"))
        if isinstance(found, Exception):
            raise found
        return bytes(found)

    async def learn(self) -> set[str]:
        """Refreshes the member list if that is due, and returns the known URLs."""
        self.members.refresh_if_due()
        await self.members.wait_for_refresh()
        return {node.url for node in self.nodes.by_availability(self.clock.monotonic_ms())}


A, B, C = (member(name, f"http://{name.lower()}") for name in "ABC")


async def test_members_and_leader_are_discovered_from_one_node() -> None:
    discovery = Discovery("http://a")
    discovery.responses["http://a"] = view(A, B, C, leader="C")
    assert await discovery.learn() == {"http://a", "http://b", "http://c"}
    assert discovery.nodes.pick(0, leader_first=True).url == "http://c"


async def test_a_node_that_left_is_forgotten() -> None:
    discovery = Discovery("http://a")
    discovery.responses["http://a"] = view(A, B, C)
    await discovery.learn()
    discovery.responses["http://a"] = view(A, B)
    discovery.clock.advance(REFRESH_MS)
    assert await discovery.learn() == {"http://a", "http://b"}


@pytest.mark.parametrize(
    "stranger",
    [
        member("B", "http://b", "witness"),
        member("B", "http://b", alive=False),
        member("B", ""),
        member("B", "ftp://b"),
        member("B", "http://user:secret@b"),
        member("B", "http://b?x=1"),
        member("B", "http://b:99999"),
    ],
)
async def test_witnesses_dead_members_and_invalid_urls_are_skipped(stranger: dict[str, Any]) -> None:
    discovery = Discovery("http://a")
    discovery.responses["http://a"] = view(A, stranger, C)
    assert await discovery.learn() == {"http://a", "http://c"}


async def test_a_learner_serves_reads() -> None:
    discovery = Discovery("http://a")
    discovery.responses["http://a"] = view(A, member("B", "http://b/", "learner"))
    assert await discovery.learn() == {"http://a", "http://b"}


async def test_a_tls_client_skips_members_without_tls() -> None:
    discovery = Discovery("https://a")
    discovery.responses["https://a"] = view(member("A", "https://a"), B, member("C", "https://c"))
    assert await discovery.learn() == {"https://a", "https://c"}


async def test_a_node_without_a_cluster_is_polled_only_at_the_refresh_interval() -> None:
    discovery = Discovery("http://a", "http://b")
    discovery.responses["http://a"] = NotFound("no such route")
    for _ in range(3):
        assert await discovery.learn() == {"http://a", "http://b"}
    assert discovery.requests == ["http://a"]
    discovery.clock.advance(REFRESH_MS)
    await discovery.learn()
    assert discovery.requests == ["http://a"] * 2


@pytest.mark.parametrize("bad", [Unreachable("x"), Forbidden("x"), b"", b"[]", b"\xff", b'{"members": 3}'])
async def test_the_next_node_is_queried_after_an_error_or_a_malformed_response(bad: Any) -> None:
    discovery = Discovery("http://a", "http://b")
    discovery.responses = {"http://a": bad, "http://b": view(A, B, C, node_id="B")}
    assert await discovery.learn() == {"http://a", "http://b", "http://c"}
    assert discovery.requests == ["http://a", "http://b", "http://a"]  # the last one is to choose a cluster


@pytest.mark.parametrize("stale", [view(A, B, removed=True), view(), view(B, member("X", "http://x"))])
async def test_the_member_list_of_a_node_that_is_not_a_member_is_ignored(stale: bytes) -> None:
    discovery = Discovery("http://a", "http://b")
    discovery.responses = {"http://a": stale, "http://b": view(B, C, node_id="B")}
    assert await discovery.learn() == {"http://a", "http://b", "http://c"}


async def test_refreshes_after_failures_are_rate_limited() -> None:
    discovery = Discovery("http://a")
    discovery.responses["http://a"] = view(A)
    await discovery.learn()
    for _ in range(5):
        discovery.members.refresh_soon()
        await discovery.members.wait_for_refresh()
    assert len(discovery.requests) == 1
    discovery.clock.advance(MIN_REFRESH_MS)
    discovery.members.refresh_soon()
    discovery.members.refresh_soon()
    await discovery.members.wait_for_refresh()
    assert len(discovery.requests) == 2


async def test_no_request_is_sent_after_closing() -> None:
    discovery = Discovery("http://a")
    await discovery.members.close()
    discovery.members.refresh_if_due()
    discovery.members.refresh_soon()
    await discovery.members.wait_for_refresh()
    assert discovery.requests == []


@pytest.mark.parametrize("url", ["http://[::1]:4589", "https://board-1", "HTTP://127.0.0.1:80"])
def test_valid_node_urls_are_accepted(url: str) -> None:
    assert is_node_url(url)


def test_a_list_of_urls_gets_advice() -> None:
    with pytest.raises(ConfigError, match=r"connect\(\*urls\), not a list"):
        shoal.connect(["http://127.0.0.1:1"])


async def test_a_loopback_url_from_a_remote_node_is_ignored() -> None:
    """Otherwise the client would send its token to whatever process listens on that port of its own machine."""
    members = view(member("A", "http://board-1:1"), member("B", "http://127.0.0.1:1"))
    far, near = Discovery("http://board-1:1"), Discovery("http://localhost:1")
    far.responses["http://board-1:1"] = near.responses["http://localhost:1"] = members
    assert await far.learn() == {"http://board-1:1"}
    assert "http://127.0.0.1:1" in await near.learn()
