"""Writes SD cards from a real firmware image, and runs real nodes with the configuration on those cards."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from shoal.firmware.blocks import CardFile, erase, read_record
from shoal.firmware.provisioning import Credentials, Provisioning
from shoal_device.init.settings import configure_store, move_credentials
from shoal_host.local.cluster_layout import free_ports
from tests.support.fixtures.cli import run
from tests.support.fixtures.firmware import LAYOUT, board_paths
from tests.support.processes.emulated_board import patiently, shoal_command
from tests.support.waiting import containing
from tools.manual import DOCS

SHOAL = Path(sys.executable).with_name("shoal")


@pytest.fixture(autouse=True)
def stack(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as opened:
        yield opened


def shoal(*arguments: object):
    done = run(*map(str, arguments), "--json")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def boot(stack: ExitStack, name: str) -> None:
    card, paths = CardFile(Path(f"{name}.img")), board_paths(Path(name).absolute())
    erase(card, LAYOUT.blocks["first-boot"])
    move_credentials(card, LAYOUT, paths)
    settings = read_record(card, LAYOUT.blocks["provisioning"], Provisioning)
    assert settings is not None
    configure_store(paths, settings)
    stack.callback(
        stack.enter_context(
            subprocess.Popen([sys.executable, "-m", "shoal", "--config", paths.store_config])
        ).kill
    )


def describe(seeds: list[int], *boards: tuple[str, int, int], extra: str = "") -> None:
    text = f'cluster = "barn"\nseeds = {[f"127.0.0.1:{port}" for port in seeds]}\n'
    text += 'shoald.discovery.methods = ["static"]\n'
    for name, port, peer in boards:
        text += f'[[board]]\nnode_id = "{name}"\nhosts = ["127.0.0.1"]\n{extra}\n'
        text += f'shoald.listen = "127.0.0.1:{port}"\nshoald.peer_listen = "127.0.0.1:{peer}"\n'
    Path("barn.toml").write_text(text)


def wait_for(made, text: str, *arguments: str) -> None:
    env = os.environ | made["environment"]
    patiently(
        lambda: (
            subprocess.run(
                [SHOAL, *arguments], env=env, stdout=subprocess.PIPE, text=True, check=False
            ).stdout
        ),
        containing(text),
    )


def assert_no_identity_or_token_is_written_again(card: str) -> None:
    shoal("provision", card, "barn.toml")
    found = read_record(CardFile(Path(card)), LAYOUT.blocks["credentials"], Credentials)
    assert found is not None
    assert (set(found.files), found.tokens) == ({"https-ca.pem", "https-cert.pem", "https-key.pem"}, ())
    assert "has been booted" in run("flash", card, "copy.img").output


def test_three_cards_form_a_cluster(image: Path, stack) -> None:
    ports = free_ports(6)
    describe(ports[3:], *zip("abc", ports[:3], ports[3:], strict=True))
    made = shoal("flash", image, "card.img", "--provision", "barn.toml", "--count", 3)
    for number in "123":
        boot(stack, f"card-{number}")
    wait_for(made, "2 needed, 3 alive", "cluster", "status")
    assert_no_identity_or_token_is_written_again("card-1.img")


def test_a_single_board_grows_by_a_join_token_that_is_used_once(image: Path, stack) -> None:
    ports = free_ports(5)
    describe([], ("a", ports[0], ports[1]))
    assert "starts no store" in run("flash", str(image), "a.img").output
    made = shoal("provision", "a.img", "barn.toml")
    boot(stack, "a")
    Path("join").write_text(shoal("ca", "join-tokens", "create")["token"])
    ca_address = f"127.0.0.1:{ports[4]}"
    stack.callback(stack.enter_context(subprocess.Popen([SHOAL, "ca", "serve", "--listen", ca_address])).kill)
    describe([ports[4], ports[1]], ("b", ports[2], ports[3]), extra='join_token_file = "join"')
    joined = shoal("flash", image, "b.img", "--provision", "barn.toml")
    boot(stack, "b")
    patiently(lambda: not Path("b/data/keys/join-token").exists())
    wait_for(made, "b", "cluster", "add", "b")
    wait_for(joined, "2 alive", "cluster", "status")
    assert_no_identity_or_token_is_written_again("b.img")


def test_the_example_of_the_manual_works(image: Path) -> None:
    section = (DOCS / "operate/cards.md").read_text().partition("## Write cards")[2]
    settings, command = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)[:2]
    Path("barn.toml").write_text(settings)
    words = re.sub(r"/dev/\w+", "card.img", command).replace("build/rpi4.img", str(image)).split()[2:]
    assert "SHOAL_URL='https://barn-1:4589 https://barn-2:4589 https://barn-3:4589'" in shoal_command(
        *words, env=os.environ | {"SUDO_UID": "1234", "SUDO_GID": "1234"}
    )
    for file in map(Path, ("card-3.img", "shoal-ca", "shoal-ca/admin-token")):
        assert (file.stat().st_uid, file.stat().st_mode & 0o077) == (os.geteuid() or 1234, 0)
    os.truncate("card-1.img", 2**28)
    assert "truncated" in run("flash", "card-1.img", "x.img").output
    assert "not a shoal image" in run("flash", "barn.toml", "x.img").output


def test_a_used_device_is_overwritten_after_two_confirmations(image: Path, stack) -> None:
    if not os.access("/dev/loop-control", os.W_OK):
        pytest.skip("making a loop device needs root")
    card = CardFile(Path("used"))
    card.path.touch()
    os.truncate(card.path, 2**30)
    for area in LAYOUT.areas.values():
        card.write(area.offset, b"x" * 4096)
    device = subprocess.check_output(["/sbin/losetup", "--find", "--show", "used"], text=True).strip()
    stack.callback(subprocess.check_call, ["/sbin/losetup", "-d", device])
    assert "--any-disk" in run("flash", str(image), device, stdin="y\nn\n").output
    assert "verified" in run("flash", str(image), device, stdin="y\ny\n").output
    for area in LAYOUT.areas.values():
        assert card.read(area.offset, 4096) == CardFile(image).read(area.offset, 4096)
    Path("f").touch()
    output = run(
        "flash", str(image), device, "--provision=f", "--count=2", "--yes", "--any-disk", stdin="\n"
    ).output
    assert "has just been written" in output
    assert "--node-id shoal-2" in output
    assert shoal("provision", device)["node_id"] == "shoal-1"


def test_speed_against_dd(image: Path, figure) -> None:
    card, started_s = shoal("flash", image, "card.img")["cards"][0], time.monotonic()
    subprocess.check_call(["/bin/dd", f"if={image}", "of=dd.img", "bs=4M", "conv=fsync"])
    figure(
        f"flashing and verifying a file ({card['bytes'] / 1e6:.0f} MB): {card['seconds']:.1f} s; "
        f"dd conv=fsync: {time.monotonic() - started_s:.1f} s"
    )
    Path("dd.img").unlink()
    assert card["bytes"] < LAYOUT.size / 4
