"""A node that has a key never works as a guest of NATS, and says how to move a log that the guests have."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from shoal.errors import ConfigError, Unavailable
from shoal.jetstream.client import CheckingClient
from shoal.jetstream.credentials import UserKey
from shoal.jetstream.durability import check_servers
from shoal.jetstream.guests import refuse_log_of_guests
from shoal.jetstream.streams import ensure_streams
from shoal_host.local.cluster_layout import free_port, free_ports
from shoal_host.local.nats_servers import NatsServer
from tests.support.fixtures.cli import run
from tests.support.fixtures.tokens import add, bearer
from tests.support.servers.jetstream_cluster import JetStreamCluster, jetstream_cluster
from tests.support.servers.nats import nats_servers
from tests.support.servers.nats_connection import connected
from tests.support.servers.nats_credentials import Accounts, write_seed
from tests.support.waiting import containing, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("hurried")]

GUEST = "{user: guest, password: guest}"


def accounts(own: str, guests: str = GUEST, *, admits: bool = True, storing: str = "enabled") -> str:
    return (
        f"jetstream {{ sync_interval: always }}\naccounts {{\nOWN {{ jetstream: enabled, users: [{own}] }}\n"
        f"GUESTS {{ jetstream: {storing}, users: [{guests}] }}\n}}\n" + "no_auth_user: guest" * admits
    )


class Site:
    """A server whose account OWN has the user of `file`, and which admits guests to another account."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "shoal.nk"
        self.user = f"{{nkey: {write_seed(self.file)}}}"
        self.key = {"nats.credentials_file": self.file}
        self.nats = nats_servers(directory / "nats")
        self.urls = self.nats.urls
        self.nats.servers[0].settings = accounts(self.user)

    async def restart(self, settings: str) -> None:
        self.nats.kill()
        self.nats.servers[0].settings = settings
        self.nats.start()
        await asyncio.to_thread(self.nats.wait_ready)

    async def accounts_with_streams(self) -> set[str]:
        report = await asyncio.to_thread(self.nats.servers[0].monitor, "/jsz?streams=true")
        return {each["name"] for each in report["account_details"] if each.get("stream_detail")}


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    made = Site(tmp_path)
    with made.nats:
        yield made


async def refusal(cluster: JetStreamCluster, name: str, site: Site) -> str:
    with pytest.raises(ConfigError) as caught:
        await cluster.start(name, **site.key)
    return str(caught.value)


@pytest.mark.parametrize("kind", ["seed", "creds", "password"])
async def test_a_new_log_is_in_the_account_of_the_credentials(site: Site, tmp_path: Path, kind: str) -> None:
    urls, login = site.urls, site.key
    if kind == "creds":
        login = {"nats.credentials_file": (file := Accounts(tmp_path).user())}
        await site.restart(accounts(f"{{nkey: {(await asyncio.to_thread(UserKey, file)).public_key}}}"))
    elif kind == "password":
        urls, login = [urls[0].replace("//", "//me:secret@")], {}
        await site.restart(accounts("{user: me, password: secret}"))
    async with jetstream_cluster(tmp_path, urls) as cluster:
        node = await cluster.start("a", **login)
        await node.append(1)
        await site.restart(site.nats.servers[0].settings)
        await eventually(lambda: node.node._connection.client.stats["reconnects"])
        await eventually(lambda: node.node.why_unavailable() is None)
        assert await node.data() == [1]
    assert await site.accounts_with_streams() == {"OWN"}


async def test_a_token_is_sent_although_it_is_not_asked_for(site: Site) -> None:
    with pytest.raises(ConfigError, match="does not accept"):
        async with connected([site.urls[0].replace("//", "//token@")]):
            pass


async def test_a_log_of_guests_is_moved_by_following_the_refusal(site: Site, tmp_path: Path) -> None:
    async with jetstream_cluster(tmp_path, site.urls) as cluster:
        cluster_id, backup = cluster.settings["cluster_id"], str(tmp_path / "backup.shoal")
        old = await cluster.start("old")
        await old.append(1)
        former_token = await add(tmp_path / "old", "admin")
        await eventually(lambda: old.node.node.shared_tokens.tokens)
        await cluster.stop("old")
        advice = await refusal(cluster, "old", site)
        assert await refusal(cluster, "new", site) == advice
        assert await site.accounts_with_streams() == {"GUESTS"}

        assert "start a node without the key, run `shoal backup FILE`, and stop all nodes" in advice
        url = (await cluster.start("old")).shoald.urls[0]
        made = await asyncio.to_thread(run, "backup", backup, "--url", url, "--token", former_token)
        assert made.exit_code == 0, made.output
        await cluster.stop("old")
        values = {
            "--nats": site.urls[0],
            "--nats-credentials": str(site.file),
            "--nats-monitor": site.nats.servers[0].monitor_url,
            "--cluster-id": cluster_id,
        }
        options = (f"{name}={values[name]}" for name in re.findall(r"--[a-z-]+", advice))
        restored = await asyncio.to_thread(run, "restore", backup, *options, "--json")
        assert restored.exit_code == 0, restored.output
        admin = bearer(json.loads(restored.stdout)["admin_token"])

        assert "start with an empty data directory" in await refusal(cluster, "old", site)
        new = await cluster.start("new", **site.key)
        await new.append(2, headers=admin)
        assert await new.data(headers=admin) == [1, 2]
        assert (await new.http.append("s", 3)).status == 401
        async with connected(site.urls) as guest:
            for stream in re.search(r"delete the guests' streams (\S+) and (\S+)", advice).groups():
                await guest.api(f"STREAM.DELETE.{stream}")
    assert await site.accounts_with_streams() == {"OWN"}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (accounts(""), accounts("", f"{GUEST}, KEY", admits=False)),
        ("jetstream {}", "jetstream {}\nauthorization { users: [KEY] }"),
        # This server says that it requires credentials, and admits guests all the same.
        (
            "jetstream {}\naccounts { SYS { users: [{user: s, password: s}] } }\nsystem_account: SYS",
            "jetstream {}\nauthorization { users: [KEY] }",
        ),
    ],
    ids=["no_auth_user", "no users", "only the system account"],
)
async def test_a_server_that_knows_no_keys_is_refused_until_the_key_has_the_account_of_the_log(
    site: Site, tmp_path: Path, before: str, after: str
) -> None:
    await site.restart(before)
    async with jetstream_cluster(tmp_path, site.urls) as cluster:
        await (await cluster.start("a")).append(1)
        await cluster.stop("a")
        assert "Make the key a user of NATS" in await refusal(cluster, "a", site)
        await site.restart(after.replace("KEY", site.user))
        assert await (await cluster.start("new", **site.key)).data() == [1]


async def test_a_running_node_does_not_reconnect_as_a_guest(site: Site, tmp_path: Path) -> None:
    async with jetstream_cluster(tmp_path, site.urls) as cluster:
        node = await cluster.start("a", **site.key)
        await node.append(1)
        await site.restart(accounts(""))
        await eventually(lambda: str(node.node.findings()), containing("knows no keys"))
        assert not node.node._connection.client.is_connected
        await site.restart(accounts(site.user))
        await eventually(lambda: node.node.why_unavailable() is None)
        assert await node.data() == [1]


async def test_empty_streams_count_as_no_log_in_either_account(site: Site, tmp_path: Path) -> None:
    async with jetstream_cluster(tmp_path, site.urls) as cluster:
        async with connected(site.urls, cluster_id="unused") as guest:
            await ensure_streams(guest)
        await cluster.start("first", cluster_id="unused", **site.key)
        async with connected(
            site.urls, cluster_id=cluster.settings["cluster_id"], credentials_file=site.file
        ) as own:
            await ensure_streams(own)
        await (await cluster.start("a")).append(1)
        assert "To move a log" in await refusal(cluster, "b", site)


@pytest.mark.parametrize("is_the_guest", [False, True])
async def test_a_key_in_the_account_of_guests_is_refused_from_the_first_start(
    site: Site, tmp_path: Path, is_the_guest: bool
) -> None:
    guest = (await asyncio.to_thread(UserKey, site.file)).public_key if is_the_guest else "guest"
    await site.restart(accounts("", f"{GUEST}, {site.user}", admits=False) + f"no_auth_user: {guest}")
    async with jetstream_cluster(tmp_path, site.urls) as cluster:
        assert "Remove `no_auth_user`" in await refusal(cluster, "a", site)
        await site.restart(accounts("", f"{GUEST}, {site.user}", admits=False))
        await (await cluster.start("a", **site.key)).append(1)


async def test_an_unknown_key_begins_no_log_among_the_guests(site: Site, tmp_path: Path) -> None:
    write_seed(tmp_path / "other")
    with pytest.raises(ConfigError, match="does not accept this node"):
        async with connected(site.urls, credentials_file=tmp_path / "other"):
            pass


async def test_no_log_is_begun_while_the_guests_cannot_be_asked(site: Site) -> None:
    await site.restart(accounts(site.user).replace("GUESTS {", "GUESTS { limits { max_connections: 1 },"))
    async with connected(site.urls), connected(site.urls, credentials_file=site.file) as own:
        with pytest.raises(Unavailable, match="maximum account active connections"):
            await refuse_log_of_guests(own, 3)


@pytest.mark.parametrize(
    "guests",
    [
        {"admits": False},
        {"storing": "disabled"},
        {
            "guests": '{user: guest, password: guest, permissions: {publish: {deny: ">"}, subscribe: {deny: ">"}}}'
        },
        {"guests": '{user: guest, password: guest, allowed_connection_types: ["MQTT"]}'},
    ],
)
async def test_guests_without_rights_cause_no_warning(
    site: Site, caplog: pytest.LogCaptureFixture, guests: dict[str, str]
) -> None:
    await site.restart(accounts(site.user, **guests))
    async with connected(site.urls, credentials_file=site.file, sync_interval="always") as connection:
        await refuse_log_of_guests(connection)
        await ensure_streams(connection)
        assert (await check_servers(connection), caplog.text) == ([], "")
        if "admits" in guests:
            assert (await asyncio.to_thread(site.nats.servers[0].monitor, "/varz"))["total_connections"] <= 2
    assert await site.accounts_with_streams() == {"OWN"}


async def test_a_node_waits_for_the_link_of_the_guests_before_it_begins_a_log(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Behind a leaf node, each account has its own link to the hub."""
    port, own = free_port(), "{user: own, password: own}"

    async def restart_hub(guests: str) -> None:
        settings = accounts(own, guests, admits=False).replace("sync_interval", "domain: hub, sync_interval")
        await site.restart(f"{settings}\nleafnodes {{ listen: 127.0.0.1:{port} }}")

    async def begin_log(**login: Path) -> None:
        async with connected([leaf.url], cluster_id="reef", domain="hub", replicas=1, **login) as connection:
            await refuse_log_of_guests(connection, 20)
            await ensure_streams(connection)
            await connection.client.request(f"{connection.names.log}.entry", b"", timeout=20)

    async def counted(client: CheckingClient, *arguments, request=CheckingClient.request, **options):
        if client._settings.credentials_file is None:
            asked_as_guest.append(arguments)
        return await request(client, *arguments, **options)

    asked_as_guest = []
    leaf = NatsServer("leaf", tmp_path / "leaf", free_ports(3))
    links = (f"{{url: 'nats://{it}:{it}@127.0.0.1:{port}', account: {it}}}" for it in ("own", "guest"))
    leaf.settings = (
        f"accounts {{ own {{ users: [{site.user}] }}, guest {{ users: [{GUEST}] }} }}\n"
        f"no_auth_user: guest\nleafnodes {{ remotes: [{', '.join(links)}] }}"
    )
    await restart_hub(GUEST)
    leaf.start()
    try:
        await begin_log()
        await restart_hub("")
        monkeypatch.setattr(CheckingClient, "request", counted)
        starting = asyncio.create_task(begin_log(credentials_file=site.file))
        await eventually(lambda: starting.done() or len(asked_as_guest) > 1)
        await restart_hub(GUEST)
        with pytest.raises(ConfigError, match="in the account of NATS's guests"):
            await starting
    finally:
        leaf.kill()
    assert await site.accounts_with_streams() == {"GUESTS"}
