"""`shoal cluster` and `shoal doctor` against fake and real clusters, over HTTP."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from shoal import __version__
from shoal.errors import NoLeader, NotFound, OutcomeUnknown, Unavailable
from shoal.http import Connections, Service
from shoal.model.machine.feature_levels import CHANGES, LATEST_LEVEL
from shoal.security.certificates import make_ca
from shoal.security.identity import issue
from shoal.security.tokens import TokenFile
from shoal.testing.clock import FakeClock
from shoal_host.admin import cluster_client
from shoal_host.group import main
from tests.support.fakes.memory_node import MemoryFeatureLevel, MemoryNode
from tests.support.fixtures.cluster import InProcessCluster, in_process_cluster, voters
from tests.support.fixtures.http_node import configured, running_node
from tests.support.waiting import equal_to, eventually


async def shoal(*arguments: str, code: int = 0, stdin: str | None = None) -> Result:
    """Runs `shoal` in a thread, while the nodes respond on the event loop."""
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments, input=stdin, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


class FakeCluster:
    """A fake cluster that records membership changes. Each error in `refusals` makes one change fail."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.seen: dict[str, Any] = {
            "cluster_id": "reef",
            "node_id": name,
            "role": "leader",
            "leader": name,
            "term": 3,
            "commit_index": 9,
            "applied_index": 9,
            "last_index": 9,
            "last_term": 3,
            "members": [],
            "quorum": {"size": 1, "alive": 1, "margin": 0},
            "met": [],
            "disk_full": False,
            "removed": False,
            "status": "",
        }
        self.refusals: list[Exception] = []
        self.changes: list[tuple[Any, ...]] = []
        self.trouble: Unavailable | None = None
        self.level = MemoryFeatureLevel()
        self.lag_ms = 0
        self.peer_port = None

    @property
    def members(self) -> FakeCluster:
        return self

    def has(self, *names: str, url: str) -> None:
        """Sets the members. The first one is the leader."""
        self.seen["members"] = [
            {
                "id": each,
                "url": url,
                "role": "follower" if number else "leader",
                "match_index": 9,
                "lag": 0,
                "alive": True,
                "addresses": [],
            }
            for number, each in enumerate(names)
        ]

    def view(self) -> dict[str, Any]:
        return self.seen

    def why_unavailable(self) -> Unavailable | None:
        return self.trouble

    def stats(self) -> dict[str, float]:
        return {}

    def _note(self, *change: Any) -> None:
        if self.refusals:
            raise self.refusals.pop(0)
        self.changes.append(change)

    async def add(self, node_id: str | None, address: str | None = None, role: str = "voter") -> str:
        self._note("add", node_id, address, role)
        return node_id or "met"

    async def remove(self, node_id: str) -> None:
        self._note("remove", node_id)

    async def promote(self, node_id: str) -> None:
        self._note("promote", node_id)

    async def transfer(self, target: str | None) -> str:
        self._note("transfer", target)
        return target or "best"

    async def recover(self, node_id: str, cluster_id: str) -> None:
        self._note("recover", node_id, cluster_id)


@asynccontextmanager
async def served(tmp_path: Path, *fakes: FakeCluster) -> AsyncIterator[list[str]]:
    """Serves the fake clusters and yields their URLs."""
    async with AsyncExitStack() as stack:
        urls = []
        for fake in fakes:
            place = tmp_path / fake.name
            place.mkdir()
            node = MemoryNode(FakeClock())
            node.feature_level = fake.level
            service = Service(node, configured(place), TokenFile(place), now_ms=lambda: 0, cluster=fake)
            connections = Connections(service.handle, limit=9, header_timeout_s=9)
            server = await asyncio.get_running_loop().create_server(connections, "127.0.0.1", 0)
            stack.push_async_callback(connections.drain, 1)
            stack.callback(server.close)
            urls.append("http://127.0.0.1:%d" % server.sockets[0].getsockname()[1])
        yield urls


async def test_status_shows_members_quorum_and_findings(tmp_path: Path) -> None:
    one = FakeCluster("n1")
    async with served(tmp_path, one) as (url,):
        one.has("n1", "n2", url=url)
        one.seen["quorum"] = {"size": 2, "alive": 2, "margin": 0}
        lines = (await shoal("cluster", "status", "--url", url)).stdout.splitlines()
        assert lines[0].split("\t") == ["id", "role", "url", "alive", "lag", "version", "latest_level"]
        assert lines[1].split("\t") == ["n1", "leader", url, "yes", "0", __version__, str(LATEST_LEVEL)]
        assert lines[3] == "cluster reef, leader n1, term 3; quorum: 2 needed, 2 alive, none may fail"
        assert lines[4].startswith("warning: no node may fail now")
        document = json.loads((await shoal("cluster", "status", "--url", url, "--json")).stdout)
        assert (document["ok"], document["cluster"]["node_id"]) == (True, "n1")
        assert document["findings"][0]["do"].startswith("add a node")


async def test_status_asks_the_members_and_sees_two_leaders(tmp_path: Path) -> None:
    one, two = FakeCluster("n1"), FakeCluster("n2")
    async with served(tmp_path, one, two) as (url, other):
        one.has("n1", "n2", url=other)
        two.has("n2", url=other)
        two.seen["term"] = 7
        result = await shoal("cluster", "status", "--url", url, code=5)
        assert "error: split brain: n1 leads in term 3 and n2 leads in term 7" in result.stdout


async def test_status_reports_an_unreachable_node() -> None:
    result = await shoal("cluster", "status", "--url", "http://127.0.0.1:9", code=5)
    assert "no response from http://127.0.0.1:9" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "change"),
    [
        (("add", "n4"), ("add", "n4", None, "voter")),
        (("add", "10.0.0.4:4590", "--role", "witness"), ("add", None, "10.0.0.4:4590", "witness")),
        (("remove", "n2"), ("remove", "n2")),
        (("promote", "n2"), ("promote", "n2")),
        (("transfer-leader",), ("transfer", None)),
        (("transfer-leader", "n2"), ("transfer", "n2")),
    ],
)
async def test_changes_are_sent_as_they_were_typed(
    tmp_path: Path, arguments: tuple[str, ...], change: tuple[Any, ...]
) -> None:
    one = FakeCluster("n1")
    async with served(tmp_path, one) as (url,):
        result = await shoal("cluster", *arguments, "--url", url)
        assert one.changes == [change]
        assert result.stdout
        document = json.loads((await shoal("cluster", *arguments, "--url", url, "--json")).stdout)
        assert document["node_id"] == "n1"


@pytest.mark.parametrize(("role", "text"), [("learner", "shoal cluster promote"), ("voter", "it votes when")])
async def test_add_explains_when_the_new_member_votes(tmp_path: Path, role: str, text: str) -> None:
    async with served(tmp_path, FakeCluster("n1")) as (url,):
        result = await shoal("cluster", "add", "n3", "--role", role, "--url", url)
        assert text in result.stdout


async def test_add_names_each_other_member_that_is_down(tmp_path: Path) -> None:
    one = FakeCluster("n1")
    async with served(tmp_path, one) as (url,):
        one.has("n1", "n2", "n3", "n4", "n5", url=url)
        assert "is down" not in (await shoal("cluster", "add", "n5", "--url", url)).stderr
        for member in one.seen["members"][2:]:
            member["alive"] = False
        for member in one.seen["members"][3:]:
            member["role"] = "learner"
        for added in (("n5",), ("n5.local:4590", "--json")):
            said = (await shoal("cluster", "add", *added, "--url", url)).stderr
            voter, learner = (line for line in said.splitlines() if "is down" in line)
            assert "`shoal cluster remove n3`" in voter
            assert "`shoal cluster remove n4`" in learner
            assert ("quorum" in voter, "quorum" in learner) == (True, False)


async def test_the_next_url_is_tried_when_one_is_unreachable(tmp_path: Path) -> None:
    one = FakeCluster("n1")
    async with served(tmp_path, one) as (url,):
        await shoal("cluster", "remove", "n3", "--url", "http://127.0.0.1:9", "--url", url)
        assert one.changes == [("remove", "n3")]


async def test_a_temporarily_refused_change_is_retried(tmp_path: Path) -> None:
    one = FakeCluster("n1")
    async with served(tmp_path, one) as (url,):
        one.refusals = [Unavailable("another change is under way"), NoLeader("nobody")]
        await shoal("cluster", "promote", "n3", "--url", url)
        assert one.changes == [("promote", "n3")]
        one.refusals = [NotFound("board 'n9' was not met")]
        result = await shoal("cluster", "add", "n9", "--url", url, code=4)
        assert "was not met" in result.stderr


async def test_a_change_with_a_lost_response_is_checked_against_the_members(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a membership change gets no response, the CLI reads the member list to see whether it took effect.

    A response can be lost because a leader that removes itself may stop before it responds.
    """
    monkeypatch.setattr(cluster_client, "POLL_S", 0)
    one = FakeCluster("n1")
    async with served(tmp_path, one) as (url,):
        one.has("n1", "n2", url=url)
        one.refusals = [OutcomeUnknown("it leads no more")]
        said = (await shoal("cluster", "remove", "n3", "--url", url)).stderr
        assert "stop n3 if it still runs" in said
        assert "if n3 made the backups" in said
        one.refusals = [OutcomeUnknown("it leads no more")]
        result = await shoal("cluster", "remove", "n2", "--url", url, code=5)
        assert "it leads no more" in result.stderr
        assert one.changes == []


async def test_recovery_requires_typing_the_names(tmp_path: Path) -> None:
    one, two = FakeCluster("n1"), FakeCluster("n2")
    async with served(tmp_path, one, two) as (url, other):
        one.has("n1", "n2", "n3", url=other)
        two.seen["last_index"] = 12
        for given in ((), ("--confirm", "n1@reef")):
            stopped = await shoal("cluster", "recover", "--url", url, *given, stdin="n1@reef\n", code=2)
            assert "STOP: n2 has newer entries than n1" in stopped.stderr
        two.seen["last_index"] = 9
        result = await shoal("cluster", "recover", "--url", url, stdin="n1\n", code=2)
        assert "n1 of reef has entry 9 of term 3" in result.stderr
        assert "must never run again with their data: n2, n3" in result.stderr
        assert one.changes == []
        await shoal("cluster", "recover", "--url", url, "--confirm", "n2@reef", code=2)
        nobody = await shoal("cluster", "recover", "--url", url, stdin="", code=2)
        assert "in a script, pass --confirm n1@reef" in nobody.stderr
        nobody = await shoal("cluster", "recover", "--url", url, "--json", stdin="", code=2)
        assert "in a script, pass --confirm n1@reef" in json.loads(nobody.stderr)["error"]["detail"]
        assert one.changes == []
        await shoal("cluster", "recover", "--url", url, stdin="n1@reef\n")
        await shoal("cluster", "recover", "--url", url, "--confirm", "n1@reef", "--json")
        assert one.changes == [("recover", "n1", "reef")] * 2
        await shoal("cluster", "recover", "--url", url, "--url", other, code=2)


async def test_confirming_a_feature_level_lists_the_changes_and_asks_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(CHANGES, LATEST_LEVEL, ("events get a new field",))
    one = FakeCluster("n1")
    async with served(tmp_path, one) as (url,):
        confirm = ("cluster", "confirm", "--url", url)
        assert "nothing to confirm" in (await shoal(*confirm)).stdout
        one.level.confirmed = 1
        one.level.waits_for = ["n2 runs a release that understands levels up to 1"]
        assert "not yet: n2 runs a release" in (await shoal(*confirm, code=5)).stderr
        one.level.waits_for = []
        for typed in ("n\n", ""):
            refused = await shoal(*confirm, stdin=typed, code=2)
            assert "- events get a new field" in refused.stderr
            assert "can then no longer open the data" in refused.stderr
            assert "in a script, pass --yes" in refused.stderr
        assert one.level.confirmed == 1
        assert (
            f"the data is at feature level {LATEST_LEVEL} now" in (await shoal(*confirm, stdin="y\n")).stdout
        )
        assert one.level.confirmed == LATEST_LEVEL
        one.level.confirmed = 1
        document = json.loads((await shoal(*confirm, "--yes", "--json")).stdout)
        assert document == {"confirmed": LATEST_LEVEL, "latest": LATEST_LEVEL, "changes": [], "waits_for": []}


async def test_doctor_names_the_step_that_fails(tmp_path: Path) -> None:
    one = FakeCluster("n1")
    async with served(tmp_path, one) as (url,):
        one.has("n1", url=url)
        document = json.loads((await shoal("doctor", "--url", url, "--json")).stdout)
        assert document["ok"]
        steps = {row["step"]: row["result"] for row in document["steps"]}
        assert {f"address {url}", "token", "disk", "time", "ready", "quorum"} <= set(steps)
        seen = {row["step"]: row["what"] for row in document["steps"]}
        assert seen["acceleration"].startswith("native: crypto, archive, hash")
        one.trouble = Unavailable("this board is catching up")
        result = await shoal("doctor", "--url", url, code=1)
        assert "ready\tFAILS\tthis board is catching up" in result.stdout
        one.seen |= {"members": [], "status": "1 of 3 boards are known"}
        results = [
            await shoal(*tool, "--url", url, code=code)
            for *tool, code in (("doctor", 1), ("cluster", "status", 5))
        ]
        assert not any(text in each.output for text in ("shoal doctor", "cluster status") for each in results)
    result = await shoal("doctor", "--url", url, code=1)
    assert f"address {url}\tFAILS" in result.stdout


async def test_a_single_node_is_a_cluster_of_one(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        view = (await node.call("GET", "/v1/cluster")).json
        assert (view["role"], view["leader"]) == ("leader", view["node_id"])
        assert view["quorum"] == {"size": 1, "alive": 1, "margin": 0}
        assert [member["role"] for member in view["members"]] == ["leader"]
        refused = await node.call("POST", "/v1/cluster/join", {"node_id": "n2"})
        assert (refused.status, refused.code) == (400, "invalid-request")
        assert "mode = cluster" in refused.json["detail"]
        assert (await shoal("cluster", "status", "--url", node.url)).exit_code == 0


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path / "reef", monkeypatch) as made:
        yield made


@pytest.mark.slow
async def test_doctor_checks_tls_connections_to_the_members_with_the_nodes_keys(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await cluster.grow(2)
    settings = tmp_path / "shoald.toml"

    def write(tls_dir: Path, seed: str = cluster.peer_address("n2")) -> None:
        settings.write_text(
            f'mode = "cluster"\ntls_dir = "{tls_dir}"\nseeds = ["{seed}"]\n'
            '[discovery]\nmethods = ["static"]\ninterval_ms = 100\n'
        )

    async def steps(code: int) -> dict[str, str]:
        asked = ("doctor", "--config", str(settings), "--url", leader.http.url, "--json")
        rows = json.loads((await shoal(*asked, code=code)).stdout)["steps"]
        return {row["step"]: row["result"] for row in rows} | {"do": " ".join(row["do"] for row in rows)}

    monkeypatch.setattr("shoal_host.commands.boards.doctor.LISTEN_MORE_S", 0)
    write(cluster.directory / "tls" / "n1")
    found = await steps(0)
    tls_steps = [f"TLS to {name} at {cluster.peer_address(name)}" for name in ("n1", "n2")]
    assert {found[step] for step in (*tls_steps, "keys", "configuration")} == {"ok"}
    write(cluster.directory / "tls" / "n1", leader.http.url.removeprefix("http://"))
    assert f"write {cluster.peer_address('n1')}" in (await steps(1))["do"]
    await cluster.stop("n2")
    assert (await steps(1))[tls_steps[1]] == "FAILS"
    foreign = tmp_path / "foreign"
    foreign.mkdir()
    await asyncio.to_thread(issue, make_ca("reed"), "n1", foreign)
    write(foreign)
    assert (await steps(1))[tls_steps[0]] == "FAILS"
    write(tmp_path / "nowhere")
    assert (await steps(1))["keys"] == "FAILS"


def happened(event: dict[str, Any]) -> str:
    """Return the time at which an event occurred, given the event as JSON."""
    return str(event.get("clock_time", event["timestamp"]))


@pytest.mark.slow
async def test_a_node_with_data_is_adopted(cluster: InProcessCluster, tmp_path: Path) -> None:
    """The node's data is copied unchanged to the cluster, its data directory is moved, and the node joins."""
    long = b"0.1234567890123456789"
    alone = tmp_path / "alone"
    async with running_node(alone) as node:
        await node.append("s", *range(3))
        event = b'{"event_type": "t", "data": {"a": %b}, "tags": ["x"], "metadata": {"m": %b}}' % (long, long)
        await node.call("POST", "/v1/streams/s", b"[%b]" % event)
        await node.append("b", {"event_type": "t", "data_base64": "AP8=", "data_content_type": "image/x"})
        await node.call("PUT", "/v1/streams/s/snapshots/2", b'{"data": {"sum": %b}}' % long)
        assert (await node.call("PUT", "/v1/stores/other")).status == 201
        await node.call("POST", "/v1/stores/other/streams/o", [{"event_type": "t", "data": 1}])
        before = (await node.call("GET", "/v1/streams/s")).json["events"]
    leader = await cluster.grow(1)
    address = cluster.peer_address("n2")
    asked = asyncio.create_task(
        shoal("cluster", "add", address, "--adopt", str(alone), "--url", leader.http.url, "--json")
    )
    await eventually(lambda: not alone.exists() or asked.done())
    await cluster.start("n2")
    adopted = json.loads((await asked).stdout)["adopted"]
    assert (adopted["streams"], adopted["events"], adopted["snapshots"]) == (3, 6, 1)
    assert Path(adopted["moved_to"]).name == "alone.adopted-1"
    await eventually(lambda: voters(leader), equal_to(2))
    after = (await leader.http.call("GET", "/v1/streams/s")).json["events"]
    kept = ("version", "event_id", "event_type", "data", "metadata", "tags")
    assert [{key: event[key] for key in kept} for event in after] == [
        {key: event[key] for key in kept} for event in before
    ]
    assert [happened(event) for event in after] == [happened(event) for event in before]
    assert (await leader.http.call("GET", "/v1/streams/s/3")).body.count(long) == 2
    assert long in (await leader.http.call("GET", "/v1/streams/s/snapshots/2")).body
    assert len((await leader.http.call("GET", "/v1/stores/other/streams/o")).json["events"]) == 1


@pytest.mark.slow
async def test_adoption_shifts_a_stream_that_the_cluster_has_deleted_but_brings_back_none_of_its_events(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal_host.commands.boards.cluster.ADOPTED_WAIT_S", 0.1)
    alone = tmp_path / "alone"
    same = {"event_type": "t", "data": 1, "event_id": "same"}
    async with running_node(alone) as node:
        await node.call("PUT", "/v1/streams/early/snapshots/1", {"data": {"n": "saved before its event"}})
        for stream in ("s", "early"):
            await node.append(stream, *({"event_type": "t", "data": {"n": {"$sum": 1}}} for _ in range(4)))
        await node.call("PUT", "/v1/streams/s/snapshots/1", {"data": {"n": {"$sum": 2}}})
        await shoal("scavenge", "s", "--keep-versions", "2", "--yes", "--url", node.url)
        await node.append("u", same)
    leader = await cluster.grow(1)
    for stream, events in (("s", range(3)), ("u", [same])):
        await leader.http.append(stream, *events)
        await leader.http.call("DELETE", f"/v1/streams/{stream}")
    asked = ("cluster", "add", "n2", "--adopt", str(alone), "--url", leader.http.url)
    assert "main/u. Nothing was written" in (await shoal(*asked, code=3)).stderr
    assert (await leader.http.call("GET", "/v1/streams")).json["streams"] == []
    async with running_node(alone) as node:
        await node.call("DELETE", "/v1/streams/u")
    # The first try stands for an adoption that is interrupted at its very end.
    for moved in (False, True):
        with monkeypatch.context() as patch:
            if not moved:
                patch.setattr("shoal_host.admin.adopt._move_aside", lambda directory: directory)
            said = (await shoal(*asked, code=4)).stderr
        assert ("before you rely on it: main/s\n" in said, "no tombstones" in said) == (True, True)
        assert (await leader.http.call("GET", "/v1/streams/s")).json["begins_at"] == 4
        for stream in ("s", "early"):
            assert (await leader.http.call("GET", f"/v1/streams/{stream}/aggregate")).json["state"] == {
                "n": 4
            }
    assert (await leader.http.call("GET", "/v1/streams/early/snapshots/1")).status == 200


@pytest.mark.slow
async def test_the_current_directory_is_adopted(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal_host.commands.boards.cluster.ADOPTED_WAIT_S", 0.1)
    async with running_node(tmp_path / "alone") as node:
        await node.append("s", 1)
    leader = await cluster.grow(1)
    monkeypatch.chdir(tmp_path / "alone")
    result = await shoal("cluster", "add", "n2", "--adopt", ".", "--url", leader.http.url, code=4)
    assert f"was moved to {tmp_path / 'alone.adopted-1'}" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first_kept", "code", "message"),
    [(2, 4, "of stream 's' before version 2"), (4, 2, "cannot tell whether this node's events are the same")],
)
async def test_adoption_compares_only_the_events_that_the_cluster_has_kept(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, first_kept, code, message
) -> None:
    monkeypatch.setattr("shoal_host.commands.boards.cluster.ADOPTED_WAIT_S", 0.1)
    alone = tmp_path / "alone"
    events = [{"event_type": "t", "data": n, "event_id": f"e-{n}"} for n in range(5)]
    async with running_node(alone) as node:
        await node.append("s", *events[:3])
    leader = await cluster.grow(1)
    await leader.http.append("s", *events)
    url = ("--url", leader.http.url)
    await shoal("scavenge", "s", "--before-version", str(first_kept), "--no-snapshot", "--yes", *url)
    result = await shoal("cluster", "add", "n2", "--adopt", str(alone), *url, code=code)
    assert message in result.stderr
    assert alone.exists() == (first_kept == 4)


@pytest.mark.slow
async def test_streams_that_conflict_with_the_cluster_are_not_adopted(
    cluster: InProcessCluster, tmp_path: Path
) -> None:
    alone = tmp_path / "alone"
    async with running_node(alone) as node:
        await node.append("a", 1)
        for stream in ("s", "t"):
            await node.append(stream, {"event_type": "t", "data": 1, "event_id": f"same-{stream}"})
            await node.append(stream, 2)
        await node.append("u", 1)
        await node.call("PUT", "/v1/stores/other")
        await node.call("POST", "/v1/stores/other/streams/o", [{"event_type": "t", "data": 1}])
    leader = await cluster.grow(1)
    await leader.http.append("s", 2)
    await leader.http.append("t", {"event_type": "t", "data": 1, "event_id": "same-t"}, 3)
    await leader.http.append("u", 1)
    await leader.http.call("DELETE", "/v1/streams/u?tombstone=true")
    await leader.http.call("PUT", "/v1/stores/other")
    await leader.http.call("POST", "/v1/stores/other/streams/o", [{"event_type": "t", "data": 1}])
    result = await shoal("cluster", "add", "n2", "--adopt", str(alone), "--url", leader.http.url, code=3)
    assert "4 streams with different events: main/s, main/t, main/u, other/o. Nothing" in result.stderr
    assert alone.exists()
    assert (await leader.http.call("GET", "/v1/streams/a")).status == 404


@pytest.mark.slow
async def test_an_interrupted_adoption_resumes_even_if_the_cluster_has_newer_events(
    cluster: InProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`cluster add --adopt` must not overwrite a stream snapshot that the cluster has at the same version."""
    monkeypatch.setattr("shoal_host.commands.boards.cluster.ADOPTED_WAIT_S", 0.1)
    alone = tmp_path / "alone"
    events = [{"event_type": "t", "data": n, "event_id": f"e-{n}"} for n in range(3)]
    async with running_node(alone) as node:
        for stream in ("begun", "done"):
            await node.append(stream, *events)
        for version in (0, 1):
            await node.call("PUT", f"/v1/streams/done/snapshots/{version}", {"data": "old"})
    leader = await cluster.grow(1)
    await leader.http.append("begun", events[0])
    await leader.http.append("done", *events, 3)
    await leader.http.call("PUT", "/v1/streams/done/snapshots/1", {"data": "new"})
    asked = ("cluster", "add", "n2", "--adopt", str(alone), "--url", leader.http.url)
    result = await shoal(*asked, code=4)
    assert "6 events of 2 streams are in the cluster" in result.stderr
    assert "n2 was not discovered in 0.1 s: start it, then shoal cluster add n2" in result.stderr
    assert not alone.exists()
    for stream, count in (("begun", 3), ("done", 4)):
        found = (await leader.http.call("GET", f"/v1/streams/{stream}")).json["events"]
        assert [event["data"] for event in found] == list(range(count))
    kept = [(await leader.http.call("GET", f"/v1/streams/done/snapshots/{n}")).json["data"] for n in (0, 1)]
    assert kept == ["old", "new"]


@pytest.mark.slow
async def test_data_of_a_removed_node_is_adopted_but_not_that_of_a_stopped_member(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal_host.commands.boards.cluster.ADOPTED_WAIT_S", 0.1)
    leader = await cluster.grow(3)
    await leader.http.append("s", 1)
    for node_id in cluster.up:
        await cluster.ready(node_id)
    await eventually(lambda: all(each.node.node.store("main").head == 1 for each in cluster.up.values()))
    data_dir = cluster.directory / "n3"
    await cluster.stop("n3")
    asked = ("cluster", "add", "n3", "--adopt", str(data_dir), "--url", leader.http.url)
    result = await shoal(*asked, code=2)
    assert "the data of n3, a member of reef that is down" in result.stderr
    await leader.change("leave", node_id="n3")
    await leader.http.append("s", 2)
    result = await shoal(*asked, code=4)
    assert "1 events of 1 streams are in the cluster" in result.stderr
    assert not data_dir.exists()
    found = (await leader.http.call("GET", "/v1/streams/s")).json["events"]
    assert [event["data"] for event in found] == [1, 2]


async def test_a_transfer_with_an_unknown_outcome_is_not_sent_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The target may have taken over late, and would then hand the leadership back."""
    monkeypatch.setattr(cluster_client, "POLL_S", 0)
    one = FakeCluster("n1")
    async with served(tmp_path, one) as (url,):
        one.refusals = [Unavailable("n2 did not take over in time", outcome="unknown")]
        failed = await asyncio.to_thread(
            CliRunner().invoke, main, ("cluster", "transfer-leader", "--url", url)
        )
        assert one.changes == []
        assert failed.exit_code != 0
        assert "did not take over in time" in failed.stderr
