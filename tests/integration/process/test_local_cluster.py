"""Tests for how `shoal up --nodes N` starts node processes and assigns their ports and directories."""

from __future__ import annotations

import asyncio
import os
from itertools import chain, count

import aiohttp
import psutil
import pytest

from shoal.errors import ConfigError
from shoal.security.identity import load_identity
from shoal_host.commands.start.up_cluster import run_keys
from shoal_host.local import cluster_layout
from shoal_host.local.cluster import LocalCluster
from shoal_host.local.cluster_layout import (
    Place,
    cluster_options,
    count_nodes,
    free_ports,
    issue_identities,
    places_in,
    shoald_options,
)
from shoal_host.local.node import ProcessExited
from tests.support.fixtures.cli import run

TIMEOUT_S = 40


def standalone_options(place, _places) -> list[str]:
    """The options of a standalone node."""
    return ["--node-id", place.node_id]


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("SHOAL_STORAGE_RESERVE_BYTES", "0")
    places = [
        Place(f"n{number}", f"127.0.0.1:{port}", "127.0.0.1:1", tmp_path / f"n{number}")
        for number, port in enumerate(free_ports(2), 1)
    ]
    made = LocalCluster(places, lambda _line: None, standalone_options)
    await made.start()
    yield made
    pids = [node.child.process.pid for node in made.nodes.values()]
    await asyncio.wait_for(made.stop(), TIMEOUT_S)
    assert not any(psutil.pid_exists(pid) for pid in pids)


async def responds(cluster, number) -> bool:
    timeout = aiohttp.ClientTimeout(total=2)
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout) as session,
            session.get(f"{cluster.nodes[number].url}/livez") as response,
        ):
            return response.status == 200
    except (aiohttp.ClientError, TimeoutError):
        return False


@pytest.mark.slow
async def test_keys_kill_and_start_and_pause_and_continue(cluster) -> None:
    assert [cluster.nodes[number].node_id for number in (0, 1)] == ["n1", "n2"]
    assert await responds(cluster, 0)
    assert await responds(cluster, 1)
    assert "n2 was killed and stays down" in await run_keys(cluster, "k2\n")
    assert not await responds(cluster, 1)
    assert await responds(cluster, 0)
    assert "n2 is down" in await run_keys(cluster, "p2")
    assert "n2 is back" in await run_keys(cluster, "s2")
    assert await responds(cluster, 1)
    assert "n2 is already running" in await run_keys(cluster, "s2")
    assert "n1 is paused" in await run_keys(cluster, "p1")
    await asyncio.to_thread(  # until it is stopped
        os.waitid, os.P_PID, cluster.nodes[0].child.process.pid, os.WSTOPPED | os.WNOWAIT
    )
    assert "n1 continues" in await run_keys(cluster, "c1")
    assert await responds(cluster, 0)
    for nonsense in ("", "k", "k3", "x1", "k0", "kill 1"):
        assert "a node from 1 to 2" in await run_keys(cluster, nonsense)
    await run_keys(cluster, "p1")  # Leave n1 paused, to check that teardown can stop a paused node.


@pytest.mark.slow
async def test_a_node_that_exits_stays_down_and_is_reported(cluster, capsys) -> None:
    node = cluster.nodes[0]
    os.kill(node.child.process.pid, 9)
    await asyncio.wait_for(cluster._watching[0], TIMEOUT_S)
    logged = capsys.readouterr().err
    assert "n1 was ended by signal 9" in logged
    assert "the other nodes continue" in logged
    assert await responds(cluster, 1)
    assert "n1 is back" in await run_keys(cluster, "s1")


@pytest.mark.slow
async def test_all_nodes_are_stopped_if_one_cannot_start(tmp_path) -> None:
    ports = free_ports(2)
    places = [Place(f"n{n}", f"127.0.0.1:{port}", "", tmp_path / f"n{n}") for n, port in enumerate(ports, 1)]

    def options(place, places):
        return ["--mode", "nonsense"] if place.node_id == "n2" else standalone_options(place, places)

    cluster = LocalCluster(places, lambda _line: None, options)
    with pytest.raises(ProcessExited, match="n2 ended with exit code 2"):
        await cluster.start()
    await cluster.stop()
    me = psutil.Process()
    assert [
        child for child in me.children(recursive=True) if str(tmp_path) in " ".join(child.cmdline())
    ] == []


def test_nodes_get_the_same_ports_and_directories_each_time(tmp_path) -> None:
    first, second, third = places_in(tmp_path, "127.0.0.1:4589", 3)
    assert (first.node_id, first.listen, first.peer_listen) == ("n1", "127.0.0.1:4589", "127.0.0.1:4689")
    assert (third.listen, third.peer_listen) == ("127.0.0.1:4591", "127.0.0.1:4691")
    assert second.data_dir == tmp_path / "n2"
    assert second.url == "http://127.0.0.1:4590"
    assert places_in(tmp_path, "[::1]:4589", 2)[1].listen == "[::1]:4590"
    with pytest.raises(ConfigError, match="65432"):
        places_in(tmp_path, "127.0.0.1:65433", 3)


def test_cluster_nodes_get_the_others_as_seeds_and_a_single_node_gets_none(tmp_path) -> None:
    places = places_in(tmp_path, "127.0.0.1:4589", 3)
    options = cluster_options(places[1], places)
    seeds = [options[n + 1] for n, option in enumerate(options) if option == "--seed"]
    assert seeds == ["127.0.0.1:4689", "127.0.0.1:4691"]
    assert options[options.index("--bootstrap-expect") + 1] == "3"
    assert options[options.index("--tls-dir") + 1] == str(places[1].tls_dir)
    assert shoald_options(places[0], places[:1]) == [
        *("--data-dir", str(tmp_path / "n1"), "--listen", "127.0.0.1:4589", "--node-id", "n1")
    ]


def test_identities_are_created_once_for_all_nodes(tmp_path) -> None:
    ids = ["n1", "n2", "n3"]
    made = issue_identities(tmp_path / "tls", ids)
    identities = [load_identity(made[node_id]) for node_id in ids]
    assert [identity.node_id for identity in identities] == ids
    assert len({identity.cluster_id for identity in identities}) == 1
    assert issue_identities(tmp_path / "tls", ids) == made
    assert load_identity(made["n1"]).key_hash == identities[0].key_hash
    assert count_nodes(tmp_path) == 3
    with pytest.raises(ConfigError, match="certificates for 3 nodes"):
        issue_identities(tmp_path / "tls", [*ids, "n4"])
    assert list((tmp_path / "tls").glob("**/*ca*key*")) == []


def test_identities_that_cannot_be_written_name_the_directory_and_the_option(tmp_path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(
        ConfigError, match=f"^--data-dir: {tmp_path}/file/below cannot be used: Not a directory"
    ):
        issue_identities(tmp_path / "file" / "below" / "tls", ["n1"])


def test_up_does_not_mix_a_single_node_and_a_cluster(tmp_path) -> None:
    issue_identities(tmp_path / "three" / "tls", ["n1", "n2", "n3"])
    result = run("up", "--data-dir", str(tmp_path / "three"))
    assert result.exit_code == 2
    assert "use --nodes 3" in result.stderr
    (tmp_path / "one" / "db").mkdir(parents=True)
    result = run("up", "--nodes", "3", "--data-dir", str(tmp_path / "one"))
    assert result.exit_code == 2
    assert "holds a single node" in result.stderr
    assert not (tmp_path / "one" / "tls").exists()


async def test_a_chosen_port_is_not_chosen_again_and_a_server_can_use_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (port,) = free_ports(1)
    offsets = chain([port - cluster_layout._PORTS.start], count())
    monkeypatch.setattr(cluster_layout.secrets, "randbelow", lambda _: next(offsets))
    assert free_ports(1) != [port]
    async with await asyncio.start_server(lambda *_: None, "127.0.0.1", port) as server:
        assert server.is_serving()
