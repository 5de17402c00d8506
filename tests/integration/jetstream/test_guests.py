"""A node presents its key to a server that admits guests, but keeps a log that an earlier release left with them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from shoal.errors import ConfigError, Unavailable
from shoal.jetstream.client import CheckingClient
from shoal.jetstream.credentials import UserKey
from shoal.jetstream.durability import check_servers
from shoal.jetstream.streams import ensure_streams
from shoal_host.local.cluster_layout import free_port, free_ports
from shoal_host.local.nats_servers import NatsServer
from tests.support.fixtures.cli import run
from tests.support.servers.jetstream_cluster import Replica, jetstream_cluster
from tests.support.servers.nats import nats_servers
from tests.support.servers.nats_connection import connected
from tests.support.servers.nats_credentials import Accounts, write_seed
from tests.support.waiting import eventually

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


def about_guests(replica: Replica) -> str:
    return "".join(str(each) for each in replica.node.findings() if each.subject == "guests")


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
        assert (await node.data(), about_guests(node)) == ([1], "")
    assert await site.accounts_with_streams() == {"OWN"}


async def test_a_token_is_sent_although_it_is_not_asked_for(site: Site) -> None:
    with pytest.raises(ConfigError, match="does not accept"):
        async with connected([site.urls[0].replace("//", "//token@")]):
            pass


@pytest.mark.parametrize("own", ["the key", "another key", "no key"])
async def test_a_log_of_guests_is_kept_until_the_advice_is_followed(
    site: Site, tmp_path: Path, own: str
) -> None:
    users = {"the key": site.user, "another key": f"{{nkey: {write_seed(tmp_path / 'other')}}}", "no key": ""}
    await site.restart(accounts(users[own]))
    async with jetstream_cluster(tmp_path, site.urls) as cluster:
        await (await cluster.start("a")).append(1)
        await cluster.stop("a")
        nodes = [await cluster.start(name, **site.key) for name in ("empty", "a")]

        async def restart(settings: str) -> None:
            stats = [each.node._connection.client.stats for each in nodes]
            before = [each["reconnects"] for each in stats]
            await site.restart(settings)
            await eventually(lambda: all(s["reconnects"] > n for s, n in zip(stats, before, strict=True)))
            await eventually(lambda: not any(each.node.why_unavailable() for each in nodes))

        await restart(accounts(users[own]))
        for node in nodes:
            assert "a user of the guests' account, remove `no_auth_user`" in about_guests(node)
            assert await node.data("local") == [1]
        advised = accounts("", f"{GUEST}, {site.user}", admits=False)
        await restart(advised)
        await restart(
            accounts(users[own])
        )  # In a NATS cluster, another server may not have been changed yet.
        await restart(advised)
        await eventually(lambda: not any(map(about_guests, nodes)))
        later = await cluster.start("later", **site.key)
        assert (await later.data("local"), about_guests(later)) == ([1], "")
    assert await site.accounts_with_streams() == {"GUESTS"}


async def test_a_restore_moves_the_log_to_the_key_and_a_cache_chooses_between_two(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with jetstream_cluster(tmp_path, site.urls) as cluster:
        cluster_id, backup = cluster.settings["cluster_id"], str(tmp_path / "backup.shoal")
        old = await cluster.start("old")
        await old.append(1)
        assert (await asyncio.to_thread(run, "backup", backup, "--url", old.shoald.urls[0])).exit_code == 0
        await old.append(2)
        await cluster.stop("old")
        monkeypatch.setenv("SHOAL_NATS_SERVERS", site.urls[0])
        options = ("--nats-credentials", str(site.file), "--cluster-id", cluster_id)
        result = await asyncio.to_thread(run, "restore", backup, *options)
        assert result.exit_code == 0, result.output

        old, new = [await cluster.start(name, **site.key) for name in ("old", "new")]
        assert (await old.data(), await new.data()) == ([1, 2], [1])
        assert "as a guest of NATS" in about_guests(old)
        assert f"have a stream shoal-{cluster_id} too" in about_guests(new)
        for name in ("old", "new"):
            await cluster.stop(name)
        async with connected(site.urls, cluster_id=cluster_id) as guest:
            for stream in (guest.names.stream, guest.names.bucket_stream):
                await guest.api(f"STREAM.DELETE.{stream}")
        new = await cluster.start("new", **site.key)
        assert (await new.data(), about_guests(new)) == ([1], "")


async def test_empty_streams_of_the_key_do_not_displace_the_log_of_guests(site: Site, tmp_path: Path) -> None:
    async with jetstream_cluster(tmp_path, site.urls) as cluster:
        async with connected(
            site.urls, cluster_id=cluster.settings["cluster_id"], credentials_file=site.file
        ) as own:
            await ensure_streams(own)
        await (await cluster.start("a")).append(1)
        assert await (await cluster.start("b", **site.key)).data() == [1]


async def test_a_key_in_the_account_of_guests_is_used_with_a_warning(site: Site) -> None:
    await site.restart(accounts("", f"{GUEST}, {site.user}"))
    async with connected(site.urls, cluster_id="x") as guest:
        await ensure_streams(guest)
    async with connected(site.urls, cluster_id="x", credentials_file=site.file) as connection:
        assert "If they share the key's account" in str(await check_servers(connection))


async def test_an_unknown_key_begins_no_log_among_the_guests(site: Site, tmp_path: Path) -> None:
    write_seed(tmp_path / "other")
    with pytest.raises(ConfigError, match="does not accept this node"):
        async with connected(site.urls, credentials_file=tmp_path / "other"):
            pass


async def test_no_log_is_begun_while_the_guests_cannot_be_asked(site: Site) -> None:
    await site.restart(accounts(site.user).replace("GUESTS {", "GUESTS { limits { max_connections: 1 },"))
    async with connected(site.urls):
        with pytest.raises(Unavailable, match="maximum account active connections"):
            async with connected(site.urls, credentials_file=site.file, patience_s=3):
                pass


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

    async def connects_as_guest(**login: Path) -> bool:
        async with connected([leaf.url], cluster_id="reef", domain="hub", replicas=1, **login) as connection:
            await ensure_streams(connection)
            return connection.client.is_guest

    async def counted(client: CheckingClient, *arguments, request=CheckingClient.request, **options):
        if client.is_guest:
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
        await connects_as_guest()
        await restart_hub("")
        monkeypatch.setattr(CheckingClient, "request", counted)
        starting = asyncio.create_task(connects_as_guest(credentials_file=site.file))
        await eventually(lambda: starting.done() or len(asked_as_guest) > 1)
        await restart_hub(GUEST)
        assert await starting
    finally:
        leaf.kill()
    assert await site.accounts_with_streams() == {"GUESTS"}
