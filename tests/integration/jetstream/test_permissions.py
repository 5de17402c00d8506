"""Nodes work with exactly the NATS permissions that the manual lists."""

from __future__ import annotations

import asyncio
import logging
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from shoal.errors import ConfigError
from shoal.jetstream.credentials import UserKey
from shoal.jetstream.restore import restore_log
from shoal.jetstream.streams import stream_state
from shoal.node.node import Dependencies
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.local.cluster_layout import free_port
from shoal_host.local.nats_servers import NatsServer
from tests.support.fixtures.backups import back_up
from tests.support.fixtures.http_node import configured
from tests.support.fixtures.nodes import opened, small
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.servers.nats import nats_servers
from tests.support.servers.nats_connection import connected
from tests.support.servers.nats_credentials import Accounts, make_tls

MANUAL = Path(__file__).parents[3] / "docs/reference/jetstream.md"


@pytest.mark.slow
async def test_the_documented_permissions_are_exact_and_the_password_is_never_shown(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    permissions = manual_user(None)
    tls = make_tls(tmp_path)
    users = f"authorization {{ users: [{{user: shoal, password: hunter2, {permissions}}}] }}"
    with nats_servers(tmp_path, settings=f"trace: true\n{tls.settings}{users}") as nats:
        async with jetstream_cluster(
            tmp_path, [nats.urls[0].replace("nats://", "tls://shoal:hunter2@")]
        ) as cluster:
            cluster.settings |= {"cluster_id": None, "nats.sync_interval": None, "nats.ca_file": tls.ca_file}
            with pytest.raises(ConfigError, match="sync_interval: always") as refused:
                await cluster.start("n1")
            cluster.settings["nats.monitor_urls"] = nats.servers[0].monitor_url
            first = await cluster.start("n1")
            # Making a third database copy deletes the oldest one from NATS, which exercises the permission to delete.
            for number in range(3):
                assert (await first.http.append("s", number)).status == 201
                await first.node._copies.make()
            assert (await stream_state(first.node._connection)).first_seq > 1
            second = (await cluster.start("n2")).http
            assert (await second.append("s", 3)).status == 201
            assert (await second.call("PUT", "/v1/subscriptions/all", {"type": "all"})).status == 201
            assert (await second.call("POST", "/v1/subscriptions/all/pull", {"count": 1})).json["events"]
            await cluster.stop("n1")
            restarted = (await cluster.start("n1")).http
            assert (
                len((await restarted.call("GET", "/v1/streams/s?consistency=linearizable")).json["events"])
                == 4
            )
            shown = [(await second.call("GET", f"/v1/{path}")).json for path in ("health", "info", "cluster")]
    trace = nats.servers[0].log.read_text(errors="replace")
    assert "Violation" not in trace
    for operation, subjects in zip(("H?PUB", "SUB"), permissions.split("subscribe:"), strict=True):
        for subject in re.findall(r'"(.+?)"', subjects):
            pattern = re.escape(subject).replace(r"\*", r"[^. ]+").replace(">", r"\S+")
            only_after_faults = "MSG.GET" in subject
            assert only_after_faults or re.search(rf"<<- \[{operation} {pattern} ", trace), (
                f"{subject} is not needed"
            )
    assert "hunter2" not in f"{shown} {refused.value} {caplog.text}"


def manual_user(domain: str | None) -> str:
    """Return the manual's permissions. For a domain, each API subject is listed with the domain too."""
    permissions = re.search(r"^permissions: \{.*?^\}", MANUAL.read_text(), re.MULTILINE | re.DOTALL)[0]
    if domain is not None:
        assert "add each `$JS.API` subject a second time" in " ".join(MANUAL.read_text().split())
        permissions = re.sub(r'"\$JS\.API(\.[^"]*)"', rf'\g<0>, "$JS.{domain}.API\1"', permissions)
    return permissions


def start_variant(
    variant: str, directory: Path, stack: ExitStack
) -> tuple[list[NatsServer], dict[str, object]]:
    """Start NATS as one row of the manual's table needs it. Return the servers, and the node's settings."""
    tls, accounts = make_tls(directory), Accounts(directory)
    domain = "hub" if variant in {"domain", "leaf node"} else None
    permissions = manual_user(domain)
    settings, login, secured = {"nats.ca_file": tls.ca_file, "nats.domain": domain}, "", tls.settings
    users = f"authorization {{ users: [{{user: u, password: p, {permissions}}}] }}\n"
    match variant:
        case "credentials file":
            publish, subscribe = (re.findall(r'"(.+?)"', part) for part in permissions.split("subscribe:"))
            settings["nats.credentials_file"] = accounts.user(
                pub={"allow": publish}, sub={"allow": subscribe}
            )
            settings["nats.system_credentials_file"] = accounts.user(
                "system",
                system=True,
                pub={"allow": ["$SYS.REQ.SERVER.PING.VARZ"]},
                sub={"allow": ["shoal-inbox.default.>"]},
            )
            users, settings["nats.sync_interval"] = accounts.settings, None
        case "seed":
            file = settings["nats.credentials_file"] = accounts.user()
            file.write_text(re.search(r"^SU\w+", file.read_text(), re.MULTILINE)[0])
            users = users.replace("user: u, password: p", f"nkey: {UserKey(file).public_key}")
        case "token":
            users, login = "authorization { token: t }\n", "t@"
        case "client certificate":
            users, secured = "", secured.replace("}", f', ca_file: "{tls.ca_file}", verify: true }}')
            settings |= {"nats.cert_file": directory / "cert.pem", "nats.key_file": directory / "key.pem"}
        case "optional TLS":
            login, secured = "u:p@", f"{secured}allow_non_tls: true\n"
        case "size limits":
            login, settings["nats.stream_bytes"] = "u:p@", 2**24
            account = users.replace("authorization {", "A { jetstream { max_bytes_required: true },")
            users = f"accounts {{ {account} }}"
        case _:
            login = "u:p@"
    jetstream, servers = "sync_interval: always" + (", domain: hub" if domain else ""), []
    if variant == "leaf node":
        port, settings["nats.replicas"] = free_port(), 1
        hub = f"leafnodes {{ listen: 127.0.0.1:{port} }}"
        servers += stack.enter_context(
            nats_servers(directory / "hub", jetstream=jetstream, settings=hub)
        ).servers
        jetstream = "domain: leaf"
        users += f"server_name: leaf\nleafnodes {{ remotes: [{{url: nats://127.0.0.1:{port}}}] }}"
    nats = nats_servers(directory / "nats", jetstream=jetstream, settings=secured + users)
    servers += stack.enter_context(nats).servers
    return servers, settings | {"nats.servers": [nats.urls[0].replace("nats://", f"tls://{login}")]}


@pytest.mark.slow
@pytest.mark.usefixtures("hurried")
@pytest.mark.parametrize(
    "variant",
    [
        "credentials file",
        "seed",
        "token",
        "client certificate",
        "optional TLS",
        "size limits",
        "domain",
        "leaf node",
    ],
)
async def test_each_variant_of_the_manual_works_and_causes_no_error_in_nats(
    tmp_path: Path, variant: str
) -> None:
    async with opened(small(tmp_path / "board")) as board:
        await board.store("main").streams.append("s", ANY_VERSION, [NewEvent("t", 0)])
        backup = await back_up(board, tmp_path / "backup")
    with ThreadPoolExecutor(1) as parent, ExitStack() as stack:  # NATS ends with the thread that started it
        loop = asyncio.get_running_loop()
        servers, settings = await loop.run_in_executor(parent, start_variant, variant, tmp_path, stack)
        async with jetstream_cluster(tmp_path, settings["nats.servers"]) as cluster:
            cluster.settings |= {"cluster_id": None, **settings}
            await restore_log(
                [backup], configured(tmp_path, cluster.settings), Dependencies(), lambda _: None
            )
            first = await cluster.start("n1")
            for number in (1, 2):
                await first.append(number)
                await first.node._copies.make()
            second = await cluster.start("n2")
            await second.append(3)
            assert await second.data() == [0, 1, 2, 3]
            assert first.node.findings() == second.node.findings() == []
        for server in servers:
            assert "[ERR]" not in server.log.read_text()


async def test_a_missing_permission_is_named_although_nats_leaves_out_the_domain(tmp_path: Path) -> None:
    permissions = manual_user(None).replace("$JS.API", "$JS.hub.API")
    users = f"authorization {{ users: [{{user: u, password: p, {permissions}}}] }}"
    with nats_servers(tmp_path, jetstream="domain: hub", settings=users) as nats:
        async with connected(
            [nats.urls[0].replace("//", "//u:p@")], cluster_id="default", domain="hub"
        ) as connection:
            with pytest.raises(ConfigError, match=r"js\.api\.stream\.info"):
                await stream_state(connection)
