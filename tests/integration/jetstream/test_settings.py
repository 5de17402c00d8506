"""Tests that a node refuses NATS streams and servers whose settings could lose log entries."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from shoal.errors import ConfigError, NotFound, Unavailable
from shoal.jetstream.durability import ServerChecks
from shoal.jetstream.requirements import bucket_settings, log_settings
from shoal.jetstream.streams import check_streams, ensure_streams, stream_state
from shoal_host.group import main
from shoal_host.local.cluster_layout import free_port
from tests.support.servers.nats import nats_servers, shared_nats
from tests.support.servers.nats_connection import connected
from tests.support.waiting import containing, eventually

WRONG = [
    ({"storage": "memory"}, 'storage is "memory" and must be "file"'),
    ({"retention": "interest"}, 'must be "limits"'),
    ({"retention": "workqueue"}, 'must be "limits"'),
    ({"discard": "old", "max_bytes": 10**6}, 'discard is "old" and must be "new"'),
    ({"max_age": 3600 * 10**9}, "max_age is 3600000000000 and must be 0"),
    ({"max_msgs": 9}, "max_msgs is 9 and must be -1"),
    ({"max_msgs_per_subject": 9}, "max_msgs_per_subject is 9 and must be -1"),
    ({"max_msg_size": 9}, "max_msg_size is 9 and must be -1"),
    ({"deny_delete": False}, "deny_delete is false and must be true"),
    ({"deny_purge": True}, "deny_purge is true and must be false"),
    ({"allow_rollup_hdrs": True}, "allow_rollup_hdrs is true and must be false"),
    ({"allow_msg_ttl": True}, "allow_msg_ttl is true and must be false"),
    ({"allow_msg_counter": True, "discard": "old"}, "allow_msg_counter is true and must be false"),
    ({"allow_msg_schedules": True, "discard": "old"}, "allow_msg_schedules is true and must be false"),
    ({"subject_transform": {"src": ">", "dest": "x.>"}, "republish": None}, "subject_transform is {"),
    ({"sources": [{"name": "other"}]}, "sources is ["),
    ({"mirror": {"name": "other"}, "subjects": None, "republish": None}, "mirror is {"),
    ({"no_ack": True}, "no_ack is true and must be false"),
    ({"persist_mode": "async"}, 'persist_mode is "async" and must be "default"'),
    ({"first_seq": 9}, "first_seq is 9 and must be 0"),
    ({"allow_direct": False}, "allow_direct is false and must be true"),
    ({"republish": None}, 'must be {"src": "shoal.'),
]


async def test_each_wrong_setting_of_the_log_is_refused_with_the_right_value() -> None:
    async with connected(shared_nats().urls) as connection:
        name = connection.names.stream
        for change, text in WRONG:
            made = await connection.api(f"STREAM.CREATE.{name}", log_settings(connection.names) | change)
            with pytest.raises(ConfigError) as caught:
                await ensure_streams(connection)
            assert text in str(caught.value)
            assert (await connection.api(f"STREAM.INFO.{name}"))["config"] == made["config"]
            await connection.api(f"STREAM.DELETE.{name}")


async def test_a_bucket_that_drops_old_copies_is_refused() -> None:
    async with connected(shared_nats().urls) as connection:
        settings = bucket_settings(connection.names) | {"max_age": 3600 * 10**9}
        await connection.api(f"STREAM.CREATE.{settings['name']}", settings)
        with pytest.raises(ConfigError, match=r"OBJ_.*max_age"):
            await ensure_streams(connection)


async def test_settings_that_lose_nothing_are_left_to_the_operator() -> None:
    async with connected(shared_nats().urls) as connection:
        harmless = {"max_bytes": 10**7, "compression": "s2", "description": "ours", "allow_atomic": True}
        name = connection.names.stream
        made = await connection.api(f"STREAM.CREATE.{name}", log_settings(connection.names) | harmless)
        assert (await ensure_streams(connection)).created == made["created"]


async def test_a_missing_log_is_not_created_unless_that_is_asked_for() -> None:
    async with connected(shared_nats().urls) as connection:
        for call in (
            ensure_streams(connection, create=False),
            check_streams(connection),
            stream_state(connection),
        ):
            with pytest.raises(NotFound):
                await call


@pytest.mark.slow
async def test_nodes_that_start_together_create_one_log_with_three_replicas(tmp_path: Path) -> None:
    with nats_servers(tmp_path, 3) as nats:
        monitors = [server.monitor_url for server in nats.servers]

        async def start(url: str, seen: int = 3) -> tuple[int, list[str]]:
            async with connected([url], cluster_id="one", monitor_urls=monitors[:seen]) as connection:
                replicas, checks = (await ensure_streams(connection)).replicas, ServerChecks(connection)
                await checks.start()
                return replicas, checks.warnings

        assert await asyncio.gather(*map(start, nats.urls)) == [(3, [])] * 3
        with pytest.raises(ConfigError, match="on s3,"):
            await start(nats.urls[0], 2)
        async with connected(nats.urls, cluster_id="thin", replicas=1) as connection:
            await ensure_streams(connection)
        async with connected(nats.urls, cluster_id="thin") as connection:
            with pytest.raises(ConfigError, match="num_replicas is 1 and must be 3"):
                await ensure_streams(connection)


async def test_more_replicas_than_servers_are_refused() -> None:
    async with connected(shared_nats().urls, replicas=3) as connection:
        with pytest.raises(ConfigError, match=r"nats\.replicas"):
            await ensure_streams(connection)


async def test_an_account_may_require_size_limits_and_a_domain(tmp_path: Path) -> None:
    accounts = """accounts {
        A { jetstream { max_bytes_required: true }, users: [{user: a, password: a}] }
        B { users: [{user: b, password: b}] }
    }"""
    with nats_servers(tmp_path, jetstream="domain: hub", settings=accounts) as nats:
        a, b = ([nats.urls[0].replace("//", f"//{user}:{user}@")] for user in "ab")
        for urls, text in ((a, "nats.stream_bytes"), (b, "Enable JetStream")):
            async with connected(urls) as connection:
                with pytest.raises(ConfigError, match=text):
                    await ensure_streams(connection)
        async with connected(a, stream_bytes=2**20, domain="hub", replicas=1) as connection:
            assert (await ensure_streams(connection)).replicas == 1
        async with connected(a, domain="other") as connection:
            with pytest.raises(Unavailable, match=r"nats\.domain"):
                await stream_state(connection, patience_s=0)


async def test_a_server_that_is_seen_not_to_sync_is_refused_whatever_is_declared(tmp_path: Path) -> None:
    with nats_servers(tmp_path, jetstream="") as nats:
        monitor = nats.servers[0].monitor_url
        async with connected(nats.urls, monitor_urls=monitor, sync_interval="always") as connection:
            await ensure_streams(connection)
            with pytest.raises(ConfigError, match="Set `sync_interval: always`"):
                await ServerChecks(connection).start()


async def test_a_setting_that_is_changed_later_is_a_warning_until_it_is_corrected() -> None:
    async with connected(shared_nats().urls, sync_interval="always") as connection:
        await ensure_streams(connection)
        checks, settings = ServerChecks(connection), log_settings(connection.names)
        running = asyncio.create_task(checks.run(0.01))
        await connection.api(f"STREAM.UPDATE.{settings['name']}", settings | {"max_msgs": 5})
        await eventually(lambda: str(checks.warnings), containing("max_msgs is 5"))
        await connection.api(f"STREAM.UPDATE.{settings['name']}", settings)
        await eventually(lambda: not checks.warnings)
        running.cancel()
        await asyncio.wait([running])


async def test_doctor_checks_nats_without_a_running_node() -> None:
    async def nats_step(**environ: str) -> tuple[str, str]:
        environ |= {
            "SHOAL_MODE": "jetstream",
            "SHOAL_NATS_SERVERS": url,
            "SHOAL_CLUSTER_ID": names.cluster_id,
        }
        arguments = ["doctor", "--json", "--url", f"http://127.0.0.1:{free_port()}"]
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments, env=environ)
        (step,) = (step for step in json.loads(result.stdout)["steps"] if step["step"] == "NATS")
        return step["result"], step["do"]

    url = shared_nats().urls[0]
    async with connected([url]) as connection:
        names = connection.names
        assert (await nats_step())[0] == "warning"
        with pytest.raises(NotFound):
            await stream_state(connection)
        await ensure_streams(connection)
        result, todo = await nats_step()
        assert (result, todo.startswith("Set `sync_interval: always`")) == ("FAILS", True)
        assert await nats_step(SHOAL_NATS_SYNC_INTERVAL="always") == ("ok", "")
        assert (await nats_step(SHOAL_NATS_REPLICAS="3"))[0] == "FAILS"
