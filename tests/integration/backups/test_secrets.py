"""A restore that replaces a node brings back its secrets, tokens and MQTT sessions, and a copy gets none of them."""

import asyncio
import errno
import json
import shutil
import ssl
import time
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from shoal.node.backups import secrets_writer
from shoal.security.backup_key import read_key
from shoal.security.tokens import TokenFile, find, token_id
from shoal.storage.backups.directory import BackupDirectory
from shoal.system.durable import write_durably
from shoal.types import timestamp
from shoal_host.local import service, service_restore
from tests.support.fakes.device_sender import Sender
from tests.support.fixtures.alarms import SECRET, measure, set_alarm, webhook
from tests.support.fixtures.cli import run
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.tokens import add, bearer, revoke
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import eventually

WARM = {"kind": "value", "field": "celsius", "above": 5}
HOOK = f"http://127.0.0.1:1/{SECRET}"


async def json_when(node, path, condition):
    reply = await eventually(
        partial(node.call, "GET", path), lambda reply: reply.status == 200 and condition(reply.json)
    )
    return reply.json


async def backed_up(node):
    """Wait for a round that began after this call, and return a time after it."""
    seen = set()
    await json_when(
        node, "/v1/health", lambda health: seen.add(health.get("last_backup_at")) or len(seen) > 2
    )
    return timestamp(time.time_ns() // 1000)


class Service:
    def __init__(self, root):
        self.root, self.stick = root, root.with_name("stick")
        self.data, self.key = root / "var/lib/shoal", root / "etc/shoal/backup-key"
        shutil.copytree(Path(service.__file__).with_name("units"), root / "etc/systemd/system")
        self.admin = TokenFile(self.data).add("admin", name=root.name)
        self.agent = TokenFile(self.data).add("admin", name="board agent")

    @asynccontextmanager
    async def running(self, every="1s", **http):
        settings = {"backup_dir": str(self.stick), "backup_key_file": str(self.key), "backup_every": every}
        async with running_node(self.data, settings | {"http": http}) as node:
            node.url = node.url.replace("https:", "http:")
            node.session.headers.update(bearer(self.admin))
            yield node

    async def restore(self, *options, source=None, fails=False):
        arguments = (source or self.stick, "--service", "--root", self.root, "--yes", "--json", *options)
        result = await asyncio.to_thread(run, "restore", *map(str, arguments))
        self.said = result.stderr
        assert bool(result.exit_code) == fails, result.output
        return result.stderr if fails else json.loads(result.stdout)

    async def admits(self, *texts):
        tokens = await asyncio.to_thread(TokenFile(self.data).tokens)
        return [find(tokens, text) is not None for text in texts]

    async def files(self, pattern):
        return await asyncio.to_thread(lambda: sorted(self.stick.rglob(pattern)))


@pytest.fixture
def services(tmp_path):
    (tmp_path / "stick").mkdir()
    (tmp_path / "stick/shoal-archive").touch()
    return [Service(tmp_path / name) for name in ("first", "second", "third")]


@pytest.fixture
def broker():
    with closing(Mosquitto()) as server:
        server.start()
        yield server


async def test_secrets_outlive_two_cards_with_one_key(services):
    first, *others = services
    sensor = await add(first.data, "append")
    async with webhook() as hook:
        async with first.running() as node:
            await set_alarm(node, "warm", WARM, hook.url)
            await node.call(
                "PUT", "/v1/alarms/trouble", {"condition": {"kind": "problem"}, "heartbeat": hook.url}
            )
            await Sender(node).register()
        for file in await first.files("*.s*"):
            assert SECRET.encode() not in await asyncio.to_thread(file.read_bytes)
        for number, new in enumerate(others):
            report = await new.restore("--key-file", first.key)
            assert len(report["tokens"]) == 2 + number
            assert [each.split(",")[0] for each in report["set_again"]] == ["regular backups"]
            assert await new.admits(sensor, first.admin, new.agent, first.agent) == [True, True, True, False]
            async with new.running() as node:
                await measure(node, f"freezer-{number}", 9)
                while f"freezer-{number}" not in await hook.next():
                    pass
                assert await Sender(node).send(1) == (200, 1)
                assert (await node.call("POST", "/v1/alarms/trouble/test")).json["results"][0][
                    "error"
                ] is None
    assert "KEY_FILE=/etc/shoal/backup-key" in await asyncio.to_thread(
        new.key.with_name("shoald.env").read_text
    )


@pytest.mark.slow
async def test_the_senders_of_a_dead_card_trust_its_successor_but_a_stolen_authority_never_returns(services):
    first, new, _ = services
    settings = new.key.with_name("shoald.env")
    await asyncio.to_thread(write_durably, settings, b"SHOAL_HTTP_TLS=auto\n")

    async def authority(place):
        return await asyncio.to_thread((place / "https-ca.pem").read_text)

    async def is_trusted(ca_file):
        async with running_node(new.data, {"http.tls": "auto"}) as node:
            tls = await asyncio.to_thread(ssl.create_default_context, cafile=ca_file)
            with suppress(aiohttp.ClientConnectorCertificateError):
                return (await node.call("GET", "/livez", ssl=tls)).status == 200
        return False

    async with first.running(tls="auto", plain_line_protocol=True) as node:
        await backed_up(node)
    for file in await first.files("*.s*"):
        assert b"PRIVATE KEY" not in await asyncio.to_thread(file.read_bytes)
    assert not await is_trusted(first.data / "https-ca.pem")
    own = await authority(new.data)
    assert "https-ca.pem" in str((await new.restore())["set_again"])

    report = await new.restore("--key-file", first.key)
    assert "https-ca.pem" not in str(report["set_again"])
    assert await is_trusted(first.data / "https-ca.pem")
    assert await authority(settings.parent) == await authority(first.data)
    assert await authority(Path(report["former_data"])) == own
    assert "SHOAL_HTTP_PLAIN_LINE_PROTOCOL=true" in await asyncio.to_thread(settings.read_text)

    await asyncio.to_thread((new.data / "https-authority.json").unlink)
    assert not await is_trusted(first.data / "https-ca.pem")
    await new.restore("--key-file", first.key)
    assert not await is_trusted(first.data / "https-ca.pem")


@pytest.mark.slow
async def test_a_wrong_key_changes_nothing_and_without_one_the_rest_is_listed(services):
    first, new, _ = services
    async with first.running() as node:
        await set_alarm(node, "warm", WARM, HOOK)
        await set_alarm(await node.fresh(), "other", WARM, HOOK)
        await Sender(node).register()
    async with new.running():
        pass
    assert "does not open" in await new.restore("--key-file", new.key, fails=True)
    listed = str((await new.restore())["set_again"])
    assert all(each in listed for each in ("tokens create", "alarm warm", "alarm set --store", "pump"))
    assert await new.admits(first.admin) == [False]
    assert (await new.restore("--key-file", first.key))["former_data"].endswith("before-restore-2")
    assert await new.admits(first.admin) == [True]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["with the key", "over the original", "without the key"])
async def test_default_targets_and_what_waits_for_them_are_restored(services, way):
    first, new, _ = services
    async with webhook() as hook:
        hook.status = 503
        async with first.running() as node:
            await node.call("PUT", "/v1/alarm-targets", {"notify": [hook.url]})
            await set_alarm(node, "warm", WARM)
            await set_alarm(node, "muted", WARM, "none")
            await measure(node, "freezer", 9)
            await json_when(node, "/v1/alarms/warm", lambda alarm: alarm["delivery_error"])
            await backed_up(node)
        for file in await first.files("*.s*"):
            assert SECRET.encode() not in await asyncio.to_thread(file.read_bytes)
        new = first if way == "over the original" else new
        report = await new.restore(*(("--key-file", first.key) if way == "with the key" else ()))
        hook.status = 200
        advice = [each.partition(" with the")[0] for each in report["set_again"] if "alarm" in each]
        async with new.running() as node:
            if way == "without the key":
                assert advice.pop() == "the default targets of alarms: repeat `shoal alarm notify`"
                assert "secrets" in (await node.call("GET", "/v1/alarms/warm")).json["delivery_error"]
                await node.call("PUT", "/v1/alarm-targets", {"notify": [hook.url]})
            assert advice == []
            while "[firing] warm" not in await hook.next():
                pass
            assert (await node.call("GET", "/v1/alarm-targets")).json["alarms"] == ["trouble", "warm"]
        assert len({each["id"] for each in hook.attempts if each["alarm"] == "warm"}) == 1


@pytest.mark.slow
async def test_going_back_revives_nothing_that_was_revoked(services):
    first, second, third = services
    tokens = early, late = [await add(first.data, "append") for _ in range(2)]
    async with first.running() as node:
        for name in ("early", "late", "kept"):
            await Sender(node, name).register()
        until = await backed_up(node)
        await revoke(first.data, early)
        await Sender(node, "early").admin("DELETE")
    (folder,) = await first.files("shoal-1-*")
    outdated = await asyncio.to_thread(shutil.copytree, first.stick, first.stick.with_name("outdated"))

    async def go_back(target, source, *valid):
        await target.restore("--key-file", first.key, "--until", until, source=source)
        assert await target.admits(*tokens) == [False, "late" in valid]
        async with target.running() as node:
            for name in ("early", "late", "kept"):
                assert ((await Sender(node, name).post("hello")).status == 200) == (name in valid), name
            await Sender(node, "late").admin("DELETE")

    await go_back(second, folder, "late", "kept")
    await revoke(second.data, late)
    await go_back(second, outdated, "kept")
    await go_back(third, folder, "kept")


@pytest.mark.slow
async def test_an_undo_keeps_the_secrets_of_a_killed_node_but_sends_none_elsewhere(services):
    first, killed, _ = services
    async with first.running() as node:
        for name in ("same", "moved"):
            await set_alarm(node, name, WARM, HOOK)
        await Sender(node).register()
        until = await backed_up(node)
        await set_alarm(node, "moved", WARM, HOOK.replace(":1/", ":2/"))
        await asyncio.to_thread(shutil.copytree, first.data, killed.data, dirs_exist_ok=True)
    for target in (first, killed):
        listed = (await target.restore("--until", until))["set_again"]
        assert [each[:11] for each in listed] == ["alarm moved", "regular bac"]


@pytest.mark.slow
async def test_only_a_replacement_collects_what_waits_at_the_broker(services, broker, tmp_path):
    first, new, of_copy = services

    async def connected(node):
        return await json_when(node, "/v1/inputs/home", lambda found: found["status"]["state"] == "running")

    async with first.running() as node:
        await node.call(
            "PUT", "/v1/inputs/home", {"url": broker.url.replace("//", "//a:b@"), "topics": ["attic"]}
        )
        await connected(node)
    await asyncio.to_thread(broker.publish_all, [("attic", str(n)) for n in range(30)])
    done = await asyncio.to_thread(
        run, "restore", str(first.stick), f"--data-dir={tmp_path / 'copy'}", "--json"
    )
    admins = {tmp_path / "copy": json.loads(done.stdout)["admin_token"], of_copy.data: of_copy.admin}
    async with running_node(tmp_path / "copy") as node:
        node.session.headers.update(bearer(admins[tmp_path / "copy"]))
        await asyncio.to_thread(
            (tmp_path / "copy.shoal").write_bytes, (await node.call("GET", "/v1/backup")).body
        )
    await of_copy.restore(source=tmp_path / "copy.shoal")
    for data, admin in admins.items():
        async with running_node(data) as node:
            node.session.headers.update(bearer(admin))
            await node.call("PUT", "/v1/inputs/home", {"url": broker.url, "topics": ["attic"]})
            assert "a new client id" in str(await connected(node))
    await new.restore("--key-file", first.key)
    async with new.running() as node:
        await json_when(node, "/v1/events", lambda found: len(found["events"]) == 30)


@pytest.mark.slow
async def test_secrets_are_written_when_they_change_and_only_then(services, monkeypatch):
    monkeypatch.setattr(secrets_writer, "POLL_S", 0.01)
    first = services[0]

    async def written(number):
        await eventually(
            lambda: first.files("*.secrets"), lambda found: [int(each.stem) for each in found] == [number]
        )

    async with first.running("1h") as node:
        await written(1)
        await set_alarm(node, "warm", WARM, HOOK)
        await written(2)
        await revoke(first.data, first.agent)
        await written(3)
        await measure(node, "freezer", 9)
        await json_when(node, "/v1/alarms/warm", lambda found: found["firing"])
    async with first.running() as node:
        await backed_up(node)
        await written(3)
        await asyncio.to_thread((await first.files("*.secrets"))[0].write_bytes, b"")
        await written(4)
        await asyncio.to_thread(first.key.write_text, "my password")
        await json_when(node, "/v1/health", lambda health: "backup-secrets" in str(health))
        await backed_up(node)
        await asyncio.to_thread(first.key.write_text, "ab" * 32)
        health = await json_when(node, "/v1/health", lambda health: "key has changed" in str(health))
        assert "backup-secrets" not in str(health)


def no_space(*_):
    raise OSError(errno.ENOSPC, "full")


@pytest.mark.slow
async def test_a_key_that_is_found_later_revives_nothing_and_hides_no_loss(services):
    first, new, _ = services
    async with first.running() as node:
        for name in ("revoked", "kept"):
            await Sender(node, name).register()
    (folder,) = await first.files("shoal-1-*")
    await new.restore()
    new.key = first.key  # as on two cards from one authority
    async with new.running() as node:
        await Sender(node, "revoked").admin("DELETE")
    await new.restore("--key-file", first.key)
    assert f"{folder} has tokens and secrets" in new.said
    await new.restore("--key-file", first.key, source=folder)
    assert "keep the later events" in new.said
    async with new.running() as node:
        assert [(await Sender(node, name).post("hello")).status for name in ("revoked", "kept")] == [401, 200]


@pytest.mark.slow
async def test_going_back_to_a_former_folder_needs_the_newest_key(services):
    first, second, third = services
    async with first.running() as node:
        until = await backed_up(node)
    await second.restore("--key-file", first.key)
    await revoke(second.data, first.admin)
    await asyncio.to_thread(second.key.unlink)
    async with second.running():
        pass
    assert "does not open" in await third.restore("--key-file", first.key, "--until", until, fails=True)
    await third.restore("--key-file", second.key, "--until", until)
    assert await third.admits(first.admin, second.admin) == [False, True]
    await third.restore("--key-file", first.key, source=(await first.files("shoal-1-*"))[0])
    assert "may have revoked" in third.said


@pytest.mark.slow
async def test_a_repeated_restore_ends_like_one_that_was_not_interrupted(services, monkeypatch):
    first, new, _ = services
    for each in (first, new):
        async with each.running() as node:
            await Sender(node, each.root.name).register()
    (folder,) = await first.files("shoal-1-*")
    with monkeypatch.context() as patch:
        patch.setattr(service_restore, "exchange", no_space)
        await new.restore("--key-file", first.key, source=folder, fails=True)
    report = await new.restore("--key-file", first.key, source=folder)
    async with new.running() as node:
        assert [(await Sender(node, name).post("hello")).status for name in ("first", "second")] == [200, 200]
    assert [each["name"] for each in report["tokens"]] == ["first"]


@pytest.mark.slow
async def test_a_revocation_reaches_a_disk_that_has_no_room_for_events(services, monkeypatch):
    first, new, _ = services
    sensor = await add(first.data, "append")
    async with first.running():
        pass
    monkeypatch.setattr(BackupDirectory, "publish", no_space)
    async with first.running() as node:
        await measure(node, "freezer", 9)
        await revoke(first.data, sensor)
    await new.restore("--key-file", first.key)
    assert await new.admits(first.admin, sensor) == [True, False]


@pytest.mark.slow
async def test_a_successor_revives_no_token_of_an_origin_that_has_continued(services):
    first, second, third = services
    sensor = await add(first.data, "append")
    async with first.running():
        pass
    await second.restore("--key-file", first.key)
    await revoke(first.data, sensor)
    for each in (second, first):
        async with each.running():
            pass
    report = await third.restore("--key-file", first.key, source=(await first.files("shoal-1-*"))[0])
    assert await third.admits(first.admin, sensor) == [True, False]
    assert "second, unless you have revoked it" in str(report["set_again"])
    reasons = {each["id"]: each["reason"] for each in report["left_out"]}
    assert all("another node" in reasons[token_id(each)] for each in (sensor, second.admin))


async def test_a_restore_lists_each_token_that_it_leaves_out(services):
    first, new, _ = services
    names = ("agent on nas", "app on nas", "inviting guests", "shoal up", "shoal up, n1")
    for name in (*names, "freezer"):
        await asyncio.to_thread(TokenFile(first.data).add, "append", name=name, created_us=1)
    async with first.running():
        pass
    report = await new.restore("--key-file", first.key)
    assert {each["name"] for each in report["left_out"]} == {*names, "board agent"}
    assert all("its name" in each["reason"] for each in report["left_out"])

    (freezer,) = (each["id"] for each in report["tokens"] if each["name"] == "freezer")
    await asyncio.to_thread(TokenFile(new.data).remove, freezer)
    options = (first.stick, "--service", "--root", new.root, "--yes", "--key-file", first.key)
    said = (await asyncio.to_thread(run, "restore", *map(str, options))).stderr
    assert f"{freezer} append freezer: this node has had the backup's tokens" in said
    assert "append agent on nas: its name" in said
    assert (await first.restore("--key-file", first.key))["left_out"] == []


@pytest.mark.slow
async def test_going_back_lists_the_tokens_that_only_the_former_folder_has(services):
    first, second, third = services
    async with first.running() as node:
        until = await backed_up(node)
    await second.restore("--key-file", first.key)
    await revoke(second.data, first.admin)
    async with second.running():
        pass
    report = await third.restore("--key-file", first.key, "--until", until)
    assert "revoked" in {each["id"]: each["reason"] for each in report["left_out"]}[token_id(first.admin)]


async def key_warning(node, *, shown=True):
    return str(await json_when(node, "/v1/health", lambda health: ("backup-secrets" in str(health)) == shown))


async def test_a_missing_key_is_not_replaced_and_is_reported_until_it_is_back(services):
    first = services[0]
    saved = first.key.with_name("saved")
    async with first.running():
        assert await asyncio.to_thread(first.key.exists), "a new node has its key when it is ready"
    (file,) = await first.files("*.secrets")
    await asyncio.to_thread(first.key.rename, saved)
    async with first.running() as node:
        assert str(file) in await key_warning(node)
        assert not await asyncio.to_thread(first.key.exists)
        await asyncio.to_thread(saved.rename, first.key)
        await key_warning(node, shown=False)
    assert await first.files("*.secrets") == [file]


@pytest.mark.slow
async def test_secrets_that_a_node_without_the_setting_cannot_renew_are_reported_until_deleted(services):
    first = services[0]
    async with first.running():
        pass
    (file,) = await first.files("*.secrets")
    async with running_node(first.data, {"backup_dir": str(first.stick), "backup_every": "1s"}) as node:
        node.session.headers.update(bearer(first.admin))
        assert str(file) in await key_warning(node)
        await asyncio.to_thread(file.unlink)
        await key_warning(node, shown=False)


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["", "db", "token-histories.json"])
async def test_no_key_is_generated_before_a_late_disk_is_mounted(services, lost):
    first = services[0]
    async with first.running():
        pass
    await asyncio.to_thread(first.key.unlink)
    if lost:
        await asyncio.to_thread((first.data / lost).rename, first.root / "lost")
    disk = await asyncio.to_thread(first.stick.rename, first.stick.with_name("unmounted"))
    await asyncio.to_thread(first.stick.mkdir)
    async with first.running() as node:
        await json_when(node, "/v1/health", lambda health: "backup-failed" in str(health))
        await asyncio.to_thread(disk.replace, first.stick)
        await key_warning(node)
    assert not await asyncio.to_thread(first.key.exists)


@pytest.mark.slow
async def test_the_secrets_of_other_folders_do_not_keep_a_node_from_generating_its_key(services):
    first, second, _ = services
    async with first.running():
        pass
    (file,) = await first.files("*.secrets")
    await second.restore()
    async with second.running() as node:
        await backed_up(node)
        await key_warning(node, shown=False)
    assert await asyncio.to_thread(lambda: read_key(first.key) != read_key(second.key))
    assert (await first.files("*.secrets"))[:-1] == [file]


@pytest.mark.slow
@pytest.mark.parametrize("is_service", [False, True])
async def test_the_ways_of_the_manual_change_the_key(services, is_service, monkeypatch):
    first, new, _ = services
    async with first.running() as node:
        await backed_up(node)
        former = await asyncio.to_thread(first.key.rename, first.key.with_name("former"))
        await key_warning(node)
        if is_service:
            await asyncio.to_thread(install, first, monkeypatch)
        else:
            await asyncio.to_thread((await first.files("*.secrets"))[0].unlink)
        await key_warning(node, shown=False)
    assert "does not open" in await new.restore("--key-file", former, fails=True)
    await new.restore("--key-file", first.key)
    assert await new.admits(first.admin) == [True]


def install(target, monkeypatch):
    monkeypatch.setattr("shoal_host.commands.boards.service.require_usable", lambda _: None)
    programs = target.root.with_name("programs")
    programs.mkdir()
    for name in ("systemctl", "systemd-sysusers"):
        (programs / name).write_text("#!/bin/sh\n")
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(programs), prepend=":")
    target.key.with_name("shoald.env").write_text("SHOAL_BACKUP_KEY_FILE=/etc/shoal/backup-key\n")
    done = run("service", "install", "--root", str(target.root))
    assert done.exit_code == 0, done.output
