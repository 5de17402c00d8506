"""Tests for logging in to real NATS servers and staying connected."""

from __future__ import annotations

import asyncio
import json
import logging
import re
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal.errors import ConfigError, Unavailable
from shoal.jetstream.credentials import UserKey
from shoal.jetstream.durability import ServerChecks, check_servers
from shoal.jetstream.streams import ensure_streams
from shoal_host.local.cluster_layout import free_port
from tests.support.servers.nats import nats_servers, shared_nats
from tests.support.servers.nats_connection import connected
from tests.support.servers.nats_credentials import Accounts, make_tls
from tests.support.waiting import containing, equal_to, eventually


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimpleNamespace]:
    """A server that requires TLS and a credentials file."""
    directory = tmp_path_factory.mktemp("secure")
    tls, accounts = make_tls(directory), Accounts(directory)
    with nats_servers(directory, settings=tls.settings + accounts.settings) as nats:
        yield SimpleNamespace(urls=[nats.urls[0].replace("nats:", "tls:")], ca=tls.ca_file, accounts=accounts)


@asynccontextmanager
async def fake_server(**greeting: object) -> AsyncIterator[tuple[str, asyncio.Future[bytes]]]:
    """A fake NATS server that sends only its INFO line.

    Yields its address, and a future for the first data that a client sends.
    """
    received = asyncio.get_running_loop().create_future()

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(
            b"INFO %s\r\n" % json.dumps({"version": "2.15.1", "host": "127.0.0.1"} | greeting).encode()
        )
        data = await reader.read(4096)
        writer.close()
        if not received.done():
            received.set_result(data)

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", received


async def refusal(urls: list[str], **nats: object) -> ConfigError:
    with pytest.raises(ConfigError) as caught:
        async with connected(urls, **nats) as connection:
            await ensure_streams(connection)
    return caught.value


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
async def test_a_credentials_file_logs_in_over_tls(secure: SimpleNamespace, line_end: str) -> None:
    file = secure.accounts.user()
    file.write_text(file.read_text(), newline=line_end)
    async with connected(secure.urls, ca_file=secure.ca, credentials_file=file) as connection:
        assert (await ensure_streams(connection)).last_seq == 0


async def test_each_mistake_in_logging_in_names_its_key(
    secure: SimpleNamespace, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    good = {"ca_file": secure.ca, "credentials_file": secure.accounts.user()}
    for key, value, text in [
        ("credentials_file", None, "does not accept this node"),
        ("credentials_file", Accounts(tmp_path).user(), "does not accept this node"),
        ("credentials_file", tmp_path / "missing", "cannot be read"),
        ("credentials_file", secure.ca, "no NKey seed"),
        ("ca_file", None, "is not trusted"),
        ("ca_file", good["credentials_file"], "no readable PEM"),
    ]:
        error = await refusal(secure.urls, **good | {key: value})
        assert (error.key, text in str(error)) == (f"nats.{key}", True), error
    other_name = [secure.urls[0].replace("127.0.0.1", "localhost")]
    assert "mismatch" in str(await refusal(other_name, **good))
    assert not caplog.text


@pytest.mark.parametrize(
    "denied", [{"pub": {"deny": ["$JS.API.STREAM.CREATE.*"]}}, {"sub": {"allow": ["_INBOX.>"]}}]
)
async def test_a_missing_permission_is_named(secure: SimpleNamespace, denied: dict[str, object]) -> None:
    error = await refusal(secure.urls, ca_file=secure.ca, credentials_file=secure.accounts.user(**denied))
    assert re.search(r'permissions violation .*"(\$js\.api\.stream\.create|shoal-inbox)\.', str(error))


async def test_a_denied_message_is_a_warning_and_a_denied_subscription_is_a_problem(
    secure: SimpleNamespace,
) -> None:
    file = secure.accounts.user(pub={"deny": ["shoal-beat.>"]}, sub={"deny": ["shoal-beat.>"]})
    async with connected(secure.urls, ca_file=secure.ca, credentials_file=file) as connection:
        await connection.client.publish(connection.names.beat)
        await eventually(lambda: connection.names.beat in str(ServerChecks(connection).warnings))
        assert connection.problem is None
        await connection.client.subscribe(connection.names.beat)
        await eventually(lambda: connection.names.beat in (connection.problem or ""))


async def test_a_denied_subscription_works_once_the_permission_is_given(secure: SimpleNamespace) -> None:
    file = secure.accounts.user(sub={"deny": ["shoal-beat.>"]})
    async with connected(secure.urls, ca_file=secure.ca, credentials_file=file) as connection:
        subscription = await connection.client.subscribe(connection.names.beat)
        await eventually(lambda: connection.problem)
        assert secure.accounts.user() == file
        running = asyncio.create_task(ServerChecks(connection).run(0.01))
        await eventually(lambda: not connection.problem)
        running.cancel()
        await asyncio.wait([running])
        await connection.client.publish(connection.names.beat, b"heard")
        assert (await subscription.next_msg(20)).data == b"heard"


async def test_the_system_account_shows_the_sync_setting(secure: SimpleNamespace) -> None:
    login = {"ca_file": secure.ca, "credentials_file": secure.accounts.user()}
    for system in (True, False):
        file = secure.accounts.user(
            "system",
            system=system,
            pub={"allow": ["$SYS.REQ.SERVER.PING.VARZ"]},
            sub={"allow": ["shoal-inbox.>"]},
        )
        async with connected(secure.urls, system_credentials_file=file, **login) as connection:
            await ensure_streams(connection)
            if system:
                assert await check_servers(connection) == []
            else:
                with pytest.raises(Unavailable, match=r"does not respond to nats\.system_credentials_file"):
                    await check_servers(connection)


@pytest.mark.parametrize(
    ("authorization", "login"),
    [('user: me, password: "hunter2,@/"', "me:hunter2%2C%40%2F"), ('token: "hunter2"', "hunter2")],
)
async def test_a_password_or_token_in_the_url_logs_in_and_is_never_shown(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, authorization: str, login: str
) -> None:
    caplog.set_level(logging.DEBUG)
    with nats_servers(tmp_path, settings=f"authorization {{ {authorization} }}") as nats:
        url = nats.urls[0].replace("//", f"//{login}@")
        shown = [str(await refusal([url.replace("hunter2", "hunter2x")]))]
        async with connected([url]) as connection:
            await ensure_streams(connection)
            nats.kill()
            await eventually(lambda: connection.problem)
            shown += [connection.problem, caplog.text]
    assert all(f"127.0.0.1:{nats.servers[0].port}" in text and "hunter2" not in text for text in shown), shown


async def test_a_file_with_only_a_seed_logs_in(tmp_path: Path) -> None:
    file = Accounts(tmp_path).user()
    file.write_text(re.search(r"^SU\w+", file.read_text(), re.MULTILINE)[0])
    user = (await asyncio.to_thread(UserKey, file)).public_key
    with nats_servers(tmp_path, settings=f"authorization {{ users: [{{nkey: {user}}}] }}") as nats:
        async with connected(nats.urls, credentials_file=file) as connection:
            assert (await ensure_streams(connection)).replicas == 1


async def test_a_client_certificate_logs_in(tmp_path: Path) -> None:
    tls = make_tls(tmp_path)
    with nats_servers(
        tmp_path, settings=tls.settings.replace("}", f', ca_file: "{tls.ca_file}", verify: true }}')
    ) as nats:
        assert (await refusal(nats.urls, ca_file=tls.ca_file)).key == "nats.cert_file"
        files = {"cert_file": tmp_path / "cert.pem", "key_file": tmp_path / "key.pem"}
        async with connected(nats.urls, ca_file=tls.ca_file, **files) as connection:
            assert (await ensure_streams(connection)).replicas == 1


async def test_tls_is_used_where_the_server_only_offers_it(tmp_path: Path) -> None:
    tls = make_tls(tmp_path)
    with nats_servers(tmp_path, settings=tls.settings + "allow_non_tls: true") as nats:
        async with connected([nats.urls[0].replace("nats:", "tls:")], ca_file=tls.ca_file):
            listed = await asyncio.to_thread(nats.servers[0].monitor, "/connz")
    assert listed["connections"][0]["tls_version"]


@pytest.mark.parametrize(
    ("scheme", "greeting", "text"),
    [
        ("tls", {"auth_required": True}, "offers no TLS"),
        ("nats", {"version": "2.10.27"}, "2.14.3"),
        ("nats", {"host": "0.0.0.0"}, "SHOAL_NATS_ALLOW_ANONYMOUS"),
    ],
)
async def test_an_unsafe_server_is_refused_before_it_gets_the_password(
    scheme: str, greeting: dict[str, object], text: str
) -> None:
    async with fake_server(**greeting) as (address, received):
        assert text in str(await refusal([f"{scheme}://me:hunter2@{address}"]))
        assert await received == b""


async def test_an_old_server_is_refused_even_if_the_node_is_connected_to_another() -> None:
    urls = shared_nats().urls
    async with fake_server(version="2.12.1") as (address, received), connected(urls) as connection:
        await ensure_streams(connection)
        connection.client.set_server_pool([*urls, address])
        with pytest.raises(ConfigError, match=r"2\.12\.1"):
            await check_servers(connection)
        await received


async def test_a_server_that_is_down_is_passed_over_and_named_if_it_is_the_only_one() -> None:
    down = f"nats://127.0.0.1:{free_port()}"
    async with connected([down, *shared_nats().urls]) as connection:
        assert connection.problem is None
    with pytest.raises(Unavailable, match=down):
        async with connected([down], patience_s=0.05):
            pass


async def test_a_node_that_the_server_turns_away_returns_with_renewed_credentials(tmp_path: Path) -> None:
    accounts = Accounts(tmp_path)
    file, renewed = accounts.user("old"), accounts.user("new")
    seeds = [re.search(r"^SU\w+", each.read_text(), re.MULTILINE)[0] for each in (file, renewed)]
    file.write_text(seeds[0])
    old, new = [(await asyncio.to_thread(UserKey, each)).public_key for each in (file, renewed)]
    with nats_servers(tmp_path, settings=f"authorization {{ users: [{{nkey: {old}}}] }}") as nats:
        async with connected(nats.urls, credentials_file=file) as connection:
            returned = asyncio.Event()
            connection.on_reconnected.append(returned.set)
            settings = nats.servers[0].directory / "server.conf"
            settings.write_text(settings.read_text().replace(old, new))
            nats.servers[0].process.send_signal(signal.SIGHUP)
            await eventually(lambda: connection.problem or "", containing("does not accept"))
            file.write_text(seeds[1])
            await eventually(returned.is_set)
            assert (await ensure_streams(connection)).replicas == 1


async def test_a_node_reconnects_after_any_error_from_the_server(caplog: pytest.LogCaptureFixture) -> None:
    async with connected(shared_nats().urls) as connection:
        returned = asyncio.Event()
        connection.on_reconnected.append(returned.set)
        await connection.client._ps.parse(b"-ERR 'User Authentication Expired'\r\n")
        await eventually(lambda: returned.is_set() or connection.client.is_closed)
        assert connection.problem is None
        assert "authentication expired" in caplog.text


async def test_addresses_that_nats_no_longer_announces_are_forgotten() -> None:
    async with connected(shared_nats().urls) as connection:
        for announced in ("127.0.0.1:1", "127.0.0.1:2"):
            await connection.client._process_info({"connect_urls": [announced]})
        assert [url.port for url in connection.client.servers] == [shared_nats().servers[0].port, 2]


@pytest.mark.slow_sampled
@pytest.mark.parametrize("encrypted", [False, True])
async def test_a_node_leaves_a_frozen_server_although_data_waits_to_be_sent(
    tmp_path: Path, encrypted: bool
) -> None:
    tls = make_tls(tmp_path)
    settings = "authorization { token: hunter2 }\n" + tls.settings * encrypted
    with nats_servers(tmp_path, 3, settings=settings) as nats:
        # Connect to the first server only. The client discovers the other two through it.
        url = nats.urls[0].replace("//", "//hunter2@")
        async with connected([url], ca_file=tls.ca_file if encrypted else None) as connection:
            await eventually(lambda: len(connection.client.servers), equal_to(3))
            nats.servers[0].pause()
            for _ in range(30):
                await connection.client.publish("large", bytes(1_000_000))
            await eventually(lambda: connection.client.stats["reconnects"])
            await connection.client.flush()
            for server in nats.servers:
                server.pause()
            for _ in range(30):
                await connection.client.publish("large", bytes(1_000_000))
            await asyncio.wait_for(connection.close(), 20)


@pytest.mark.slow
async def test_a_cancellation_that_arrives_with_the_response_is_not_lost() -> None:
    async with connected(shared_nats().urls) as connection:
        client = connection.client
        await client.subscribe("nobody.responds")
        request = asyncio.ensure_future(client.request("nobody.responds", timeout=20))
        await eventually(lambda: client._resp_map)
        next(iter(client._resp_map.values())).set_result(SimpleNamespace(headers=None))
        request.cancel()
        await asyncio.wait([request])
        assert request.cancelled()
