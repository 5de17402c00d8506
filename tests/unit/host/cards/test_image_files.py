"""Tests `shoal flash` and `shoal provision` on image files, including on simulated macOS and Windows."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import shutil
import ssl
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest

from shoal.base.portable import locks
from shoal.firmware.blocks import CardFile, erase, read_record
from shoal.firmware.provisioning import Credentials, Provisioning, store_settings
from shoal.peers.known_peers import KnownPeer, save_peers
from shoal.security.tokens import TokenFile, token_id
from shoal.server.shoald import Shoald
from shoal.system import durable
from shoal_device.init.settings import move_credentials
from shoal_host.cards.targets import examine
from shoal_host.terminal.exits import Failure
from tests.support.fixtures.cli import run
from tests.support.fixtures.firmware import LAYOUT, board_paths, write_empty_image
from tests.support.fixtures.http_node import HttpNode, configured
from tests.support.fixtures.tokens import bearer
from tests.support.processes.other_systems import SYSTEMS, OtherSystem
from tests.support.waiting import eventually
from tools.manual import DOCS


@pytest.fixture(autouse=True)
def image(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_empty_image(Path("image"))
    Path("barn.toml").write_text('mqtt_password = "correct horse"\n[[board]]\nnode_id = "barn"')


def record(file: str, block: str, shape):
    return read_record(CardFile(Path(file)), LAYOUT.blocks[block], shape)


@pytest.mark.slow
@pytest.mark.parametrize("system", SYSTEMS)
def test_files_are_flashed_and_provisioned_on_other_systems(system: str, tmp_path: Path) -> None:
    commands = (
        "flash image card.img --provision barn.toml",
        "provision card.img barn.toml --time-zone Asia/Tokyo",
    )
    for line in commands:
        output = OtherSystem(system, tmp_path).shoal(line)
        assert ("$env:SHOAL_URL='https:" if system == "Windows" else "export SHOAL_URL=https:") in output
    assert record("card.img", "provisioning", Provisioning).time_zone == "Asia/Tokyo"
    assert "key.pem" in record("card.img", "credentials", Credentials).files
    # Raspberry Pi Imager refuses an image whose size is not aligned.
    assert Path("card.img").stat().st_size % 2**20 == 0


def test_a_lock_without_fcntl_excludes_others_until_it_is_released(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(durable, "IS_POSIX", False)
    monkeypatch.setattr(locks, "IS_POSIX", False)
    with (tmp_path / durable.WINDOWS_LOCK).open("ab") as other:
        with durable.locked(tmp_path), pytest.raises(BlockingIOError), locks.holding(other):
            pass
        with locks.holding(other):
            pass


def test_a_disk_on_another_system_is_refused_with_the_way_through_imager(tmp_path: Path) -> None:
    with pytest.raises(Failure, match="Raspberry Pi Imager"):
        examine(tmp_path / "dev/rdisk4", tmp_path)


def test_a_broker_is_not_lost_in_silence() -> None:
    output = run("flash", "image", "card.img", "--provision", "barn.toml").output
    assert "version 1, whose shoal is older than 0.10" in output
    assert "barn:1883" in output
    assert "correct horse" not in output
    assert "would lose its settings mqtt_password:" in run("provision", "card.img").output
    assert "version 1, whose shoal is older than 0.10" in run("provision", "card.img", "barn.toml").output


@pytest.mark.parametrize(
    ("line", "lost"),
    [
        ('time_zone = "Asia/Tokyo"', "time_zone"),
        ('ntp_servers = ["router"]', "ntp_servers"),
        ('[shoald]\nbackup_every = "5m"', "backup_every"),
        ('[[board]]\nnode_id = "barn"\nhosts = ["barn.example"]', "advertise"),
    ],
)
def test_no_setting_is_lost_without_the_provisioning_file(line: str, lost: str) -> None:
    Path("barn.toml").write_text(line)
    run("flash", "image", "card.img", "--provision", "barn.toml")
    before = record("card.img", "provisioning", Provisioning)
    assert f"would lose its settings {lost}:" in run("provision", "card.img").output
    assert record("card.img", "provisioning", Provisioning) == before


def test_an_option_replaces_its_own_setting_without_the_provisioning_file() -> None:
    for zone in ("Asia/Tokyo", "Europe/Berlin", "UTC"):
        assert run("provision", "image", "--time-zone", zone).exit_code == 0
        assert record("image", "provisioning", Provisioning).time_zone == zone


@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("dd"), reason="install GNU coreutils")
def test_the_manual_moves_a_boards_identity_to_a_new_card() -> None:
    section = (DOCS / "operate/cards.md").read_text().partition("## Replace a worn card")[2]
    assert f"offset={LAYOUT.data.offset}" in section
    run("flash", "image", "old.img", "--provision", "barn.toml")
    run("flash", "image", "new.img")
    # A board erases this block on its first boot.
    erase(CardFile(Path("new.img")), LAYOUT.blocks["first-boot"])
    subprocess.run(re.findall(r"sudo (dd .*)", section)[0].replace("/dev/sdY", "new.img").split(), check=True)
    assert record("new.img", "provisioning", Provisioning) == record("old.img", "provisioning", Provisioning)
    assert "keeps its events, its identity and its tokens" in run("provision", "new.img", "barn.toml").output


RENEW = ("provision", "image", "--new-credentials", "--ca-dir", "new")


def boot():
    paths, card = board_paths(Path("board").absolute()), CardFile(Path("image"))
    erase(card, LAYOUT.blocks["first-boot"])
    move_credentials(card, LAYOUT, paths)
    return paths


def admin_in(directory: str) -> str:
    return Path(directory, "admin-token").read_text().strip()


@asynccontextmanager
async def running_board(ca_dir: str):
    def prepare():
        paths = boot()
        files = {file.name for file in paths.keys.iterdir()}
        values = store_settings(record("image", "provisioning", Provisioning), paths.store, paths.keys, files)
        local = {"listen": "127.0.0.1:0", "peer_listen": "127.0.0.1:0", "discovery.methods": ["static"]}
        tls = ssl.create_default_context(cafile=f"{ca_dir}/https-ca.pem")
        return configured(paths.store, values | local), tls, bearer(admin_in(ca_dir))

    config, tls, headers = await asyncio.to_thread(prepare)
    async with (
        Shoald(config) as shoald,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls), headers=headers) as session,
    ):
        node = HttpNode(shoald.urls[0], session)
        await eventually(lambda: node.call("GET", "/readyz"), lambda reply: reply.status == 200)
        yield node


@pytest.mark.slow
async def test_new_credentials_keep_the_events_and_shut_all_former_tokens_out() -> None:
    await asyncio.to_thread(run, "provision", "image", "barn.toml")
    async with running_board("shoal-ca") as node:
        await node.append("hens", "seven")
        former = (await node.call("POST", "/v1/tokens", {"role": "admin"})).json["token"]
    await asyncio.to_thread(run, *RENEW)
    for count in (2, 3):
        async with running_board("new") as node:
            assert (await node.call("POST", "/v1/tokens", {"role": "read"})).status == 201
            assert len((await node.call("GET", "/v1/tokens")).json["tokens"]) == count
            assert b"seven" in (await node.call("GET", "/v1/events")).body
            assert (await node.call("GET", "/v1/info", headers=bearer(former))).status == 401


def test_new_credentials_replace_every_key_and_keep_the_settings() -> None:
    key = base64.b64encode(b"\0\0\0\x0bssh-ed25519\0\0\0\x20" + bytes(32)).decode()
    Path("key.pub").write_text(f"ssh-ed25519 {key} laptop")
    Path("barn.toml").write_text('cluster = "farm"\n' + Path("barn.toml").read_text())
    assert (
        run("provision", "image", "barn.toml", "--ssh-key", "key.pub", "--time-zone", "Asia/Tokyo").exit_code
        == 0
    )
    paths, before = boot(), record("image", "provisioning", Provisioning)
    keys = {file: file.read_bytes() for file in paths.keys.iterdir()}
    TokenFile(paths.store).path.write_text("damaged")
    assert "name a new directory" in run(*RENEW[:3]).stderr
    assert run(*RENEW, "--ssh-key", "key.pub").exit_code == 0
    after = record("image", "provisioning", Provisioning)
    assert (after.ssh_keys, after.time_zone, after.mqtt_password) == ((), "Asia/Tokyo", "correct horse")
    assert after.shoald == before.shoald
    assert run("provision", "image", "barn.toml", "--ca-dir", "new").exit_code == 0
    boot()
    assert all(file.read_bytes() != content for file, content in keys.items())
    assert paths.backup_key.read_bytes() == Path("new/backup-key").read_bytes() != keys[paths.backup_key]
    assert [token.id for token in TokenFile(paths.store).tokens()] == [token_id(admin_in("new"))]


def test_an_update_revokes_the_tokens_that_an_earlier_image_kept() -> None:
    run("provision", "image", "barn.toml")
    tokens = TokenFile(boot().store)
    assert "KEEP FORMER TOKENS VALID" in run(*RENEW).stderr
    (new,) = record("image", "credentials", Credentials).tokens
    tokens.keep(new)
    erase(CardFile(Path("image")), LAYOUT.blocks["credentials"])
    boot()
    assert tokens.tokens() == (new,)


def test_new_credentials_are_refused_for_one_of_several_boards() -> None:
    Path("two.toml").write_text('[[board]]\nnode_id = "a"\n[[board]]\nnode_id = "b"')
    run("provision", "image", "two.toml", "--node-id", "a")
    assert "one of several boards" in run(*RENEW).stderr
    assert not Path("new").exists()


def test_a_board_that_got_other_members_keeps_their_authority_and_says_so() -> None:
    run("provision", "image", "barn.toml")
    paths = boot()
    authority = (paths.keys / "ca.pem").read_bytes()
    save_peers(paths.store, (KnownPeer("shed", ("127.0.0.1:1",)),))
    run(*RENEW)
    with pytest.raises(ValueError, match="other members"):
        boot()
    assert (paths.keys / "ca.pem").read_bytes() == authority


def urls_after(line: str) -> list[str]:
    done = run(*line.split(), "--json")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)["environment"]["SHOAL_URL"].split()


THREE = [f"https://barn-{number}:4589" for number in (1, 2, 3)]
FLASH_THREE = "flash image card.img --provision barn.toml --count 3"


@pytest.mark.slow
def test_the_variables_name_every_board_after_each_later_card() -> None:
    Path("barn.toml").write_text('cluster = "barn"')
    assert urls_after(FLASH_THREE) == THREE
    assert urls_after("provision card-2.img barn.toml") == THREE
    assert urls_after("flash image new.img --provision barn.toml --node-id barn-1") == THREE
    Path("shed.toml").write_text('[[board]]\nnode_id = "shed"\naddress = "10.0.0.7/8"')
    four = [*THREE, "https://10.0.0.7:4589"]
    assert urls_after("flash image shed.img --provision shed.toml") == four
    assert urls_after("provision card-3.img barn.toml") == four
    Path("shed.toml").write_text('[[board]]\nnode_id = "shed"\nhosts = ["shed.example"]')
    assert urls_after("provision shed.img shed.toml") == [*THREE, "https://shed.example:4589"]


@pytest.mark.slow
def test_the_variables_name_boards_that_an_earlier_release_flashed() -> None:
    Path("barn.toml").write_text('cluster = "barn"')
    urls_after(FLASH_THREE)
    inventory = Path("shoal-ca/cards.json")
    inventory.write_text(re.sub(r',"url":"[^"]*"', "", inventory.read_text()))
    assert urls_after("provision card-2.img barn.toml") == THREE


def test_the_first_card_of_a_cluster_names_the_boards_that_follow() -> None:
    Path("two.toml").write_text(
        'https = false\n[[board]]\nnode_id = "a"\n[[board]]\nnode_id = "b"\nshoald.listen = "0.0.0.0:80"'
    )
    assert urls_after("provision image two.toml --node-id a") == ["http://a:4589", "http://b:80"]


@pytest.mark.slow
def test_the_variables_never_mix_separate_stores() -> None:
    Path("barn.toml").write_text('cluster = "barn"\nshoald.mode = "single"\nshoald.bootstrap_expect = 1')
    for name in "ab":
        assert urls_after(f"flash image {name}.img --provision barn.toml --node-id {name}") == [
            f"https://{name}:4589"
        ]


@pytest.mark.slow
def test_powershell_gets_every_board(tmp_path: Path) -> None:
    Path("barn.toml").write_text('cluster = "barn"')
    assert f"$env:SHOAL_URL='{' '.join(THREE)}';" in OtherSystem("Windows", tmp_path).shoal(FLASH_THREE)


def test_the_manuals_examples_for_one_board_name_it() -> None:
    pages = "".join(page.read_text() for page in (DOCS / "operate").glob("*.md"))
    examples = re.findall(r"^shoal (?:device|app|ota (?:push|rollback|confirm)) .*", pages, re.MULTILINE)
    assert examples
    assert [line for line in examples if "--url" not in line] == []
