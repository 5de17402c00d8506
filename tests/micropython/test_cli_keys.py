"""`shoal mp provision`, `rotate`, `revoke` and `list`, with a real node and the real client."""

import asyncio
import shutil
import socket
import ssl
import subprocess
import sys
from base64 import b64decode
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from shoal.security.authority import create_authority
from shoal.security.https import make_https_ca
from shoal_host.mp.addresses import cluster_urls
from shoal_mp.device import Device
from tests.support.fakes.cluster_views import cluster_view
from tests.support.fixtures.cli import run
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.mp_cli import KEYS, edit_json, mp, mp_json, read_json, write_app

FILE = KEYS / "devices/barn/dev.json"


@contextmanager
def serving(data_dir):
    """Run a node in a thread, since each command runs its own event loop."""
    url, stop = Future(), Future()

    async def serve():
        async with running_node(data_dir) as node:
            url.set_result(node.url)
            await asyncio.wrap_future(stop)

    with ThreadPoolExecutor() as pool, pytest.MonkeyPatch.context() as patch:
        served = pool.submit(asyncio.run, serve())
        try:
            patch.setenv("SHOAL_URL", url.result(30))
            yield url.result()
        finally:
            stop.set_result(None)
            served.result()


@pytest.fixture(autouse=True)
def url(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_app()
    with serving(tmp_path / "data") as url:
        yield url


def deploy(name="barn"):
    mp("deploy", name, "app", "--folder", name)


def is_accepted(name="barn"):
    async def send():
        with closing(Device(f"{name}/dev.json")) as device:
            return await device.flush()

    return asyncio.run(send())


def test_provisioning_is_private_and_repeatable(url):
    output = mp(
        "provision", "barn", "--wifi", "Farm", "--target", "t", "--stream", "c-*", stdin=" password\n"
    )
    first = read_json(FILE)
    assert "--listen 0.0.0.0" in output
    assert first["key"] not in output
    assert FILE.stat().st_mode & 0o777 == 0o600
    assert (first["urls"], first["discovery"], first["wifi"]["password"]) == ([url], False, " password")
    edit_json(FILE, log={"full": "refuse"})
    assert mp_json("provision", "barn")["loopback"]
    assert read_json(FILE) == first | {"log": {"full": "refuse"}}
    assert [(each["target"], each["streams"]) for each in mp_json("list")["devices"]] == [("t", ["c-*"])]
    deploy()
    assert "host" not in read_json("barn/dev.json")
    assert is_accepted()


def test_the_country_and_wpa3_reach_the_device_and_outlast_a_new_password():
    mp("provision", "barn", "--wifi", "Farm", stdin="password\n")
    wifi = read_json(FILE)["wifi"]
    assert wifi == {"ssid": "Farm", "password": "password"}
    edit_json(FILE, wifi=wifi | {"country": "Germany"})
    assert "wifi.country" in mp("provision", "barn", code=2)
    edit_json(FILE, wifi=wifi | {"country": "DE", "wpa3": True})
    mp("provision", "barn", "--wifi", "Farm", stdin="another one\n")
    deploy()
    assert read_json("barn/dev.json")["wifi"] == wifi | {
        "password": "another one",
        "country": "DE",
        "wpa3": True,
    }


def test_a_chosen_address_and_its_certificate_stay_until_they_are_cleared(url):
    Path("ca.pem").write_bytes(make_https_ca("home").certificate)
    mp("provision", "barn")
    mp("provision", "barn", "--device-url", "https://board.invalid/", "--ca-file", "ca.pem")
    assert mp_json("provision", "barn")["urls"] == ["https://board.invalid"]
    assert b64decode(read_json(FILE)["ca"]) == ssl.PEM_cert_to_DER_cert(Path("ca.pem").read_text())
    assert "discovery" not in read_json(FILE)
    assert mp_json("provision", "barn", "--device-url", "")["urls"] == [url]
    assert "ca" not in read_json(FILE)


def test_a_certificate_that_needs_a_set_clock_gives_a_warning():
    provision = "provision", "barn", "--device-url", "https://board.invalid", "--ca-file", "ca.pem"
    Path("ca.pem").write_bytes(make_https_ca("home").certificate)
    assert "not yet valid" not in mp(*provision)
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=ca -out ca.pem"
    )
    subprocess.run([*command.split(), "-keyout", "key.pem"], capture_output=True, check=True)
    assert "not yet valid" in mp(*provision)


def test_a_device_gets_no_address_of_a_witness_and_none_that_is_less_safe():
    roles = {"https://a": "leader", "http://b": "follower", "https://c": "witness", "": "learner"}
    view = cluster_view(members=[{"url": url, "role": role} for url, role in roles.items()])
    assert cluster_urls(["https://127.0.0.1", "https://a/"], view) == ("https://a",)
    assert cluster_urls(["http://127.0.0.1"], view) == ("http://a", "http://b"), "it has no certificate"


def test_mistakes_leave_no_device():
    create_authority(Path("shoal-ca"), "home")  # as in earlier releases, without an authority for HTTPS
    for arguments, stdin, message in [
        ("barn --device-url https://board.invalid --ca-file shoal-ca/ca.pem", None, "ECDSA or RSA"),
        ("", None, "either the NAME"),
        ("barn --all", None, "either the NAME"),
        ("b" * 33, None, "up to 32"),
        ("barn --wifi Farm", "", "standard input"),
        ("barn --wifi Farm", "short\n", "8 to 63"),
        ("barn --device-url board", None, "cannot use"),
        ("barn --device-url https://board.invalid", None, "--ca-file"),
        ("barn" + " --stream s" * 9, None, "streams"),
    ]:
        assert message in mp("provision", *arguments.split(), stdin=stdin, code=2)
        assert not FILE.exists()
    for arguments in ("rotate barn", "revoke barn", "provision --all"):
        mp(*arguments.split(), code=4)
    assert mp_json("list")["devices"] == []


@pytest.mark.slow
def test_deploying_never_undoes_a_rotation():
    mp("provision", "barn")
    deploy()
    first = read_json(FILE)["key"]
    shutil.copytree(KEYS, "stale")
    for _ in range(2):
        mp("rotate", "barn")
        mp("rotate", "barn")
        assert "rotating" in mp("list")
        assert is_accepted()
        mp("provision", "barn")
        assert "rotating" not in mp("list")
    assert read_json("barn/dev.json")["key"] == read_json(FILE)["key"] != first
    mp("deploy", "barn", "app", "--folder", "barn", "--mp-dir", "stale")
    assert is_accepted()
    assert "right --mp-dir" in mp("provision", "barn", "--mp-dir", "stale", code=3)
    edit_json("barn/dev.json", key=first)  # Simulate flashing an old image, which has the first key.
    deploy()
    assert is_accepted()


def test_a_revoked_key_does_not_come_back():
    mp("provision", "barn")
    deploy()
    assert mp_json("revoke", "barn") == {"name": "barn", "revoked": True}
    assert not is_accepted()
    mp("provision", "barn")
    assert not is_accepted()
    deploy()
    assert is_accepted()


@pytest.mark.slow
def test_keys_are_put_back_after_a_restore_at_any_stage_of_a_rotation(tmp_path):
    names = ("plain", "rotated", "rotating")
    mp("provision", "barn")
    for name in names:
        mp("provision", name)
        deploy(name)
    mp("rotate", "rotating")
    mp("rotate", "rotated")
    assert is_accepted("rotated")
    assert run("backup", "all.shoal").exit_code == 0
    assert run("restore", "all.shoal", "--data-dir", "restored").exit_code == 0
    FILE.write_text("damaged")
    with serving(tmp_path / "restored") as url:
        for name in names:
            edit_json(f"{name}/dev.json", urls=[url], last_url=url)
        assert not is_accepted("plain")
        assert "provision --all" in mp("list")
        assert "right --mp-dir" in mp("provision", "plain", "--mp-dir", "elsewhere", code=3)
        results = mp_json("provision", "--all", code=1)["devices"]
        assert [each["name"] for each in results if each["error"]] == ["barn"]
        assert all(map(is_accepted, names))


def test_list_shows_what_is_available(monkeypatch):
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        nowhere = ("--url", f"http://127.0.0.1:{not_listening.getsockname()[1]}")
        assert mp_json("list", *nowhere)["errors"].keys() == {"devices"}
        monkeypatch.setitem(sys.modules, "serial.tools.list_ports", None)
        assert mp_json("list")["devices"] == []
        assert 'pip install "littlefs-python' in mp("list", *nowhere, code=5)


@pytest.mark.slow
def test_a_release_names_its_devices_and_asks_if_several_were_not_chosen(monkeypatch):
    def on_terminal(*options, agrees=False, code=0):
        with monkeypatch.context() as patch:
            patch.setattr("shoal_host.terminal.risks.can_ask", lambda: True)
            patch.setattr("shoal_host.terminal.risks.ask_yes_no", lambda _: agrees)
            return mp("release", "app", *options, code=code)

    mp("provision", "barn")
    mp("provision", "meter", "--target", "meters")
    assert "program of barn;" in on_terminal()
    mp("provision", "desk")
    assert "programs of barn, desk\n" in on_terminal(code=1)
    assert "Version 2 " in on_terminal(agrees=True)
    assert "program of barn, desk;" in on_terminal("--target", "default")
    assert "pass --yes" in mp("release", "app", code=1)
    assert mp_json("release", "app", "--yes")["devices"] == ["barn", "desk"]


@pytest.mark.slow
def test_provisioning_warns_only_of_a_release_that_the_device_will_install():
    async def run_version_1():
        with closing(Device("barn/dev.json", version=1)) as device:
            assert await device.flush()

    mp("release", "app")
    assert "will replace the program of barn" in run("mp", "provision", "barn", "--json").stderr
    assert "warning" not in mp("provision", "meter", "--target", "meters")
    deploy()
    asyncio.run(run_version_1())
    assert "warning" not in mp("provision", "barn")
    mp("release", "--withdraw")
    assert "warning" not in mp("provision", "desk")


def test_provisioning_all_warns_of_addresses_with_the_other_scheme(url):
    mp("provision", "barn")
    mp("provision", "desk")
    edit_json(FILE, urls=[url.replace("http", "https")])
    result = run("mp", "provision", "--all", "--json")
    (warning,) = result.stderr.splitlines()
    assert (result.exit_code, warning[:28]) == (0, "warning: barn sends to https")
