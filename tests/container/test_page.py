"""An owner follows the page on containers. Each test continues where the one before it has ended."""

import json
import re
from contextlib import suppress
from datetime import UTC, datetime
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from tests.container.engine import engine_in
from tests.service.guests import commands
from tests.support import ROOT
from tests.support.processes.emulated_board import patiently
from tests.support.released.data import PREVIOUS
from tests.support.waiting import containing

PAGE, DEPLOY, RELEASE = "operate/containers.md", "host_tools/deploy", PREVIOUS
DATA = "/var/lib/shoal"


class Owner:
    def __init__(self, engine):
        self.engine, self.token, self.appended = engine, "", 0

    def follow(self, heading, within=DEPLOY, **replaced):
        (script,) = commands(PAGE, heading)
        for old, new in replaced.items():
            script = script.replace(old, new)
        output = self.engine.run(script, within=within)
        self.token = (re.findall(r"shoal_[0-9a-f]{64}", output) or [self.token])[-1]
        patiently(self.is_ready)
        return output

    def call(self, path, body=None):
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        with urlopen(Request(f"http://localhost:4589{path}", body, headers), timeout=30) as response:
            return response.read()

    def is_ready(self):
        with suppress(OSError):
            try:
                return bool(self.call("/readyz"))
            except HTTPError as error:
                error.close()
        return False

    def append(self):
        self.appended += 1
        self.call("/v1/streams/barn", json.dumps([{"event_type": "fed", "data": self.appended}]).encode())

    def has_all_events(self):
        events = json.loads(self.call("/v1/streams/barn"))["events"]
        return [each["data"] for each in events] == [*range(1, self.appended + 1)]

    def shoal(self, arguments):
        return self.engine.run(f"podman exec --env SHOAL_TOKEN={self.token} shoal shoal {arguments}")

    def until_backed_up(self):
        since = datetime.now(UTC)

        def is_backed_up():
            latest = json.loads(self.call("/v1/health"))["last_backup_at"]
            return latest and datetime.fromisoformat(latest) > since

        patiently(is_backed_up)


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    with engine_in(tmp_path_factory.mktemp("engine")) as made:
        yield made


@pytest.fixture(scope="module")
def owner(engine):
    return Owner(engine)


def test_compose_stops_until_it_knows_who_may_reach_the_node(engine):
    assert "add BIND_ADDRESS=127.0.0.1" in engine.run("docker compose up --detach", within=DEPLOY, fails=True)


def test_one_command_starts_a_node_that_admits_nobody(owner, engine):
    engine.run(commands(PAGE, "One node")[0].rsplit("\n", 2)[0])
    patiently(owner.is_ready)
    with pytest.raises(HTTPError, match="401") as refused:
        owner.append()
    with refused.value:
        assert b"shoal tokens create" in refused.value.read()
    owner.appended = 0


def test_one_more_gives_its_token(owner, engine):
    owner.follow("One node", within="")
    owner.append()
    assert b"<html" in owner.call("/")
    assert "All is well" in owner.shoal("status")
    assert engine.run("podman port shoal").split() == ["4589/tcp", "->", "127.0.0.1:4589"]
    engine.run("podman exec shoal python -m shoal_host.local.probe")


def test_the_node_stops_in_order_and_keeps_its_events_without_its_container(owner, engine):
    engine.run("docker compose stop", within=DEPLOY)
    assert engine.run("podman inspect --type container --format '{{.State.ExitCode}}' shoal").strip() == "0"
    engine.run("docker compose down; docker compose up --detach", within=DEPLOY)
    patiently(owner.is_ready)
    assert owner.has_all_events()


def test_the_node_backs_itself_up(owner):
    owner.append()
    owner.follow("Backups")
    owner.until_backed_up()
    assert "All is well" in owner.shoal("status")


def test_a_restore_keeps_the_former_volume_and_backups_continue(owner, engine):
    owner.follow("A restore")
    assert owner.has_all_events()
    assert {"shoal", "shoal-2"} <= set(engine.run("podman volume ls --quiet").split())
    owner.append()
    owner.until_backed_up()


def test_a_lost_volume_is_restored_even_after_the_node_has_started_without_it(owner, engine):
    engine.run("docker compose down --volumes; docker compose up --detach", within=DEPLOY)
    patiently(owner.is_ready)
    with pytest.raises(HTTPError, match="401") as refused:
        owner.has_all_events()
    refused.value.close()
    patiently(lambda: engine.run("podman logs shoal"), containing("bring its data back"))
    owner.follow("A restore", **{"shoal-2": "shoal-3"})
    assert owner.has_all_events()


@pytest.mark.parametrize("mode", ["755", "700"])
@pytest.mark.parametrize("command", ["", "tokens create --role admin", f"restore /backups --data-dir {DATA}"])
def test_an_unwritable_volume_gets_an_error_that_names_the_user_id(engine, command, mode):
    image = engine.run("podman container inspect --format '{{.Image}}' shoal").strip()
    options = f"--rm -v /mnt/closed:{DATA} -v /mnt/usb/shoal:/backups -e SHOAL_AWAIT_TOKEN=true"
    run = f"podman run {options} --entrypoint {'shoal' if command else 'shoald'} {image} {command}"
    assert "user id 10001" in engine.run(f"install --directory --mode {mode} /mnt/closed; {run}", fails=True)


def test_an_unwritable_directory_for_backups_is_a_finding_that_names_the_user_id(owner, engine):
    engine.run(
        "chown --recursive root /mnt/usb; chmod 755 /mnt/usb/shoal; docker compose restart", within=DEPLOY
    )
    patiently(owner.is_ready)
    owner.append()
    patiently(lambda: owner.call("/v1/health"), containing(b"user id 10001"))


def test_the_last_release_without_compose_is_upgraded_to_this_one_with_it(owner, engine):
    engine.run("docker compose down; rm .env compose.override.yaml; podman volume rm shoal", within=DEPLOY)
    engine.run(f"mkdir ../released; git -C '{ROOT}' archive {RELEASE} | tar -x -C ../released")
    # The engine has no network, and its folder of packages has only the versions that are pinned today.
    engine.run("cp constraints.txt ../released")
    owner.appended = 0
    owner.follow("Without Compose", within="../released")
    owner.append()
    latest = json.loads(owner.call("/v1/cluster/level"))["latest"]

    assert "BIND_ADDRESS" in engine.run(commands(PAGE, "An upgrade")[0], within=DEPLOY, fails=True)
    assert owner.has_all_events()
    engine.run("echo BIND_ADDRESS=127.0.0.1 >>.env; podman stop shoal; podman rm shoal", within=DEPLOY)
    owner.follow("An upgrade")
    owner.append()
    assert owner.has_all_events()
    owner.shoal("cluster confirm --yes")
    assert json.loads(owner.call("/v1/cluster/level"))["confirmed"] > latest
